"""MultiLock for threads, and the base class of all MultiLocks. See ``lock_group.py``."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, Self, TypeVar, cast

from fencedlock._api.arguments import FOR_EVER, seconds_to_wait
from fencedlock._api.base_lock import BaseLock
from fencedlock._api.handle import handle_of, hurry_releases
from fencedlock._api.lock_group import (
    AttemptResult,
    HeldBefore,
    LockGroup,
    is_callers,
    raise_first,
    timeout_until,
)
from fencedlock._api.locks import BlockingLock
from fencedlock._api.statement import leave
from fencedlock._core.claims import Hold
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.loss import in_doubt, raise_if_rolled_back
from fencedlock._runtime.owners import current_owner
from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError, FencedLockError, LockLostError

_Lock = TypeVar("_Lock", bound=BaseLock)
_T = TypeVar("_T")


class BaseMultiLock(Generic[_Lock]):
    """What the MultiLocks for threads and for tasks have in common."""

    _package: ClassVar[str]
    """The package from which users import the class."""
    _lock_class: ClassVar[type[BaseLock]]
    """The base class of the locks that it accepts."""

    def __init__(self, locks: Iterable[_Lock]) -> None:
        self.locks: tuple[_Lock, ...] = tuple(locks)
        if not self.locks:
            raise ConfigurationError("a MultiLock needs at least one lock")
        for lock in self.locks:
            if not isinstance(lock, self._lock_class):
                hint = ""
                if isinstance(lock, BaseLock):
                    hint = f": use {handle_of(lock).spec.kind.package}.MultiLock"
                raise ConfigurationError(
                    f"{self._package}.MultiLock accepts only locks from {self._package}, not "
                    f"{lock!r}{hint}"
                )
        self._group = LockGroup(self.locks)
        self._timeout = FOR_EVER

    def ensure_held(self) -> None:
        """Raise an error unless the caller holds every lock and every lease is valid.

        This method does not contact the server.

        Raises:
            LockLostError: The lease of one of the locks was lost.
            NotOwnedError: The caller does not hold one of the locks.
        """
        for lock in self.locks:
            lock.ensure_held()

    @property
    def tokens(self) -> tuple[FencingToken, ...]:
        """The fencing tokens of the locks, in the order in which you passed the locks.

        Raises:
            NotOwnedError: The caller does not hold one of the locks.
        """
        return tuple([handle_of(lock).usable_hold().fencing_token for lock in self.locks])

    def within(self, timeout: float | timedelta) -> Self:
        """Acquire all the locks in a ``with`` or ``async with`` statement, with a timeout.

        Args:
            timeout: The maximum total time to wait, in seconds or as a ``timedelta``. 0 means try
                once without waiting.

        Returns:
            A new ``MultiLock`` of the same locks, to use as the context manager.

        Raises:
            AcquireTimeoutError: A lock was still busy when the timeout expired. Raised when the
                block is entered.
            ValueError: ``timeout`` is negative (other than -1, which waits forever).
        """
        limited: Self = type(self)(self.locks)
        limited._timeout = seconds_to_wait(True, timeout)
        return limited

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.locks,), {"_timeout": self._timeout}

    def __repr__(self) -> str:
        return f"<{self._package}.MultiLock of {self._group.names()}>"


def group_of(multi: BaseMultiLock[_Lock]) -> LockGroup[_Lock]:
    """Return the machinery of a MultiLock."""
    return multi._group  # noqa: SLF001 - this module defines the field


class _Entered(NamedTuple):
    """One lock of a ``with`` statement."""

    lock: BlockingLock
    hold: Hold | None
    leave: Callable[..., None]

    def is_unchanged(self) -> bool:
        """Return True if the caller still has the hold that the statement has entered."""
        return handle_of(self.lock).hold() is self.hold


class _NextStatement(threading.local):
    """Passes the ``__exit__`` of a thread's next statement from its lookup to ``__enter__``."""

    _exit: weakref.ref[partial[None]] | None = None

    def expect(self, exit_: partial[None]) -> None:
        self._exit = weakref.ref(exit_)

    def take_exits(self) -> list[_Entered] | None:
        """Return the list in which the statement keeps its locks, or None if there is none.

        ``contextlib.ExitStack`` does not look ``__exit__`` up in the instance, so it has no list.
        """
        reference = self._exit
        self._exit = None
        exit_ = None if reference is None else reference()
        return None if exit_ is None else cast("list[_Entered]", exit_.args[1])


