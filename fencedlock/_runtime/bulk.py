"""Acquires or releases several locks of one server in a single round trip, for ``MultiLock``.

Only the ordinary case is handled here: locks that are free, and holds that are valid and not
nested. For everything else, the caller falls back to one lock at a time.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, cast

from fencedlock._core.backend import BulkBackend
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.failures import was_sent
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._core.responses import Busy, ClaimResponse
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.acquiring import enter, undo_enter
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import (
    end_here,
    error_of_response,
    release_in_background,
    unless_checked,
)
from fencedlock._runtime.owners import new_claim_id
from fencedlock._runtime.withdrawing import give_up
from fencedlock.errors import BackendUnavailableError, ConfigurationError, FencedLockError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

MIN_LOCKS = 3
"""Fewer locks are acquired one by one, because one busy lock costs a release of all later ones."""


class Wanted(NamedTuple):
    """A lock to acquire, and its future owner."""

    settings: HandleSettings
    owner: Owner


class Tried(NamedTuple):
    """The result of an :class:`Attempt`."""

    taken: int
    """How many of the locks are now held, counted from the first."""
    timed_out: bool
    """True if the request timed out. The caller must not wait that long a second time."""


def can_share_requests(state: ClientState) -> bool:
    """Return True if the backend supports bulk requests and the client is working normally."""
    is_normal = not (state.closed or state.at_exit or state.outage.since)
    return is_normal and isinstance(state.backend, BulkBackend)


class Attempt:
    """One attempt at several locks, which keeps only those before the first lock that is busy.

    The later locks are given back because a waiter must hold only earlier names. Otherwise two
    MultiLocks could wait for each other.

    Call :meth:`send`, :meth:`enter` and :meth:`give_back` in this order, and always finish with
    :meth:`abandon`. A task runs ``send`` and ``give_back`` in another thread, because they block.

    There is no mutex. Those four methods change the fields, one after the other, with one
    exception: a task that is cancelled or times out calls ``abandon`` while its other thread may
    still be in ``send`` or ``give_back``. That is safe because ``abandon`` changes no field here.
    It closes the claims, which ``send`` checks after it has registered them, and giving up a claim
    twice is harmless.
    """

    def __init__(
        self,
        wanted: Sequence[Wanted],
        deadline: float,
        client_id: str,
        loop: weakref.ref[AbstractEventLoop] | None = None,
    ) -> None:
        state = wanted[0].settings.state
        self._state = state
        self._backend = cast("BulkBackend", state.backend)
        self._deadline = deadline
        self._open: dict[Claim, HandleSettings] = {}
        """The claims that have neither become holds nor been given up."""
        self._responses: dict[Claim, ClaimResponse | Exception] = {}
        began_at = 0.0 if state.statistics is None else now_seconds()
        for settings, owner in wanted:
            claim = Claim(
                new_claim_id(client_id, owner.id),
                settings.entry.bound,
                owner,
                settings.lease_seconds,
                settings.fair,
                blocking=False,
                began_at=began_at,
                loop=loop,
            )
            self._open[claim] = settings
        shortest = min(self._open, key=lambda claim: claim.lease_seconds)
        self.seconds: float = state.request_seconds(shortest.lease_seconds)
        """The timeout of the request. A non-blocking call gets the full timeout of a request."""
        if now_seconds() < deadline:
            self.seconds = state.seconds_for_claim(shortest, deadline)
        self.timed_out: bool = False

    def send(self) -> None:
        """Request all locks."""
        state = self._state
        claims = list(self._open)
        if state.outage.since:  # it began while this call was waiting for a thread
            self.timed_out = True
            return
        # The claims are registered before the flags are read, as in before_request.
        for claim in claims:
            state.register(claim)
            claim.sending()
        if state.closed or claims[0].closed:  # the task may have been cancelled in the meantime
            for claim in claims:
                give_up(state, claim, reachable=False)
            return
        sent_at = now_seconds()
        responses = self._backend.try_each(claims, self.seconds)
        self._responses = dict(zip(claims, responses, strict=True))
        for claim, response in self._responses.items():
            if isinstance(response, BackendUnavailableError):
                # An immediate error may only mean that a cluster has moved the slot.
                self.timed_out = now_seconds() - sent_at > self.seconds / 2
                if self.timed_out:
                    state.outage.began(response, state.backend.server_of(claim.bound))

    def enter(self) -> int:
        """Turn the grants before the first refusal into holds, and return their number."""
        count = 0
        for claim, response in self._responses.items():
            if type(response) is not tuple:
                break
            if not enter(self._open[claim], claim.owner, claim, response):
                break
            del self._open[claim]
            count += 1
        return count

    @property
    def has_surplus(self) -> bool:
        """True if there are claims to give back, and the server is responding."""
        return bool(self._open) and not self.timed_out

    def give_back(self) -> None:
        """Remove the remaining claims from the server, so they don't block the next attempt."""
        unused = []
        for claim, settings in self._open.copy().items():
            response = self._responses.get(claim)
            if isinstance(response, Busy):
                claim.busy(response)
            elif isinstance(response, ConfigurationError) and not was_sent(response):
                claim.not_sent(existed_before=False)
            elif type(response) is tuple:
                token, deadline, abandoned, _ = response
                # A release would clear "abandoned". A withdrawal keeps it for the next holder.
                if not abandoned:
                    hold = Hold(
                        claim, token, deadline, abandoned=False, handle=settings.handle, siblings={}
                    )
                    unused.append(hold)
        is_reachable = self._release(unused) if unused else True
        for claim in list(self._open):
            is_reachable = give_up(self._state, claim, reachable=is_reachable)
            self._open.pop(claim, None)

    def _release(self, unused: list[Hold]) -> bool:
        """Release grants that were never entered. Return False if the server did not respond."""
        shortest = min(unused, key=lambda hold: hold.lease_seconds)
        seconds = self._state.seconds_for_claim(shortest.claim, self._deadline)
        responses = self._backend.release_each(unused, seconds)
        is_reachable = True
        for hold, response in zip(unused, responses, strict=True):
            if isinstance(response, BackendUnavailableError):
                is_reachable = False
            elif not isinstance(response, Exception):
                hold.claim.released()
        return is_reachable

    def abandon(self) -> None:
        """Have the heartbeat withdraw whatever an exception or a silent server has left behind."""
        for claim, settings in self._open.copy().items():
            if claim.has_entered:
                undo_enter(settings, claim)
            give_up(self._state, claim, reachable=False)


