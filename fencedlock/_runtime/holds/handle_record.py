"""What the runtime needs to know about a lock object in order to acquire and release for it."""

import weakref
from collections.abc import Callable, Sized

from fencedlock._core.claims import Hold, Owner
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.shared_locks import PermitRequest
from fencedlock._runtime.holds.loss import error_of_release, report_lost
from fencedlock._runtime.state.callbacks import CallbackSource
from fencedlock._runtime.state.client_state import ClientState, LockEntry
from fencedlock.errors import LockLostError


class HandleRecord:
    """The settings of the handle of one lock object, and the holds that it has acquired.

    They are kept in a separate object because handles have several classes, and CPython slows down
    when the same code meets objects of different classes in turn.

    The settings never change, so a handle that moves to another client gets a new object.
    :attr:`latest` and :attr:`superseded` are changed by whichever thread acquires or releases
    through the handle, in single operations without a mutex.
    """

    __slots__ = (
        "entry",
        "fair",
        "handle",
        "label",
        "latest",
        "lease_seconds",
        "lock",
        "max_hold_seconds",
        "permit_request",
        "pins",
        "raise_on_release_error",
        "renewal_seconds",
        "request_seconds",
        "state",
        "superseded",
    )

    def __init__(
        self,
        handle: CallbackSource,
        entry: LockEntry,
        lease_seconds: float,
        max_hold_seconds: float | None,
        fair: bool,
        permit_request: PermitRequest | None,
        raise_on_release_error: bool,
        pins: Sized | None,
        label: str,
    ) -> None:
        self.handle: weakref.ref[CallbackSource] = weakref.ref(handle)
        self.lock: Callable[[], object] = handle.lock
        self.state: ClientState = entry.state
        self.entry: LockEntry = entry
        self.lease_seconds: float = lease_seconds
        self.max_hold_seconds: float | None = max_hold_seconds
        self.request_seconds: float = entry.state.request_seconds(lease_seconds)
        """The timeout of a request, calculated in advance."""
        self.renewal_seconds: float = min(
            lease_seconds / 3, entry.state.backend.max_renewal_seconds
        )
        """The usual delay of a hold's first renewal, calculated in advance."""
        self.fair: bool = fair
        self.permit_request: PermitRequest | None = permit_request
        self.raise_on_release_error: bool = raise_on_release_error
        self.pins: Sized | None = pins
        """``ClientSelector.pins`` if the lock follows the default client, and otherwise None."""
        self.label: str = label
        """In its stored form."""
        self.latest: Hold | None = None
        """The most recent hold that was acquired through this handle."""
        self.superseded: dict[int, Hold] = {}
        """Lost holds that a newer hold of this handle has replaced, by the id of their acquirer.

        The thread or task that acquired such a hold still has to release it.
        """

    def give_to_owner(self, hold: Hold) -> bool:
        """Complete an acquisition. Return False if its claim has been closed in the meantime."""
        if not hold.give_to_owner(self.state.claims, self.lock()):
            return False
        self.latest = hold
        return True

    def error_of_release(self, hold: Hold) -> LockLostError | None:
        """Return the error for the release of a lost hold, unless the user wants only the log."""
        return error_of_release(hold, raises=self.raise_on_release_error)

    def supersede(self, previous: Hold | None, acquirer: Owner) -> None:
        """Record that ``acquirer`` has got the lock for a handle that owns its holds.

        If the handle still has a ``previous`` hold, that hold must have been lost. It is kept, so
        that whoever acquired it gets an error instead of releasing the new hold.
        """
        self.set_aside(previous)
        self.superseded.pop(acquirer.id, None)

    def set_aside(self, previous: Hold | None) -> None:
        """Keep a lost hold, if there is one, only for the thread or task that has acquired it."""
        if (
            previous is not None
            and previous.acquirer is not None
            and previous.state is not LeaseState.RELEASED
        ):
            report_lost(self.state, previous, LeaseEvent.NOT_OURS, NOT_OURS_REASON)
            for acquirer_id, hold in self.superseded.copy().items():
                if hold.acquirer is None or not hold.acquirer.alive():
                    self.superseded.pop(acquirer_id, None)
            self.superseded[previous.acquirer.id] = previous

    def inherit(self, former: HandleRecord) -> None:
        """Take over the holds that the handle remembers from the client that it used before."""
        self.latest = former.latest
        self.superseded = former.superseded

    def forget_superseded(self, hold: Hold) -> bool:
        """Record that a hold is being released. Return True if it had been superseded."""
        acquirer = hold.acquirer
        if acquirer is None or self.superseded.get(acquirer.id) is not hold:
            return False
        self.superseded.pop(acquirer.id, None)
        return True
