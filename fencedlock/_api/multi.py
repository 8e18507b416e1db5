"""MultiLock: several locks as one, all or none."""

from __future__ import annotations

import itertools
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, Self, TypeVar

from fencedlock._api.handle import FOR_EVER, Handle, hurry_releases, seconds_to_wait
from fencedlock._api.locks import FairLock, Lock, NamedLock, RLock
from fencedlock._core.claims import Hold
from fencedlock._errors import (
    AcquireTimeoutError,
    ConfigurationError,
    FencedLockError,
    LockLostError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.greenlets import raise_if_patched_too_late
from fencedlock._runtime.bulk import (
    MIN_LOCKS,
    Attempt,
    Releases,
    Tried,
    Wanted,
    can_share_requests,
    is_plain,
)
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.owners import HandleOwner, current_owner
from fencedlock._token import FencingToken

_Handle = TypeVar("_Handle", bound=Handle)

FIRST_AT_ONCE = 100
MAX_AT_ONCE = 1000
"""How many locks are tried together. That doubles while all are free, and falls at a busy one."""

MAX_LISTED = 10
"""How many names, or further errors, a message lists."""


class _MultiLockBase(Generic[_Handle]):
    """What a MultiLock for threads and one for tasks have in common."""

    _kind: ClassVar[type[Handle]]
    """The class of the locks that it takes."""
    _plain: ClassVar[tuple[type[Handle], ...]]
    """The classes whose locks may share a request. A subclass may have changed their methods."""

    def __init__(self, locks: Iterable[_Handle]) -> None:
        self.locks: tuple[_Handle, ...] = tuple(locks)
        if not self.locks:
            raise ConfigurationError("a MultiLock needs at least one lock")
        for lock in self.locks:
            if not isinstance(lock, self._kind):
                hint = (
                    f": take the MultiLock of {lock._package}" if isinstance(lock, Handle) else ""
                )
                raise ConfigurationError(
                    f"a MultiLock consists of locks of {self._kind._package}, and not of "
                    f"{lock!r}{hint}"
                )
        # Only equal names need their clients, which may not be configured yet.
        names = Counter(lock.name for lock in self.locks)

        def place(lock: Handle) -> tuple[str, str]:
            return lock.name, lock._client.realm if names[lock.name] > 1 else ""

        self._in_order = sorted(self.locks, key=place)
        """The locks in the order in which everybody acquires them."""
        for one, other in itertools.pairwise(self._in_order):
            if place(one) == place(other):
                if one._client is other._client:
                    count = names[one.name]
                    raise ConfigurationError(f"a MultiLock has lock {one.name!r} {count} times")
                raise ConfigurationError(
                    f"there are two locks {one.name!r} of clients that look the same, and nothing "
                    "tells everybody which one to acquire first: take one client, name the locks "
                    "differently, or connect with URLs"
                )
        self._timeout = FOR_EVER
        self._busy = self._in_order[0]
        """The lock that was last found busy."""

    def _held_before(self) -> list[tuple[Hold | None, int]]:
        """Return what the caller holds of each lock now, with its depth.

        Raises LockLostError if it still holds a lost lease, because it could not acquire that lock.
        """
        held = []
        for lock in self._in_order:
            hold = lock._hold()
            if hold is not None and hold.acquirer is None and lock.owned():
                lock.ensure_held()
            held.append((hold, hold.depth if hold else 0))
        return held

    def _acquired_since(self, before: list[tuple[Hold | None, int]]) -> Iterator[_Handle]:
        """Yield a lock, the last one first, as long as the caller has a level of it to release.

        Others may have acquired a lock through the same handle, which is theirs.
        """
        for lock, (earlier, depth) in zip(reversed(self._in_order), reversed(before), strict=True):
            while (hold := lock._hold()) is not None and (
                hold.depth > depth if hold is earlier else _is_callers(hold)
            ):
                yield lock

    def _wanted_from(self, first: int, most: int) -> list[Wanted]:
        """Return the next locks if they can be tried together, and otherwise none."""
        state = self._in_order[first]._settings.state
        if len(self._in_order) - first < MIN_LOCKS or not can_share_requests(state):
            return []
        wanted = []
        for lock in self._in_order[first : first + most]:
            settings = lock._settings
            if type(lock) not in self._plain or settings.state is not state or settings.entry.holds:
                break
            owner = lock._owner()
            wanted.append(
                Wanted(settings, owner.here() if isinstance(owner, HandleOwner) else owner)
            )
        return wanted if len(wanted) >= MIN_LOCKS else []

    def _releasable(self, locks: Iterable[_Handle]) -> dict[ClientState, dict[_Handle, Hold]]:
        """Return the caller's holds of these locks that can be released together, by client."""
        found: dict[ClientState, dict[_Handle, Hold]] = {}
        for lock in locks:
            hold = lock._hold() if type(lock) in self._plain else None
            if hold and is_plain(hold) and lock.owned() and not lock._settings.superseded:
                found.setdefault(lock._settings.state, {})[lock] = hold
        return {
            state: holds
            for state, holds in found.items()
            if len(holds) >= MIN_LOCKS and can_share_requests(state)
        }

    def ensure_held(self) -> None:
        """Raise LockLostError if the lease of one of the locks has ended. No network I/O."""
        for lock in self.locks:
            lock.ensure_held()

    @property
    def tokens(self) -> tuple[FencingToken, ...]:
        """The fencing tokens of the locks, in the order in which these were given."""
        return tuple(lock._held().fencing_token for lock in self.locks)

    def within(self, timeout: float) -> Self:
        """Return the same for a ``with`` statement that raises AcquireTimeoutError after so long.

        ``timeout`` is in seconds. Raises ValueError or OverflowError if it is not valid.
        """
        made = type(self)(self.locks)
        made._timeout = seconds_to_wait(True, timeout)
        return made

    def _not_in_time(self) -> AcquireTimeoutError:
        words = f"the locks {self._names()} were not all free within {self._timeout:g} s"
        return self._busy._not_in_time(self._timeout, words)

    def _names(self) -> str:
        names = ", ".join(repr(lock.name) for lock in self.locks[:MAX_LISTED])
        more = len(self.locks) - MAX_LISTED
        return f"{names} and {more} more" if more > 0 else names

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.locks,), {"_timeout": self._timeout}

    def __repr__(self) -> str:
        return f"<{self._kind._package}.MultiLock of {self._names()}>"


