"""What all handles of locks have in common, blocking and asyncio ones. There is no network I/O."""

from __future__ import annotations

import functools
import math
import operator
import threading
import time
import warnings
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, ParamSpec, Self, cast

from fencedlock._core.capabilities import Feature
from fencedlock._core.checks import (
    MIN_TTL_SECONDS,
    checked_keep,
    checked_max_hold,
    checked_name,
    checked_ttl,
    refuse_unknown,
)
from fencedlock._core.claims import Hold
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.owners import Owner
from fencedlock._core.shared_locks import PermitRequest
from fencedlock._errors import AcquireTimeoutError, ConfigurationError, NotOwnedError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.process import initialized, reset_if_forked
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.callbacks import (
    Callbacks,
    LossCallback,
    RiskCallback,
    SafetyCallback,
    finish_coroutine,
)
from fencedlock._runtime.client_state import CROWD
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import renew
from fencedlock._runtime.loss import raise_if_lost, report_lost
from fencedlock._runtime.owners import HandleOwner, current_owner
from fencedlock._token import FencingToken

if TYPE_CHECKING:
    from fencedlock._api.client import Client


FOR_EVER = math.inf

MAX_CLOCK_SECONDS = 2**63 / 1e9
"""The longest time, in seconds, that CPython can count in nanoseconds. It refuses a longer timeout
before it checks anything else about it.
"""


OTHER_WORK = (
    "this thread holds it for other work (another request, coroutine or greenlet). Where work "
    "shares or changes threads, use fencedlock.Lock, which belongs to its handle"
)


_P = ParamSpec("_P")

_WAIT = "to limit a wait, use acquire(timeout=...) or 'with lock.within(seconds):'"
_HOLD = "to limit how long the lock is held, use max_hold="
_ADVICE = {
    "timeout": f"{_WAIT}; {_HOLD}",
    "blocking_timeout": _WAIT,
    "blocking": _WAIT,
    "expire": _HOLD,
}
"""What to use for the arguments that the locks of other libraries have."""

INSPECT_SECONDS = 0.25
"""How long the server has to say who holds a lock that was not free in time."""


def _explaining_arguments(init: Callable[_P, None]) -> Callable[_P, None]:
    """Have a wrong call of a lock's class say what to write instead."""
    known = ("name", *(init.__kwdefaults__ or ()))

    @functools.wraps(init)
    def check_and_init(*args: _P.args, **kwargs: _P.kwargs) -> None:
        cls = type(args[0]).__name__
        if len(args) + ("name" in kwargs) != 2:
            raise TypeError(
                f"{cls}() takes the name by which processes share the lock, and keywords: "
                f"{cls}('orders/42', client=...)"
            )
        refuse_unknown(cls, kwargs, known, _ADVICE)
        init(*args, **kwargs)

    return check_and_init


class _AtFirstUse:
    """An attribute that needs the default client, which may be configured after a lock is made."""

    def __set_name__(self, _cls: type, name: str) -> None:
        self._name = name

    def __get__(self, handle: Handle | None, _cls: type) -> Any:
        if handle is None:
            return self
        reset_if_forked()
        handle._bind(_find_default_client())
        return getattr(handle, self._name)


