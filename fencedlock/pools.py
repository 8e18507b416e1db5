"""Semaphore and RWLock for threads, and what those for tasks share with them.

Each permit, reader, writer and term is a handle of ``locks.py`` whose claims carry a demand.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NoReturn, Self, TypeVar, Unpack
from urllib.parse import quote

from fencedlock.clock import now_seconds
from fencedlock.core.claims import Claim, Hold, LeaseState
from fencedlock.core.pools import READ, WRITE, Demand, Share
from fencedlock.errors import (
    ConfigurationError,
    FencedLockError,
    NotOwnedError,
    WouldDeadlockError,
)
from fencedlock.handle import Handle, SelfOwned, seconds_to_wait
from fencedlock.locks import FairLock, Lock, WithStatement
from fencedlock.runtime.acquiring import Cancellation
from fencedlock.runtime.client_state import HandleSettings
from fencedlock.runtime.holding import lost_event, raise_if_lost, tell_depth
from fencedlock.runtime.owners import Dropped, Owner, current_owner, new_claim_id
from fencedlock.runtime.process import become_own
from fencedlock.token import FencingToken

if TYPE_CHECKING:
    from fencedlock.client import Client, LockOptions

MAX_VALUE = 2**31
MAX_AT_ONCE = 1000
"""The most permits of one acquisition. Its grant lists their slots."""


class Part(SelfOwned):
    """A handle for one hold of a pool."""

    _part = "permit"
    _timeout: float = -1

    def _another(self, demand: Demand, timeout: float | None = None, note: str = "") -> Self:
        """Return a new handle with these settings. Others read ``note`` after its holder."""
        old, made = self._settings, object.__new__(type(self))
        made.__dict__.update(self.__dict__)
        made._prepare()
        made._settings = HandleSettings(
            made, old.resource, old.lease_seconds, old.max_hold_seconds, True, demand
        )
        if timeout is not None:
            made._timeout = -1 if timeout == -1 else max(0, timeout)
        if note:
            made._handle_owner.note = " " + quote(note, safe="/:[]=,@")
        return made

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"can't pickle a {type(self).__name__}: pickle what it was made by")


class PermitBase(Part):
    """What a permit has besides the methods of a Lock."""

    _demand = Demand("semaphore", 1, 1)
    _in_statement = False
    _is_asking = False
    _exit: Callable[[], object] | None = None
    """A weak reference to the ``__exit__`` of the semaphore's statement that has this permit."""

    def _begin_asking(self, blocking: bool, timeout: float) -> float:
        """Refuse a second hold beside the first. Return the timeout that counts."""
        with Hold.changing:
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
        hold = self._held()
        return hold.claim.shares[hold.token].slots[: hold.permits]

    @property
    def slot(self) -> int:
        """The number of the (first) permit. Nobody else has it while the lease is valid."""
        return self.slots[0]

    @property
    def slot_token(self) -> FencingToken:
        """The token of ``name#slot``. A fence refuses it after that of the slot's next holder."""
        return FencingToken(f"{self.name}#{self.slot}", self._held().token)


class _Statement(Part, Lock):
    def __enter__(self) -> Self:  # type: ignore[override]
        if not self._is_reserved() and not self.acquire(timeout=self._timeout):
            raise self._not_in_time(self._timeout)
        try:
            self._entered()
        except BaseException:  # as in NamedLock.__enter__
            self.release()
            raise
        return self

    def _is_reserved(self) -> bool:
        return False


