"""MultiLock: several locks as one, all or none."""

from __future__ import annotations

import itertools
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self, TypeVar

from fencedlock.clock import now_seconds
from fencedlock.core.claims import Hold
from fencedlock.errors import (
    AcquireTimeoutError,
    ConfigurationError,
    FencedLockError,
    LockLostError,
)
from fencedlock.handle import FOR_EVER, Handle, seconds_to_wait
from fencedlock.locks import NamedLock
from fencedlock.runtime.acquiring import Cancellation
from fencedlock.runtime.owners import current_owner
from fencedlock.token import FencingToken

_Handle = TypeVar("_Handle", bound=Handle)


class _MultiLockBase(Generic[_Handle]):
    """What a MultiLock for threads and one for tasks have in common."""

    _kind: ClassVar[type[Handle]]
    """The class of the locks that it takes."""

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
                hold.depth > depth
                if hold is earlier
                else (hold.acquirer or hold.owner) is current_owner()
            ):
                yield lock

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
        names = ", ".join(repr(lock.name) for lock in self.locks)
        words = f"the locks {names} were not all free within {self._timeout:g} s"
        return self._busy._not_in_time(self._timeout, words)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.locks,), {"_timeout": self._timeout}

    def __repr__(self) -> str:
        names = ", ".join(repr(lock.name) for lock in self.locks)
        return f"<{self._kind._package}.MultiLock of {names}>"


def raise_first(errors: list[FencedLockError]) -> None:
    """Raise the first of these errors, if there is one, with a note for each other one."""
    if errors:
        first, *others = errors
        for error in others:
            first.add_note(f"besides: {error}")
        try:
            raise first
        finally:
            # An error in a variable of a frame that it has passed keeps all frames alive.
            del first, others
            errors.clear()


class _ExitOfAll:
    """Gives each ``with`` statement an ``__exit__`` of its own, which has those of its locks.

    If it is dropped without having run, each of them is dropped, and the heartbeats release the
    locks. See :class:`fencedlock.locks.ExitOfWith`.
    """

    def __get__(self, lock: MultiLock | None, cls: type[MultiLock]) -> Callable[..., None]:
        if lock is None:
            return _exit_of_class  # contextlib.ExitStack looks it up in the class
        exits: list[Callable[..., None]] = []
        leave = partial(_exit, lock, exits)
        lock._entering.exits = weakref.ref(leave)
        return leave


def _exit_of_class(lock: MultiLock, kind: Any, error: BaseException | None, trace: Any) -> None:
    if any(each._hold() is None and each._was_detached(None) for each in lock.locks):
        _leave([partial(each._leave, []) for each in lock._in_order], kind, error, trace)
        return
    try:
        lock.release()
    except FencedLockError as ours:
        if error is None:
            raise
        error.add_note(f"besides: {ours}")


def _exit(lock: MultiLock, exits: list[Callable[..., None]], *error: Any) -> None:
    if exits:
        _leave(exits, *error)
    else:  # it was entered by a call of __enter__()
        _exit_of_class(lock, *error)


def _leave(exits: list[Callable[..., None]], *error: Any) -> None:
    """End the statements of the locks, the last one first, whatever they raise."""
    try:
        exits.pop()(*error)
    finally:
        if exits:
            _leave(exits, *error)


class MultiLock(_MultiLockBase[NamedLock]):
    """Several locks that are held together, or not at all.

    ``with MultiLock([a, b]) as (token_a, token_b):`` acquires both. They may be of several servers
    and kinds. Everybody acquires them in the order of their names, so two MultiLocks never wait for
    each other. Locks of one name on several servers are ordered by the URLs of their clients, which
    have to be the same everywhere. A thread that holds one of them already must not wait for others
    by a MultiLock.

    Raises ConfigurationError if there is no lock, or one twice, or if the order is not clear.
    """

    _kind = NamedLock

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
                self._return_to(before)
            except BaseException:  # perhaps an interrupt of the line above
                self._return_to(before)
                raise
            if acquired is False:
                return False

    def _acquire_by(self, deadline: float, cancel: Cancellation | None) -> bool | None:
        """Try once. Return None if a lease has ended while other locks were waited for."""
        try:
            for lock in self._in_order:
                left = -1.0 if deadline == FOR_EVER else max(0.0, deadline - now_seconds())
                if not lock.acquire(timeout=left, cancel=cancel):
                    self._busy = lock
                    return False
            for lock in self._in_order:
                lock.ensure_held()
        except LockLostError:
            return None if now_seconds() < deadline else False
        return True

    def _return_to(self, before: list[tuple[Hold | None, int]]) -> None:
        """Release what this call has acquired, and nothing that was held before."""
        for lock in self._acquired_since(before):
            try:
                lock.release()
            except LockLostError:
                pass  # this is why the locks are given back

    def release(self) -> None:
        """Release all locks, the last one first.

        Raises the first error after all were released. See :meth:`fencedlock.RLock.release`.
        """
        errors: list[FencedLockError] = []
        for lock in reversed(self._in_order):
            try:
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
                    exits.append(leave)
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
