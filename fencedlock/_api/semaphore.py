"""Semaphore and RWLock for threads, and what those for tasks share with them.

Each permit, reader and writer is a handle of ``_api/locks.py`` whose claims carry a demand.
"""

from __future__ import annotations

import logging
import operator
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NoReturn, Self, TypeVar, Unpack
from urllib.parse import quote

from fencedlock._api.handle import Handle, SelfOwned, seconds_to_wait
from fencedlock._api.ledger import Taken
from fencedlock._api.locks import FairLock, Lock, WithStatement
from fencedlock._core.claims import Hold
from fencedlock._core.shared_locks import READ, WRITE, Limit, PermitRequest
from fencedlock._errors import (
    ConfigurationError,
    FencedLockError,
    NotOwnedError,
    WouldDeadlockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.process import reset_if_forked
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import sync_depth
from fencedlock._runtime.loss import raise_if_lost
from fencedlock._runtime.nesting import enclose
from fencedlock._runtime.owners import Dropped, current_owner
from fencedlock._token import FencingToken

if TYPE_CHECKING:
    from fencedlock._api.client import Client, LockOptions

logger: logging.Logger = logging.getLogger("fencedlock")

MAX_VALUE = 2**31
MAX_AT_ONCE = 1000
"""The most permits of one acquisition. Its grant lists their slots."""


class PermitBase(SelfOwned):
    """What a permit has besides the methods of a Lock."""

    _part = "permit"
    _permit_request = PermitRequest(1)
    _timeout: float = -1
    _in_statement = False
    _is_asking = False
    _exit: Callable[[], object] | None = None
    """A weak reference to the ``__exit__`` of the semaphore's statement that has this permit."""

    def _another(
        self, permit_request: PermitRequest, timeout: float | None = None, note: str = ""
    ) -> Self:
        """Return a new handle with these settings. Others read ``note`` after its holder."""
        old, made = self._settings, object.__new__(type(self))
        made.__dict__.update(self.__dict__)
        made._prepare()
        made._settings = HandleSettings(
            made, old.entry, old.lease_seconds, old.max_hold_seconds, True, permit_request
        )
        if timeout is not None:
            made._timeout = -1 if timeout == -1 else max(0, timeout)
        if note:
            made._handle_owner.note = " " + quote(note, safe="/:[]=,@")
        return made

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"can't pickle a {type(self).__name__}: pickle what it was made by")

    def _begin_asking(self, blocking: bool, timeout: float) -> float:
        """Refuse a second hold beside the first. Return the timeout that counts."""
        with STATE_MUTEX:
            if self._is_asking or self.owned():
                raise ConfigurationError(
                    f"this permit of {self.name!r} is in use: release it first, or call permit() "
                    "for each statement"
                )
            self._is_asking = True
        return self._timeout if blocking and timeout == -1 else timeout

    @property
    def slots(self) -> tuple[int, ...]:
        """The numbers of the permits, which were the lowest free ones. They begin at 0."""
        return self._held().slots

    @property
    def slot(self) -> int:
        """The number of the (first) permit. Nobody else has it while the lease is valid."""
        return self.slots[0]

    @property
    def tokens(self) -> tuple[FencingToken, ...]:
        """The fencing token of each slot, in the order of :attr:`slots`. Check all of them.

        Raises:
            NotOwnedError: The permits are not held.
        """
        return self._held().fencing_tokens

    @property
    def token(self) -> FencingToken:
        """The fencing token of the slot. A fence refuses it after that of the slot's next holder.

        Raises:
            NotOwnedError: The permit is not held.
            ConfigurationError: There are several permits. Use :attr:`tokens`.
        """
        tokens = self.tokens
        if len(tokens) > 1:
            raise ConfigurationError(
                f"these {len(tokens)} permits of {self.name!r} have one token each: check every "
                "token in permit.tokens",
                lock=self.name,
            )
        return tokens[0]