class Permit(PermitBase, _Statement):
    """Permits of a :class:`Semaphore`, with ``token``, ``lost`` and the rest of a :class:`Lock`."""

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Do what :meth:`Lock.acquire` does. Raises ConfigurationError if the permit is in use."""
        seconds = self._begin_asking(blocking, timeout)
        try:
            return super().acquire(blocking, seconds, cancel=cancel)
        finally:
            self._is_asking = False


_Handle = TypeVar("_Handle", bound=Handle)
_Permit = TypeVar("_Permit", bound=PermitBase)


class Pool(Generic[_Handle]):
    """A name, and a handle that has its client and its settings."""

    _handle_class: type[_Handle]

    def __init__(self, name: str, client: Client | None, options: LockOptions, **own: Any) -> None:
        self._handle = self._handle_class(name, client=client, **options)
        self._arguments = {**options, **own}
        self.name: str = self._handle.name

    def __reduce__(self) -> tuple[Any, ...]:
        make: Any = type(self)
        return partial(make, client=self._handle._client, **self._arguments), (self.name,)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __repr__(self) -> str:
        return f"<{self._handle._package}.{type(self).__name__} {self.name!r}>"


class SemaphoreBase(Pool[_Permit]):
    """What the semaphores for threads and for tasks have in common."""

    _is_bounded: ClassVar[bool] = False

    def __init__(
        self,
        name: str,
        value: int = 1,
        *,
        client: Client | None = None,
        **options: Unpack[LockOptions],
    ) -> None:
        super().__init__(name, client, options, value=value)
        self._one = Demand("semaphore", checked_count("value", value, 0, MAX_VALUE), 1)
        self._known_limit = self._one.value
        self._taken: list[tuple[Owner, _Permit]] = []
        """An entry for each permit that ``acquire`` has taken, with the caller."""

    def permit(self, n: int = 1, *, timeout: float | None = None) -> _Permit:
        """Return a context manager for ``n`` permits: ``with semaphore.permit() as permit:``.

        The statement raises AcquireTimeoutError after ``timeout`` seconds, and otherwise what
        :meth:`acquire` raises. Any thread or task may end it. ``semaphore.release()`` does not.
        """
        one = self._one
        demand = one if n == 1 else one._replace(permits=checked_count("n", n, 1, MAX_AT_ONCE))
        return self._handle._another(demand, timeout)

    def _for_acquire(self, blocking: bool, timeout: float | None, n: int) -> _Permit:
        if not blocking and timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        if blocking is not True and blocking not in (0, 1):
            raise TypeError(f"the first argument is blocking: write acquire(n={blocking!r})")
        # A negative timeout is one try, as in threading.Semaphore.
        return self.permit(n, timeout=timeout and max(0, timeout) if blocking else 0)

    def _to_release(
        self, n: int, ends_statement: bool = False, entered: Hold | None = None
    ) -> tuple[list[_Permit], list[_Permit], int]:
        """Forget n permits. Return the handles to release, those that keep some, and the rest."""
        taken, whole, partly = self._taken, [], {}
        n = n if n == 1 else checked_count("n", n, 1, MAX_VALUE)
        with Hold.changing:
            for entry in [each for each in taken if each[1]._exit and not each[1]._exit()]:
                # Its statement was interrupted, or is in a generator that is being collected.
                if (left := hold_of(entry[1])).state is LeaseState.RELEASED and left is not entered:
                    taken.remove(entry)
            if n > len(taken) and self._is_bounded:
                raise ValueError("Semaphore released too many times")
            places = self._places(n, ends_statement, entered) if taken[1:2] else [0] * len(taken)
            for place in sorted(places, reverse=True):
                permit, n = taken.pop(place)[1], n - 1
                hold = permit._settings.latest
                if hold is not None and hold.permits > 1:
                    hold.returned += 1
                    hold.change_lease(hold.lease_seconds, now_seconds())  # a new operation
                    partly[permit] = hold
                else:
                    partly.pop(permit, None)
                    whole.append(permit)
        return whole, list(partly), n

    def _places(self, n: int, ends_statement: bool, entered: Hold | None) -> list[int]:
        """Return which entries a release gives back, or a statement that has entered this hold."""
        caller, taken = current_owner(), self._taken
        # If a statement does not find its hold, its body has released it and acquired another.
        is_any_statement = ends_statement and entered is None

        def rank(place: int) -> tuple[int, ...]:
            owner, permit = taken[place]
            hold = hold_of(permit)
            return (
                hold is not entered,
                owner is not caller,
                hold.owner.id not in permit._settings.resource.holds,  # as after a fork
                (not permit._in_statement and owner is not caller)
                if is_any_statement
                else permit._in_statement,
                # Otherwise a lost permit would stay for ever below those that take turns.
                ends_statement or not hold.reason,
                -place if owner is caller else place,
            )

        own = [
            place
            for place, (owner, permit) in enumerate(taken)
            if owner is caller or permit._settings.latest is entered
        ]
        return sorted(own if len(own) >= n else range(len(taken)), key=rank)[:n]

    def _give_back(self, whole: list[Any], partly: list[_Permit], more: int) -> None:
        """Tell the server what :meth:`_to_release` has decided. Raises the first error last."""
        errors = []
        for permit in whole + partly:
            try:
                self._shrink(permit) if permit in partly else permit.release()
            except FencedLockError as error:
                errors.append(error)
        if more:
            self._set_limit(more, adds=True)
        if errors:
            raise errors.pop(0)

    def _shrink(self, permit: _Permit) -> None:
        """Tell the server that a hold has fewer permits. If it is away, a beat does."""
        hold, state = permit._hold(), permit._settings.state
        if hold is not None:
            tell_depth(state, hold)
            with suppress(NotOwnedError):  # another thread has released the rest
                raise_if_lost(state, hold)

    def _set_limit(self, count: int, adds: bool = False) -> None:
        become_own()
        settings, owner = self._handle._settings, current_owner()
        state, bound = settings.state, settings.resource.bound
        state.raise_if_closed()
        claim = Claim(new_claim_id(state.client_id, owner.id), bound, owner, 0.0, True, False)
        claim.demand = self._one._replace(permits=checked_count("limit", count, 0, MAX_VALUE))
        bound.set_limit(claim, adds, state.backend.request_timeout_seconds)
        self._known_limit = count + adds * self._known_limit

    def _limit_and_value(self) -> tuple[int, int]:
        info = self._handle._client.inspect(self.name)
        limit = self._one.value if info.limit is None else info.limit
        return limit, max(0, limit - sum(len(each.slots) for each in info.holders))

    def __repr__(self) -> str:
        bound = f"/{self._known_limit}" if self._is_bounded else ""
        cls, value = (
            f"{self._handle._package}.{type(self).__name__}",
            self._known_limit - len(self._taken),
        )
        return f"<{cls} at {id(self):#x} {self.name!r}: value={value}{bound}>"


class Semaphore(WithStatement, SemaphoreBase[Permit]):
    """Lets ``value`` holders in at once, across all hosts, like ``threading.Semaphore``.

    Each permit has a lease, so a crash gives it back. Waiters that can be reached are served in the
    order in which they came. ``with semaphore as token:`` holds one permit. The other arguments are
    those of :class:`RLock`, and callbacks receive the :class:`Permit`.

    The first user of a name sets its limit on the server. A handle whose ``value`` is neither that
    nor one of :meth:`set_limit` gets ConfigurationError when it acquires. So does a lock of this
    name. Raises ConfigurationError, a ValueError, for a negative value, and on a quorum.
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

        Nobody overtakes a waiter, however many it needs. Raises ConfigurationError if ``n`` is
        above the limit, and otherwise what :meth:`Lock.acquire` raises.
        """
        return self._take(self._for_acquire(blocking, timeout, n), n, cancel)

    def _take(self, permit: Permit, n: int, cancel: Cancellation | None) -> bool:
        if not Lock.acquire(permit, True, permit._timeout, cancel=cancel):
            return False
        self._taken.extend([(current_owner(), permit)] * n)
        return True

    def release(self, n: int = 1) -> None:
        """Give back ``n`` permits of this object: the caller's lost or latest ones first.

        If it has too few, the limit rises by the rest, for everybody and for good. That raises
        BackendError if the server is away. Raises LockLostError if a lease had ended.
        """
        self._give_back(*self._to_release(n))

    def __enter__(self) -> FencingToken:
        permit = self.permit()
        permit._in_statement = True
        try:
            self._take(permit, 1, None)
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
        """Change the number of permits for everybody. Holders keep theirs, and 0 stops new ones.

        Raises BackendError if the server refuses or does not answer.
        """
        self._set_limit(limit)

    @property
    def limit(self) -> int:
        """The number of permits. Asks the server, and may raise BackendError."""
        return self._limit_and_value()[0]

    @property
    def value(self) -> int:
        """The number of free permits. Asks the server, and may raise BackendError."""
        return self._limit_and_value()[1]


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

    _part, _demand = "read", Demand("rwlock", 0, READ)


class Writer(Handle):
    """The side of an RWLock that is exclusive."""

    _part, _demand = "write", Demand("rwlock", 0, WRITE)
    _downgraded: ClassVar[weakref.WeakSet[Hold]] = weakref.WeakSet()

    def _became(self, reader: Reader) -> FencingToken:
        """Note that the caller has downgraded, and return a token that fences its old one."""
        hold = reader._owned()
        hold.claim.shares = {hold.token: Share(0, ())}
        self._downgraded.add(hold)
        self._settings.resource.reader = reader
        return hold.fencing_token

    def _read_hold(self) -> Hold | None:
        """Return the caller's hold as a reader, if it does not write too."""
        readers = self._settings.state.resources.get((self.name, "read"))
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
            return (self._settings.resource.reader or super()).release(keep=keep)


class ReadLock(Reader, FairLock):
    """The ``read`` of an :class:`RWLock`."""

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Do what :meth:`RLock.acquire` does."""
        # The server lets the writer's thread read, but that may serve another request by now.
        writers = self._settings.state.resources.get((self._name, "write"))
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
            self.read._owned().lost_signal = lost_event(self.write._owned())
            self.write.release()
            self.read.acquire()
        return self.write._became(self.read)