class Handle:
    """A named lock as its owner sees it: its settings, and what is known of the present hold."""

    _fair: ClassVar[bool]
    _package: ClassVar[str] = "fencedlock"
    """The package from which users import the class."""

    _client: Client = cast("Client", _AtFirstUse())
    _settings: HandleSettings = cast("HandleSettings", _AtFirstUse())
    _is_bound = False
    _permit_request: PermitRequest | None = None
    _part: ClassVar[str] = ""
    """Which holds of a pool its handles share: ``permit``, ``read`` or ``write``."""

    def _owner(self) -> Owner:
        """Return the owner that acquires and releases at this moment."""
        raise NotImplementedError

    @_explaining_arguments
    def __init__(
        self,
        name: str,
        *,
        client: Client | None = None,
        ttl: float | None = None,
        max_hold: float | None = None,
        on_lost: LossCallback | None = None,
        on_at_risk: RiskCallback | None = None,
        on_safe: SafetyCallback | None = None,
    ) -> None:
        if client is not None and not hasattr(client, "_state"):
            raise ConfigurationError(
                f"client must be what fencedlock.connect() returns, and not a "
                f"{type(client).__name__}"
            )
        self._name = checked_name(name)
        self._ttl = None if ttl is None else checked_ttl(ttl)
        self._callbacks = Callbacks(on_lost, on_at_risk, on_safe).checked()
        self._max_hold = checked_max_hold(max_hold, self._ttl or MIN_TTL_SECONDS)
        if client is not None:
            self._bind(client)
        self._prepare()

    def _bind(self, client: Client) -> None:
        """Use this client from now on."""
        table = client._state
        lease_seconds = self._ttl or table.ttl
        table.raise_if_forgotten(lease_seconds)
        max_hold = checked_max_hold(self._max_hold, lease_seconds)
        if self._permit_request is not None:
            table.backend.capabilities.require(Feature.SHARED_LOCKS, self._permit_request.kind)
        entry = table.entry(self._name, self._part)
        made = HandleSettings(
            self, entry, lease_seconds, max_hold, self._fair, self._permit_request
        )
        with STATE_MUTEX:  # several threads may use the lock for the first time
            if not self._is_bound:
                self._client, self._settings, self._is_bound = client, made, True

    def _prepare(self) -> None:
        """Make what a class of locks needs besides. Called once, at the end of the construction."""

    def _caller(self, callback: Callable[..., object], hold: Hold) -> Callable[..., object]:
        """Return a function that calls one of the callbacks with this lock and its arguments."""

        def call(*arguments: object) -> None:
            result = callback(self, *arguments)
            if isinstance(result, Coroutine):
                loop = hold.claim.loop
                finish_coroutine(result, None if loop is None else loop())

        return call

    def _not_in_time(self, timeout: float, words: str = "") -> AcquireTimeoutError:
        """Return the error of a statement that could not acquire the lock. Asks who holds it."""
        words = words or f"lock {self.name!r} was not free within {timeout:g} s"
        permit_request = self._settings.permit_request
        if permit_request is not None and permit_request.limit.value >= CROWD:
            # To name one of so many holders would cost more than it tells.
            words += f", with a limit of {permit_request.limit.value}"
            return AcquireTimeoutError(words, lock=self.name)
        info = self._settings.entry.recent_info(INSPECT_SECONDS)
        if info is None or info.held_since is None:
            return AcquireTimeoutError(words, lock=self.name)
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(info.held_since))
        error = AcquireTimeoutError(
            f"{words}: {info.holder} (host/process/thread) holds {self.name!r} since {since}, and "
            f"{len(info.waiters)} more wait",
            lock=self.name,
        )
        error.holder, error.held_since = info.holder, info.held_since
        error.waiters = len(info.waiters)
        return error

    def _fill_lease(self, deadline: float) -> None:
        """Renew the short lease of a new hold whose caller waits until ``deadline``. Blocks."""
        hold = self._held()
        renew(self._settings.state, hold, hold.lease_seconds, deadline)

    def _refuse_unless_plain(self, needs: Feature, feature: str) -> None:
        """Raise ConfigurationError on a quorum and for a pool, which do not have this."""
        self._settings.state.backend.capabilities.require(needs, feature)
        if self._permit_request is not None:
            raise ConfigurationError(f"only RLock, FairLock and Lock have {feature}")

    def _checked_keep(self, keep: float) -> float:
        """Return the seconds of a release's ``keep``. Raises ConfigurationError."""
        self._refuse_unless_plain(Feature.KEEP, "release(keep=...)")
        return checked_keep(keep)

    def _keep_refused(self, depth: int) -> ConfigurationError:
        """Return the error of ``keep`` in a release that is not the last one."""
        return ConfigurationError(
            f"lock {self.name!r} is held {depth} times: pass keep= to the last release"
        )

    def _detachable(self, ttl: float | None) -> tuple[Hold, float]:
        """Return the caller's hold, and the seconds that it is to last while it is detached."""
        self._refuse_unless_plain(Feature.DETACH, "detach()")
        hold = self._owned("cannot detach un-acquired lock")
        lease_seconds = hold.lease_seconds if ttl is None else checked_ttl(ttl)
        if hold.depth > 1:
            raise ConfigurationError(
                f"can't detach {self.name!r}: it is held {hold.depth} times; release the inner "
                "levels first"
            )
        return hold, lease_seconds

    def _raise_if_not_attachable(self) -> None:
        """Raise an error on a quorum, or if the caller has a hold already, perhaps a lost one."""
        self._refuse_unless_plain(Feature.DETACH, "attach()")
        hold = self._hold()
        if hold is not None:
            raise_if_lost(self._settings.state, hold)
            raise NotOwnedError(
                f"this {hold.owner.kind} holds lock {self.name!r}, so nobody has detached it",
                lock=self.name,
            )

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._name

    def owned(self) -> bool:
        """Return True if the caller holds the lock: this thread or task, or of a Lock this handle.

        It stays true if the lease is lost, until the last release. :meth:`ensure_held` tells
        whether the lease is valid. No network I/O.
        """
        return self._is_owned()

    @property
    def depth(self) -> int:
        """The number of times that the caller has to release the lock, 0 if it does not hold it."""
        return self._recursion_count()

    @property
    def token(self) -> FencingToken:
        """The fencing token of this thread's hold.

        It stays the same from the outermost acquire to the last release. Raises NotOwnedError if
        this thread does not hold the lock.
        """
        return self._held().fencing_token

    @property
    def abandoned(self) -> bool:
        """True if the holder before this thread did not release the lock, and its lease ended.

        In this case, repair what that holder may have left half done. With a quorum of servers, it
        may also be true if the holder before that one did not release the lock. Raises
        NotOwnedError if this thread does not hold the lock.
        """
        return self._held().abandoned

    def remaining(self) -> float:
        """Return the seconds left of the lease by the local clock, or 0 if it is lost.

        Does no network I/O. Raises NotOwnedError if this thread does not hold the lock.
        """
        return self._held().remaining(now_seconds())

    def ensure_held(self) -> None:
        """Raise LockLostError if the lease has ended, by the local clock or by the server's answer.

        Does no network I/O. Raises NotOwnedError if this thread does not hold the lock.
        """
        raise_if_lost(self._settings.state, self._held())

    def __repr__(self) -> str:
        hold = self._held_here() if self._is_bound else None
        cls = type(self)
        state, owner, count = (
            ("unlocked", 0, 0) if hold is None else ("locked", hold.claim_id, hold.depth)
        )
        return (
            f"<{state} {self._package}.{cls.__qualname__} object name={self.name!r} owner={owner} "
            f"count={count} at {id(self):#x}>"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        # The lease is spelled out, because the lock may get a client with another default.
        ttl = self._settings.lease_seconds
        settings = {"ttl": ttl, "max_hold": self._max_hold, **self._callbacks._asdict()}
        client = self._client._pickled_for(self.name)
        return _make_handle, (type(self), self.name, client, settings)

    if not TYPE_CHECKING:  # so that a type checker reports the mistake too

        def __call__(self, *_args: object, **_kwargs: object) -> NoReturn:
            """Tell the user of ``@lock``, which filelock has, what to write."""
            raise TypeError(
                f"a lock is no decorator: write @fencedlock.exclusive({self.name!r}), or use "
                "'with lock:' in the function"
            )

    def __copy__(self) -> Self:
        return self  # all handles of a name and client are one lock anyway

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self  # a lock of a copied client would wait for what this one holds

    def _is_owned(self) -> bool:
        return self._recursion_count() > 0

    def _recursion_count(self) -> int:
        hold = self._hold()
        return hold.depth if hold is not None and self._settings.entry.is_callers(hold) else 0

    def _hold(self) -> Hold | None:
        if not initialized[0]:
            reset_if_forked()
        hold = self._settings.entry.holds.get(self._owner().id)
        return None if hold is None or hold.state is LeaseState.RELEASED else hold

    def _hold_around(self) -> Hold | None:
        """Return the caller's hold, or of a task also the hold of its thread.

        The thread has acquired it before it began to run the loop, so it is around all that the
        loop does.
        """
        hold = self._hold()
        thread = self._owner().thread
        if hold is None and thread is not None:
            hold = self._settings.entry.holds.get(thread.id)
        return None if hold is None or hold.state is LeaseState.RELEASED else hold

    def _is_others(self, _entered: Hold) -> bool:
        """Return True if another caller holds the lock since a statement has lost this hold."""
        return False

    def _held(self) -> Hold:
        hold = self._hold_around()
        if hold is None:
            return self._owned()
        if not self._settings.entry.is_callers(hold):
            raise NotOwnedError(f"can't use lock {self.name!r}: {OTHER_WORK}", lock=self.name)
        return hold

    def _owned(self, otherwise: str = "") -> Hold:
        hold = self._hold()
        if hold is None:
            words = otherwise or f"this {self._owner().kind} does not hold the lock"
            raise NotOwnedError(f"{words} ({self.name!r}){self._who_else()}", lock=self.name)
        return hold

    def _who_else(self) -> str:
        """Return which other owner of this process holds the lock, for the text of an error."""
        held = self._held_here()
        if held is None:
            latest = self._settings.latest
            has_ended = latest is not None and latest.reason and not latest.owner.alive()
            return f": {latest.reason}" if latest and has_ended else ""
        kind = held.owner.kind
        words = f": {held.owner.name()} of this process holds it, and only the {kind} that took it "
        words += "may release it"
        if kind == "handle":
            return words
        return (
            f"{words}. A framework may run parts of one request in several threads or tasks: a "
            "fencedlock.Lock belongs to its handle, and any of them may release it"
        )

    def _held_here(self) -> Hold | None:
        """Return the hold of any thread of this process whose lease is valid, or None."""
        if not initialized[0]:
            reset_if_forked()
        now = now_seconds()
        for hold in list(self._settings.entry.holds.values()):
            if hold.state is not LeaseState.LOST and now < hold.deadline and hold.owner.alive():
                return hold
        return None


class SelfOwned(Handle):
    """A handle that owns what is acquired through it, in whatever thread or task."""

    def _prepare(self) -> None:
        super()._prepare()
        self._handle_owner = HandleOwner(self)

    def _owner(self) -> HandleOwner:
        return self._handle_owner

    def _hold(self) -> Hold | None:
        present, lost = super()._hold(), self._settings.superseded
        if not lost:
            return present
        # Whoever has lost the lock, and has not released it yet, must not take the present hold for
        # its own: its token would pass every fence.
        caller = current_owner()
        if present is not None and present.acquirer is caller:
            return present
        return lost.get(caller.id, present)

    def _to_release(self) -> Hold:
        """Return the hold that the caller releases. Raises NotOwnedError if there is none."""
        hold = self._owned("release unlocked lock")
        self._settings.forget_superseded(hold)
        return hold

    def _take_over(self, entered: Hold | None) -> None:
        """Note that the caller ends the statement that has entered this hold.

        A framework may do that in another thread, even in one that has lost an earlier hold.
        """
        if entered is not None and super()._hold() is entered:
            entered.acquired_by(current_owner())

    def _is_others(self, entered: Hold) -> bool:
        if self._settings.forget_superseded(entered):
            return True
        # Another one can have got it only if this one was lost, whether anybody knows that yet.
        present = super()._hold()
        if present is None:
            return entered.state is LeaseState.LOST
        if entered.state is LeaseState.RELEASED or present.acquirer is current_owner():
            return False
        report_lost(self._settings.state, entered, LeaseEvent.NOT_OURS, NOT_OURS_REASON)
        return True

    def __del__(self) -> None:
        owner = getattr(self, "_handle_owner", None)
        if owner is None or not self._is_bound or not initialized[0]:
            return
        settings = self._settings
        hold = settings.entry.holds.get(owner.id)
        if hold is not None and hold.is_active():
            settings.state.scheduler.dropped([hold])
            warnings.warn(
                f"the handle of held lock {self.name!r} was collected; it is released",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )


def _make_handle(cls: type[Handle], name: str, client: Client, settings: dict[str, Any]) -> Handle:
    handle = cls(name, client=client, **settings)
    if handle.name != name:
        raise ConfigurationError(
            f"a pickled {cls.__qualname__} can't be made again by its name, because its __init__ "
            f"makes {handle.name!r} of {name!r}: give the class a __reduce__"
        )
    return handle


def hurry_releases(locks: Iterable[Handle], deadline: float) -> None:
    """Keep the releases of a failed acquisition from waiting long after its ``deadline``.

    They share their time, so a silent server delays the caller once and not for each lock.
    """
    patience = None
    for lock in locks:
        hold = lock._hold()
        if hold is not None:
            if patience is None:
                patience = Deadline(lock._settings.state.seconds_for_claim(hold.claim, deadline))
            hold.hurry(patience)


def seconds_to_wait(blocking: bool, timeout: float) -> float:
    """Return the seconds to wait, infinity for -1, after the checks of ``threading.RLock.acquire``.

    The errors have the same texts as there.
    """
    if not isinstance(timeout, float):
        timeout = operator.index(timeout)
    if math.isnan(timeout):
        raise ValueError("Invalid value NaN (not a number)")
    if abs(timeout) > MAX_CLOCK_SECONDS:
        raise OverflowError("timeout value is too large")
    if not blocking and timeout != -1:
        raise ValueError("can't specify a timeout for a non-blocking call")
    if timeout < 0 and timeout != -1:
        raise ValueError("timeout value must be a non-negative number")
    if timeout > threading.TIMEOUT_MAX:
        raise OverflowError("timeout value is too large")
    if not blocking:
        return 0.0
    return FOR_EVER if timeout == -1 else float(timeout)


_find_default_client: Callable[[], Client]


def find_default_client_by(finder: Callable[[], Client]) -> None:
    """Set the function that returns the default client of this process."""
    global _find_default_client
    _find_default_client = finder