def _is_callers(hold: Hold) -> bool:
    """Return True if this thread or task has acquired the hold, also through a shared handle."""
    return (hold.acquirer or hold.owner) is current_owner()


def next_size(taken: int) -> int:
    """Return how many locks to try together, after so many in a row were free."""
    return min(MAX_AT_ONCE, max(2 * taken, 2 * MIN_LOCKS))


def timeout_until(deadline: float, *, was_silent: bool) -> float:
    """Return the timeout for the next lock. One of 0 would wait for a whole request again."""
    if deadline == FOR_EVER:
        return -1
    return max(0.001 if was_silent else 0.0, deadline - now_seconds())


def raise_first(errors: list[FencedLockError]) -> None:
    """Raise the first of these errors, if there is one, with a note for each other one."""
    if errors:
        first, *others = errors
        for error in others[:MAX_LISTED]:
            first.add_note(f"besides: {error}")
        if others[MAX_LISTED:]:
            first.add_note(f"and {len(others) - MAX_LISTED} more errors")
        try:
            raise first
        finally:
            # An error in a variable of a frame that it has passed keeps all frames alive.
            del first, others
            errors.clear()


class _Entered(NamedTuple):
    """One lock of a ``with`` statement."""

    lock: NamedLock
    hold: Hold | None
    leave: Callable[..., None]


class _ExitOfAll:
    """Gives each ``with`` statement an ``__exit__`` of its own, which has those of its locks.

    If it is dropped without having run, each of them is dropped, and the heartbeats release the
    locks. See :class:`fencedlock._api.locks.ExitOfWith`.
    """

    def __get__(self, lock: MultiLock | None, cls: type[MultiLock]) -> Callable[..., None]:
        if lock is None:
            return _exit_of_class  # contextlib.ExitStack looks it up in the class
        exits: list[_Entered] = []
        leave = partial(_exit, lock, exits)
        lock._entering.exits = weakref.ref(leave)
        return leave


def _exit_of_class(lock: MultiLock, kind: Any, error: BaseException | None, trace: Any) -> None:
    if any(each._hold() is None and each._was_detached(None) for each in lock.locks):
        exits = [_Entered(each, None, partial(each._leave, [])) for each in lock._in_order]
        _leave(exits, kind, error, trace)
        return
    try:
        lock.release()
    except FencedLockError as ours:
        if error is None:
            raise
        error.add_note(f"besides: {ours}")


def _exit(lock: MultiLock, exits: list[_Entered], *error: Any) -> None:
    if not exits:  # it was entered by a call of __enter__()
        _exit_of_class(lock, *error)
        return
    errors: list[FencedLockError] = []
    released: set[NamedLock] = set()
    try:
        unchanged = [each.lock for each in exits if each.lock._hold() is each.hold]
        lock._release_together(unchanged, released, errors)
    finally:
        if released:
            # After an interrupt, some of these are still held.
            exits[:] = [
                each
                for each in exits
                if each.lock not in released or each.lock._hold() is each.hold
            ]
        _leave(exits, *error)
    if error[1] is None:
        raise_first(errors)
    for ours in errors[:MAX_LISTED]:
        error[1].add_note(f"besides: {ours}")


def _leave(exits: list[_Entered], *error: Any) -> None:
    """End the statements of the locks, the last one first, whatever they raise."""
    errors: list[FencedLockError] = []
    try:
        while exits:
            try:
                exits.pop().leave(*error)
            except FencedLockError as ours:
                errors.append(ours)
    finally:
        if exits:  # after an interrupt
            _leave(exits, *error)
    raise_first(errors)