class _ExitOfAll:
    """Creates an ``__exit__`` for each ``with`` statement, which keeps those of its locks.

    If it is dropped without having run, the ``__exit__`` of each lock is dropped too, and the
    heartbeats release the locks. See ``statement.py``.
    """

    def __get__(self, multi: MultiLock | None, _cls: type) -> Callable[..., None]:
        if multi is None:
            return _exit_of_class  # contextlib.ExitStack looks it up in the class
        exits: list[_Entered] = []
        exit_ = partial(_exit, multi, exits)
        multi._next_statement.expect(exit_)  # noqa: SLF001 - a class of this module
        return exit_


def _exit_of_class(
    multi: MultiLock, kind: object, error: BaseException | None, trace: object
) -> None:
    locks = group_of(multi).in_order
    handles = [handle_of(lock) for lock in locks]
    if [each for each in handles if each.hold() is None and each.was_detached(None)]:
        _end_all(list(locks), lambda lock: leave(lock, [], kind, error, trace))
        return
    holds = [each.hold() for each in handles]
    try:
        multi.release()
    except FencedLockError as ours:
        if error is None:
            raise
        error.add_note(f"the release also failed: {ours}")
    raise_if_rolled_back(in_doubt(holds, error), error)


def _exit(
    multi: MultiLock,
    exits: list[_Entered],
    kind: object,
    error: BaseException | None,
    trace: object,
) -> None:
    if not exits:  # the MultiLock was entered by a direct call of __enter__()
        _exit_of_class(multi, kind, error, trace)
        return
    try:
        holds = [each.hold for each in exits]
        _share_one_timeout([each.lock for each in exits if each.is_unchanged()])
    finally:
        _end_all(exits, lambda each: each.leave(kind, error, trace))
    raise_if_rolled_back(in_doubt(holds, error), error)


def _end_all(pending: list[_T], end: Callable[[_T], object]) -> None:
    """Empty the list by calling ``end`` for each item, the last one first, whatever it raises."""
    errors: list[FencedLockError] = []
    try:
        while pending:
            try:
                end(pending.pop())
            except FencedLockError as ours:
                errors.append(ours)
    finally:
        if pending:  # after an interrupt
            _end_all(pending, end)
    raise_first(errors)


def _share_one_timeout(locks: list[BlockingLock]) -> None:
    """Let a server that does not respond delay the coming releases once, not once for each lock."""
    ending = [lock for lock in locks if handle_of(lock).depth() == 1]
    hurry_releases(ending, FOR_EVER)