class Permit(PermitBase, Lock):
    """Permits of a :class:`Semaphore`, with ``token``, ``lost`` and the rest of a :class:`Lock`."""

    def __enter__(self) -> Self:  # type: ignore[override]
        if not self.acquire(timeout=self._timeout):
            raise self._not_in_time(self._timeout)
        try:
            self._entered()
        except BaseException:  # as in NamedLock.__enter__
            self.release()
            raise
        return self

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Do what :meth:`Lock.acquire` does. Raises ConfigurationError if the permit is in use."""
        seconds = self._begin_asking(blocking, timeout)
        try:
            return super().acquire(blocking, seconds, cancel=cancel)
        finally:
            self._is_asking = False

    def _entered(self) -> FencingToken:
        enclose(hold_of(self))
        return super()._entered()


_Handle = TypeVar("_Handle", bound=Handle)
_Permit = TypeVar("_Permit", bound=PermitBase)


class Pool(Generic[_Handle]):
    """A name, and a handle that has its client and its settings."""

    _handle_class: type[_Handle]

    def __init__(self, name: str, client: Client | None, options: LockOptions) -> None:
        self._handle = self._handle_class(name, client=client, **options)
        self._options = options
        self.name: str = self._handle.name

    def __reduce__(self) -> tuple[Any, ...]:
        make: Any = type(self)
        client = self._handle._client._pickled_for(self.name)
        options = {**self._options, "ttl": self._handle._settings.lease_seconds}
        return partial(make, client=client, **options), (self.name,)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __repr__(self) -> str:
        return f"<{self._handle._package}.{type(self).__name__} {self.name!r}>"


class SemaphoreBase(Pool[_Permit]):
    """What the semaphores for threads and for tasks have in common."""

    _is_bounded: ClassVar[bool] = False
    _is_unpickled = False
    _has_warned = False

    def __init__(
        self,
        name: str,
        value: int = 1,
        *,
        client: Client | None = None,
        **options: Unpack[LockOptions],
    ) -> None:
        super().__init__(name, client, options)
        self._limit = Limit(checked_count("value", value, 0, MAX_VALUE))
        self._one = PermitRequest(1, self._limit)
        self._taken: Taken[_Permit] = Taken()

    def __reduce__(self) -> tuple[Any, ...]:
        make, arguments = super().__reduce__()
        return partial(make, value=self._limit.value), arguments, {"_is_unpickled": True}

    def permit(self, n: int = 1, *, timeout: float | None = None) -> _Permit:
        """Return a context manager for ``n`` permits: ``with semaphore.permit() as permit:``.

        The statement raises AcquireTimeoutError after ``timeout`` seconds, and otherwise what
        :meth:`acquire` raises. Any thread or task may end it. ``semaphore.release()`` does not.
        """
        one = self._one
        permit_request = (
            one if n == 1 else one._replace(permits=checked_count("n", n, 1, MAX_AT_ONCE))
        )
        return self._handle._another(permit_request, timeout)

    def _for_acquire(self, blocking: bool, timeout: float | None, n: int) -> _Permit:
        if not blocking and timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        if blocking is not True and blocking not in (0, 1):
            raise TypeError(f"the first argument is blocking: write acquire(n={blocking!r})")
        # A negative timeout is one try, as in threading.Semaphore.
        return self.permit(n, timeout=timeout and max(0, timeout) if blocking else 0)

    def _to_release(
        self, n: int, ends_statement: bool = False, entered: Hold | None = None
    ) -> tuple[list[_Permit], list[_Permit]]:
        """Forget n permits. Return the handles to release, and those that keep some permits."""
        whole, partly = [], {}
        n = n if n == 1 else checked_count("n", n, 1, MAX_VALUE)
        with STATE_MUTEX:
            numbers = self._taken.choose(n, ends_statement=ends_statement, entered=entered)
            if len(numbers) < n and self._is_bounded:
                raise ValueError("Semaphore released too many times")
            if len(numbers) < n and self._is_unpickled:
                raise NotOwnedError(
                    f"this unpickled copy of semaphore {self.name!r} can't release the permits of "
                    "the original: release them in the process that has acquired them",
                    lock=self.name,
                )
            for number in sorted(numbers, reverse=True):
                permit = self._taken.pop(number)
                n -= 1
                hold = permit._settings.latest
                if hold is not None and hold.permits > 1:
                    hold.return_permit()
                    hold.change_lease(hold.lease_seconds, now_seconds())  # a new operation
                    partly[permit] = hold
                else:
                    partly.pop(permit, None)
                    whole.append(permit)
        if n:
            self._raise_limit(n)
        return whole, list(partly)

    def _raise_limit(self, count: int) -> None:
        """Do what ``threading.Semaphore`` does for releases without a permit."""
        with STATE_MUTEX:
            self._limit.set(min(MAX_VALUE, self._limit.value + count))
            is_first = not self._has_warned
            self._has_warned = True
        self._tell_waiters()
        if is_first:
            logger.warning(
                "semaphore %r was released without a permit, so the limit of this object is now "
                "%d. Use BoundedSemaphore to make that an error",
                self.name,
                self._limit.value,
            )

    def _give_back(self, whole: list[Any], partly: list[_Permit]) -> None:
        """Tell the server what :meth:`_to_release` has decided. Raises the first error last."""
        errors = []
        for permit in whole + partly:
            try:
                self._shrink(permit) if permit in partly else permit.release()
            except FencedLockError as error:
                errors.append(error)
        if errors:
            raise errors.pop(0)

    def _shrink(self, permit: _Permit) -> None:
        """Tell the server that a hold has fewer permits. If it is away, a beat does."""
        hold, state = permit._hold(), permit._settings.state
        if hold is not None:
            sync_depth(state, hold)
            with suppress(NotOwnedError):  # another thread has released the rest
                raise_if_lost(state, hold)

    def _set_limit(self, limit: int) -> None:
        self._limit.set(checked_count("limit", limit, 0, MAX_VALUE))
        self._tell_waiters()

    def _tell_waiters(self) -> None:
        if self._handle._is_bound:
            reset_if_forked()
            self._handle._settings.state.limit_changed(self._limit)

    def _free_permits(self) -> int:
        info = self._handle._client.inspect(self.name)
        return max(0, self._limit.value - sum(len(each.slots) for each in info.holders))

    def __repr__(self) -> str:
        cls = f"{self._handle._package}.{type(self).__name__}"
        value = self._limit.value - len(self._taken)
        bound = f"/{self._limit.value}" if self._is_bounded else ""
        return f"<{cls} at {id(self):#x} {self.name!r}: value={value}{bound}>"


class Semaphore(WithStatement, SemaphoreBase[Permit]):
    """Lets ``value`` holders in at once, across all hosts, like ``threading.Semaphore``.

    Each permit has a lease, so a crash gives it back. Waiters that can be reached are served in the
    order in which they came. ``with semaphore as token:`` holds one permit.

    Args:
        name: The name by which processes share the permits.
        value: The limit, 1 by default. A caller enters when the held permits and its own fit into
            it. While processes use different limits, as in a deploy, the largest bounds the total.
        client: The client of the lock server. By default, that of :func:`fencedlock.configure`.
        options: The other arguments of :class:`RLock`. Callbacks receive the :class:`Permit`.

    Raises:
        ConfigurationError: The value is negative, or the servers are a quorum.
    """

    _handle_class = Permit

    def acquire(
        self,
        blocking: bool = True,
        timeout: float | None = None,
        *,
        n: int = 1,
        cancel: Cancellation | None = None,
    ) -> bool:
        """Take ``n`` permits, all or none. Returns False after ``timeout`` seconds without them.

        Nobody with the same limit overtakes a waiter, however many permits it needs.

        Raises:
            ConfigurationError: ``n`` is above the limit, or the name is in use as another kind.
            WouldDeadlockError: The call has no timeout and runs inside a ``with`` statement of this
                semaphore, and every holder has such a call waiting.
            FencedLockError: For the reasons that :meth:`Lock.acquire` lists.
        """
        return self._take(self._for_acquire(blocking, timeout, n), n, cancel)

    def _take(self, permit: Permit, n: int, cancel: Cancellation | None) -> bool:
        if not Lock.acquire(permit, True, permit._timeout, cancel=cancel):
            return False
        self._taken.add(current_owner(), permit, n)
        return True

    def release(self, n: int = 1) -> None:
        """Give back ``n`` permits of this object: the caller's lost or latest ones first.

        If the object holds too few, its own limit rises by the rest, as in ``threading``, and a
        warning is logged once. Other objects and processes keep their limits.

        Raises:
            LockLostError: The lease of a permit had ended.
            NotOwnedError: The object is an unpickled copy, and holds too few permits.
        """
        self._give_back(*self._to_release(n))

    def __enter__(self) -> FencingToken:
        permit = self.permit()
        permit._in_statement = True
        try:
            self._take(permit, 1, None)
            enclose(hold_of(permit))
            token = hold_of(permit).fencing_token
            entering, current_owner().entering = current_owner().entering, None
            if entering is not None and (leave := entering()) is not None:
                entering.hold, permit._exit = hold_of(permit), weakref.ref(leave)
        except BaseException:  # an interrupt, after which there will be no __exit__
            permit._exit = lambda: None
            with suppress(NotOwnedError):
                permit.release()
            raise
        return token

    @property
    def _settings(self) -> HandleSettings:  # type: ignore[override]
        return self._handle._settings

    def _leave(
        self, exit_: list[Dropped], _kind: object, error: BaseException | None, _trace: object
    ) -> None:
        """End a ``with`` statement. After an interrupt, the heartbeat releases its permit."""
        try:
            self._give_back(*self._to_release(1, True, exit_[0].hold if exit_ else None))
            exit_.clear()
        except FencedLockError as ours:
            if error is None:
                raise
            error.add_note(f"besides: {ours}")

    def set_limit(self, limit: int) -> None:
        """Change the limit of this object, also for its waiting calls. Holders keep their permits.

        Args:
            limit: The new limit. With 0, callers wait until the limit is raised again.

        Raises:
            ConfigurationError: The limit is negative.
        """
        self._set_limit(limit)

    @property
    def limit(self) -> int:
        """The limit of this object."""
        return self._limit.value

    @property
    def value(self) -> int:
        """The number of free permits. Asks the server, and may raise BackendError."""
        return self._free_permits()


class BoundedSemaphore(Semaphore):
    """A :class:`Semaphore` whose ``release`` raises ValueError if this object holds too few."""

    _is_bounded = True


def hold_of(handle: Handle) -> Hold:
    """Return a handle's latest hold, which somebody else may have released by now."""
    assert handle._settings.latest is not None
    return handle._settings.latest