class MultiLock(_MultiLockBase[NamedLock]):
    """Several locks that are held together, or not at all.

    ``with MultiLock([a, b]) as (token_a, token_b):`` acquires both. They may be of several servers
    and kinds. Everybody acquires them in the order of their names, so two MultiLocks never wait for
    each other. Locks of one name on several servers are ordered by the URLs of their clients, which
    have to be the same everywhere. A thread that holds one of them already must not wait for others
    by a MultiLock.

    Free locks of one server are acquired and released together, about a hundred in each round trip.

    Raises ConfigurationError if there is no lock, or one twice, or if the order is not clear.
    """

    _kind = NamedLock
    _plain = (RLock, FairLock, Lock)

    def __init__(self, locks: Iterable[NamedLock]) -> None:
        super().__init__(locks)
        self._entering = threading.local()

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire all locks. Returns True if all are held now, False if none is.

        ``timeout`` is the time in seconds for all of them together. For the other arguments and the
        errors see :meth:`fencedlock.RLock.acquire`. If it raises, none is held.
        """
        deadline = now_seconds() + seconds_to_wait(blocking, timeout)
        while True:
            before = self._held_before()
            try:
                acquired = self._acquire_by(deadline, cancel)
                if acquired:
                    return True
                self._return_to(before, deadline)
            except BaseException:  # perhaps an interrupt of the line above
                self._return_to(before, deadline)
                raise
            if acquired is False:
                return False

    def _acquire_by(self, deadline: float, cancel: Cancellation | None) -> bool | None:
        """Try once. Return None if a lease has ended while other locks were waited for."""
        try:
            count, size = 0, FIRST_AT_ONCE
            while count < len(self._in_order):
                if cancel is not None:
                    cancel.raise_if_cancelled(self._in_order[count].name)
                was_silent = False
                if wanted := self._wanted_from(count, size):
                    taken, was_silent = _try_together(wanted, deadline)
                    count, size = count + taken, next_size(taken)
                    if taken == len(wanted):
                        continue
                lock = self._in_order[count]
                left = timeout_until(deadline, was_silent=was_silent)
                if not lock.acquire(timeout=left, cancel=cancel):
                    self._busy = lock
                    return False
                count += 1
            for lock in self._in_order:
                lock.ensure_held()
        except LockLostError:
            return None if now_seconds() < deadline else False
        return True

    def _return_to(self, before: list[tuple[Hold | None, int]], deadline: float) -> None:
        """Release what this call has acquired, and nothing that was held before."""
        new = [
            lock
            for lock, (earlier, _) in zip(self._in_order, before, strict=True)
            if (hold := lock._hold()) is not None and hold is not earlier and _is_callers(hold)
        ]
        hurry_releases(new, deadline)
        self._release_together(new, set(), [])
        for lock in self._acquired_since(before):
            try:
                lock.release()
            except LockLostError:
                pass  # this is why the locks are given back

    def _release_together(
        self, locks: list[NamedLock], released: set[NamedLock], errors: list[FencedLockError]
    ) -> None:
        """Release those of the locks that can share a request.

        They are added to ``released``, and their errors to ``errors``. A return value would not
        tell the caller what was done before an interrupt.
        """
        for state, holds in self._releasable(locks).items():
            releases = Releases(state)
            released.update(holds)
            try:
                releases.begin(list(holds.values()))
                errors += releases.send()
            finally:
                releases.abandon()

    def release(self) -> None:
        """Release all locks, the last one first.

        Raises the first error after all were released. See :meth:`fencedlock.RLock.release`.
        """
        errors: list[FencedLockError] = []
        released: set[NamedLock] = set()
        self._release_together(self._in_order, released, errors)
        for lock in reversed(self._in_order):
            try:
                if lock not in released:
                    lock.release()
            except FencedLockError as error:
                errors.append(error)
        raise_first(errors)

    def __enter__(self) -> tuple[FencingToken, ...]:
        # None if __exit__ was not looked up, as by contextlib.ExitStack. Whoever calls has to see
        # to the end then.
        leave_all = self._entering.__dict__.pop("exits", lambda: None)()
        exits = None if leave_all is None else leave_all.args[1]
        del leave_all
        if not self.acquire(timeout=-1 if self._timeout == FOR_EVER else self._timeout):
            raise self._not_in_time()
        try:
            if exits is not None:
                for lock in self._in_order:
                    leave = lock.__exit__
                    lock._entered()
                    exits.append(_Entered(lock, lock._hold(), leave))
            return self.tokens
        except BaseException:  # an interrupt, after which there will be no __exit__
            self.release()
            raise

    if TYPE_CHECKING:

        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            trace: TracebackType | None,
        ) -> None: ...

    else:
        __exit__ = _ExitOfAll()


def _try_together(wanted: list[Wanted], deadline: float) -> Tried:
    """Take the first of these locks that are free."""
    raise_if_patched_too_late()
    attempt = Attempt(wanted, deadline, wanted[0].settings.state.client_id)
    try:
        attempt.send()
        count = attempt.enter()
        if attempt.has_surplus:
            attempt.give_back()
    finally:
        attempt.abandon()
    return Tried(count, attempt.was_silent)