class MultiLock(BaseMultiLock[BlockingLock]):
    """A group of locks that are acquired together, either all of them or none.

    ``with multi as tokens:`` acquires every lock and provides a tuple of their fencing tokens. The
    locks are acquired and released one at a time, so each lock costs its own round trips.

    Every ``MultiLock`` acquires its locks in the order of their names, so two ``MultiLock`` objects
    cannot deadlock each other. This guarantee has two conditions:

    - A thread must not already hold one of the locks when it waits for the ``MultiLock``.
    - Locks that have the same name but are on different servers are acquired in the order of the
      servers' URLs. If you have such locks, every process must use the same URLs for those servers.

    Args:
        locks: The locks to acquire. They can be of different classes and on different servers.

    Raises:
        ConfigurationError: ``locks`` is empty, contains a lock twice, or contains an object of the
            wrong type. Also raised if two locks have the same name and cannot be ordered by URL,
            because their clients have the same URL or were not created from a URL.

    Attributes:
        locks: A tuple of the locks, in the order in which you passed them.

    Example:
        >>> source = fencedlock.RLock("accounts/alice")
        >>> target = fencedlock.RLock("accounts/bob")
        >>> with fencedlock.MultiLock([source, target]) as tokens:
        ...     print([token.lock for token in tokens])
        ['accounts/alice', 'accounts/bob']
    """

    _package = "fencedlock"
    _lock_class = BlockingLock

    def __init__(self, locks: Iterable[BlockingLock]) -> None:
        super().__init__(locks)
        self._next_statement = _NextStatement()

    def acquire(
        self,
        blocking: bool = True,
        timeout: float | timedelta = -1,
        *,
        cancel: Cancellation | None = None,
    ) -> bool:
        """Acquire all the locks, waiting for them if necessary.

        If the call returns False or raises an error, it first releases the locks that it has
        acquired.

        Args:
            blocking: If False, try once and do not wait. Defaults to True.
            timeout: The maximum total time to wait, in seconds or as a ``timedelta``. 0 means try
                once without waiting. The default, -1, waits forever.
            cancel: A :class:`~fencedlock.Cancellation` that lets another thread interrupt the wait.
                Defaults to None.

        Returns:
            True if all the locks were acquired. False if a lock was still busy when the timeout
            expired.

        Raises:
            FencedLockError: Any error that :meth:`RLock.acquire` raises.
        """
        deadline = now_seconds() + seconds_to_wait(blocking, timeout)
        pin = object()
        while True:
            before = self._group.held_before()
            try:
                self._group.pin(pin)
                result = self._attempt_all(deadline, cancel)
                self._group.unpin(pin)
                if result is AttemptResult.ACQUIRED:
                    return True
                self._roll_back_to(before, deadline)
            except BaseException:  # perhaps an interrupt of the lines above
                self._group.unpin(pin)
                self._roll_back_to(before, deadline)
                raise
            if result is AttemptResult.TIMED_OUT:
                return False

    def _attempt_all(self, deadline: float, cancel: Cancellation | None) -> AttemptResult:
        """Acquire the locks in order. After a failure, the caller releases those acquired."""
        try:
            for lock in self._group.in_order:
                if not lock.acquire(timeout=timeout_until(deadline), cancel=cancel):
                    self._group.found_busy(lock)
                    return AttemptResult.TIMED_OUT
            for lock in self._group.in_order:
                lock.ensure_held()
        except LockLostError:
            return AttemptResult.RETRY if now_seconds() < deadline else AttemptResult.TIMED_OUT
        return AttemptResult.ACQUIRED

    def _roll_back_to(self, before: list[HeldBefore], deadline: float) -> None:
        """Release what this call has acquired, and nothing that was held before."""
        new = [
            lock
            for lock, (earlier, _) in zip(self._group.in_order, before, strict=True)
            if (hold := handle_of(lock).hold()) is not None
            and hold is not earlier
            and is_callers(hold)
        ]
        hurry_releases(new, deadline)
        for lock in self._group.acquired_since(before):
            try:
                lock.release()
            except LockLostError:
                pass  # the loss is the reason why the locks are given back

    def release(self) -> None:
        """Release all the locks.

        If releasing one lock fails, the other locks are still released. The first error is raised
        at the end.

        Raises:
            FencedLockError: Any error that :meth:`RLock.release` raises.
        """
        _share_one_timeout(self._group.in_order)
        _end_all(list(self._group.in_order), lambda lock: lock.release())

    def __enter__(self) -> tuple[FencingToken, ...]:
        exits = self._next_statement.take_exits()
        if not self.acquire(timeout=-1 if self._timeout == FOR_EVER else self._timeout):
            raise self._group.timeout_error(self._timeout)
        try:
            if exits is not None:
                for lock in self._group.in_order:
                    exit_ = lock.__exit__
                    hold = handle_of(lock).own_hold()
                    handle_of(lock).enter_thread(hold, current_owner().take_statement())
                    exits.append(_Entered(lock, hold, exit_))
            return self.tokens
        except BaseException:  # an interrupt, after which Python does not call __exit__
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