def checked_count(what: str, count: int, least: int, most: int) -> int:
    """Return a whole number. Raises ConfigurationError if it is not within these bounds."""
    if not least <= operator.index(count) <= most:
        raise ConfigurationError(f"{what} must be from {least} to {most}, not {count}")
    return int(count)


class Reader(Handle):
    """The side of an RWLock that is shared."""

    _part, _permit_request = "read", PermitRequest(READ)


class Writer(Handle):
    """The side of an RWLock that is exclusive."""

    _part, _permit_request = "write", PermitRequest(WRITE)
    _downgraded: ClassVar[weakref.WeakSet[Hold]] = weakref.WeakSet()

    def _became(self, reader: Reader) -> FencingToken:
        """Note that the caller has downgraded, and return a token that fences its old one."""
        hold = reader._owned()
        self._downgraded.add(hold)
        self._settings.entry.reader = reader
        return hold.fencing_token

    def _read_hold(self) -> Hold | None:
        """Return the caller's hold as a reader, if it does not write too."""
        readers = self._settings.state.entries.get((self.name, "read"))
        return None if self._hold() or readers is None else readers.holds.get(self._owner().id)

    def _raise_unless_single(self) -> None:
        if self._owned("cannot downgrade un-acquired lock").depth > 1:
            raise ConfigurationError(
                f"can't downgrade {self.name!r}: release its inner levels first"
            )

    if not TYPE_CHECKING:

        def acquire(self, *args: Any, **kwargs: Any) -> Any:
            if self._read_hold() is not None:
                raise WouldDeadlockError(
                    f"a reader of {self.name!r} can't become its writer, because two that tried "
                    "would deadlock: release the read lock first, or take the write lock first",
                    lock=self.name,
                )
            return super().acquire(*args, **kwargs)

        def release(self, *, keep: float = 0.0) -> Any:
            hold = self._read_hold()
            if hold not in self._downgraded:
                return super().release(keep=keep)
            self._downgraded.discard(hold)
            return (self._settings.entry.reader or super()).release(keep=keep)