def can_release_in_bulk(hold: Hold) -> bool:
    """Return True if releasing this hold takes one request and nothing else."""
    is_valid = hold.state is LeaseState.HELD and now_seconds() < hold.deadline
    return is_valid and hold.depth == 1 and hold.claim.cohort is None and not hold.reported_at_risk


class Releases:
    """The release of several holds of one client, which :func:`can_release_in_bulk` has accepted.

    Call :meth:`begin` in the owner's thread or task, then :meth:`send`, which blocks, and always
    finish with :meth:`abandon`. Only ``begin`` and ``send`` change ``_ended``. A task runs ``send``
    in another thread, but only after ``begin`` has returned, so there is no mutex.
    """

    def __init__(self, state: ClientState) -> None:
        self._state = state
        self._ended: list[Hold] = []
        """The holds that have ended in this process, but not yet on the server."""

    def begin(self, holds: Sequence[Hold]) -> None:
        """End the holds in this process."""
        for hold in holds:
            self._ended.append(hold)  # first, so that abandon() finds it after an interrupt
            if not end_here(self._state, hold):
                self._ended.pop()

    def send(self) -> list[FencedLockError]:
        """Release the holds on the server. Return an error for each one that had been lost."""
        state = self._state
        holds = list(self._ended)
        if not holds:
            return []
        deadline = holds[0].release_deadline
        if deadline is None:
            seconds = state.request_seconds(min([hold.lease_seconds for hold in holds]))
        else:
            seconds = deadline.left()
        if not seconds:
            return []  # abandon() passes the holds to the heartbeat
        responses = cast("BulkBackend", state.backend).release_each(holds, seconds)
        if deadline is not None and not isinstance(responses[-1], Exception):
            deadline.restart()
        errors: list[FencedLockError] = []
        has_logged = False
        for hold, response in zip(holds, responses, strict=True):
            if isinstance(response, Exception):
                release_in_background(state, hold, None if has_logged else response)
                has_logged = True
                continue
            state.scheduler.discard(hold)
            if error := unless_checked(hold, error_of_response(state, hold, response)):
                errors.append(error)
        self._ended = []
        return errors

    def abandon(self) -> None:
        """Have the heartbeat release whatever an exception has left behind."""
        for hold in self._ended:
            release_in_background(self._state, hold, None)