class ReadLock(Reader, FairLock):
    """The ``read`` of an :class:`RWLock`."""

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Do what :meth:`RLock.acquire` does."""
        # The server lets the writer's thread read, but that may serve another request by now.
        writers = self._settings.state.entries.get((self._name, "write"))
        hold = writers.holds.get(current_owner().id) if writers and writers.holds else None
        if writers and hold and not writers.is_callers(hold):
            return self._refuse_other_work(hold, seconds_to_wait(blocking, timeout))
        return super().acquire(blocking, timeout, cancel=cancel)


class WriteLock(Writer, FairLock):
    """The ``write`` of an :class:`RWLock`."""


class RWLock(Pool[ReadLock]):
    """Lets in any number of readers or one writer: ``with rw.read:``, ``with rw.write as token:``.

    ``read`` and ``write`` are reentrant, and have the methods of :class:`RLock` except ``detach``
    and ``keep``. Their ``abandoned`` tells of the last writer. Waiters are served in the order in
    which they came, readers together up to the next writer, so neither side starves. A writer may
    also read. A reader that asks to write gets WouldDeadlockError at once.

    Readers that overlap share one token, which lies between those of the previous writer and the
    next one. While a writer also reads, ``read.token`` is its write token. Tasks that a reader has
    started read without waiting behind a writer, because the reader may be waiting for them.

    The arguments are those of :class:`RLock`. Raises ConfigurationError on a quorum.
    """

    _handle_class = ReadLock

    def __init__(
        self, name: str, *, client: Client | None = None, **options: Unpack[LockOptions]
    ) -> None:
        super().__init__(name, client, options)
        self.read: ReadLock = self._handle
        self.write: WriteLock = WriteLock(name, client=client, **options)

    def downgrade(self) -> FencingToken:
        """Become a reader, with no other writer in between, and return the new token.

        ``read.release()`` ends that, or the end of the ``with rw.write:`` around this call. Raises
        NotOwnedError, ConfigurationError in a nested hold, and LockLostError.
        """
        self.write._raise_unless_single()
        with self.read:
            self.write.renew()  # so it was still held when the reader was granted
            self.read._owned().inherit_lost_event(self.write._owned())
            self.write.release()
            self.read.acquire()
        return self.write._became(self.read)
