"""Semaphore and RWLock for tasks. ``fencedlock/_api/semaphore.py`` explains them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Self, Unpack

from fencedlock._api.semaphore import (
    PermitBase,
    Pool,
    Reader,
    SemaphoreBase,
    Writer,
    hold_of,
)
from fencedlock._core.claims import Hold
from fencedlock._core.owners import Owner
from fencedlock._errors import (
    FencedLockError,
)
from fencedlock._runtime.nesting import enclose
from fencedlock._runtime.owners import Caller, acting_for, current_owner
from fencedlock._token import FencingToken
from fencedlock.asyncio._locks import Answer, FairLock, Lock
from fencedlock.asyncio._operations import Release

if TYPE_CHECKING:
    from fencedlock._api.client import Client, LockOptions

logger: logging.Logger = logging.getLogger("fencedlock")


class Permit(PermitBase, Lock):
    """Permits of a :class:`Semaphore`, with ``token``, ``lost`` and the rest of a :class:`Lock`."""

    async def __aenter__(self) -> Self:  # type: ignore[override]
        if not await self.acquire(timeout=self._timeout):
            raise await self._in_thread(self._not_in_time, self._timeout)
        self._entered()
        return self

    async def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:  # noqa: ASYNC109
        """Do what :meth:`Lock.acquire` does. Raises ConfigurationError if the permit is in use."""
        seconds = self._begin_asking(blocking, timeout)
        try:
            return await super().acquire(blocking, seconds)
        finally:
            self._is_asking = False

    def _entered(self) -> FencingToken:
        enclose(hold_of(self))
        return super()._entered()


class _Releases(tuple[Release, ...]):
    __slots__ = ()

    def __await__(self) -> Generator[Any, None, None]:
        for release in self:
            yield from release.__await__()


_entering: ContextVar[list[Hold] | None] = ContextVar("fencedlock", default=None)
"""Where the ``async with`` statement that is about to begin keeps its hold."""


class _ExitOfStatement:
    """A descriptor that gives each ``async with`` statement an ``__aexit__`` that knows its hold.

    The task does not tell which hold ends: asyncio closes an abandoned generator in a new task.
    """

    def __get__(self, semaphore: Semaphore | None, _cls: type) -> Callable[..., Awaitable[None]]:
        if semaphore is None:  # contextlib.AsyncExitStack looks it up in the class
            return lambda semaphore, *error: semaphore._leave([], *error)
        entered: list[Hold] = []
        _entering.set(entered)
        return partial(semaphore._leave, entered)


class Semaphore(SemaphoreBase[Permit]):
    """:class:`fencedlock.Semaphore` for tasks. The two share the permits of their name."""

    _handle_class = Permit

    def acquire(
        self, blocking: bool = True, timeout: float | None = None, *, n: int = 1
    ) -> Coroutine[Any, Any, bool]:
        """Take ``n`` permits, all or none. Await it. It returns False after ``timeout`` seconds."""
        return self._take(self._for_acquire(blocking, timeout, n), n, current_owner())

    async def _take(self, permit: Permit, n: int, caller: Owner) -> bool:
        if not await Lock.acquire(permit, True, permit._timeout):
            return False
        hold_of(permit).acquired_by(caller)  # wait_for() of Python 3.11 has a task of its own
        self._taken.add(caller, permit, n)
        return True

    def release(self, n: int = 1) -> Awaitable[None]:
        """Give back ``n`` permits. That begins at once. Await it to learn of LockLostError."""
        return self._release(*self._to_release(n))

    def _release(self, whole: list[Permit], partly: list[Permit]) -> Awaitable[None]:
        ends = [permit.release() for permit in whole]
        if partly:
            session = self._handle._session()
            told = Release(session)
            ends.append(told)
            if session is None:
                self._tell_server(partly, told)
            else:  # in no task, which the end of the loop would cancel
                bound = self._handle._settings.entry.bound
                session.submit(bound, self._tell_server, partly, told)
        return ends[0] if len(ends) == 1 else _Releases(ends)

    def _tell_server(self, partly: list[Permit], told: Release) -> None:
        try:
            self._give_back([], partly)
        except Exception as error:
            told.end(error)
            logger.warning("a release of semaphore %r failed: %s", self.name, error)
        else:
            told.end(None)

    async def __aenter__(self) -> FencingToken:
        entered = _entering.get()
        _entering.set(None)
        permit = self.permit()
        permit._in_statement = True
        await self._take(permit, 1, current_owner())
        if entered is not None:
            entered.append(hold_of(permit))
        enclose(hold_of(permit))
        return hold_of(permit).fencing_token

    if TYPE_CHECKING:

        async def __aexit__(self, *error: object) -> None: ...

    else:
        __aexit__ = _ExitOfStatement()

    async def _leave(
        self, entered: list[Hold], _kind: object, error: BaseException | None, _trace: object
    ) -> None:
        try:
            await self._release(*self._to_release(1, True, entered[0] if entered else None))
        except FencedLockError as ours:
            if error is None:
                raise
            error.add_note(f"besides: {ours}")

    async def set_limit(self, limit: int) -> None:
        """Change the limit of this object: see :meth:`fencedlock.Semaphore.set_limit`."""
        self._set_limit(limit)

    async def limit(self) -> int:
        """Return the limit of this object."""
        return self._limit.value

    async def value(self) -> int:
        """Return the number of free permits. Raises BackendError."""
        return await self._handle._in_thread(self._free_permits)

    def locked(self) -> Answer[bool]:
        """Return whether no permit is free. Await it. Raises BackendError."""
        return Answer(self._handle._in_thread(lambda: not self._free_permits()))


class BoundedSemaphore(Semaphore):
    """A :class:`Semaphore` whose ``release`` raises ValueError if this object holds too few."""

    _is_bounded = True


class ReadLock(Reader, FairLock):
    """The ``read`` of an :class:`RWLock`."""


class WriteLock(Writer, FairLock):
    """The ``write`` of an :class:`RWLock`."""


class RWLock(Pool[ReadLock]):
    """:class:`fencedlock.RWLock` for tasks: ``async with rw.read:``, ``async with rw.write:``."""

    _handle_class = ReadLock

    def __init__(
        self, name: str, *, client: Client | None = None, **options: Unpack[LockOptions]
    ) -> None:
        super().__init__(name, client, options)
        self.read: ReadLock = self._handle
        self.write: WriteLock = WriteLock(name, client=client, **options)

    def downgrade(self) -> Coroutine[Any, Any, FencingToken]:
        """Become a reader. Await it. See :meth:`fencedlock.RWLock.downgrade`."""
        self.write._raise_unless_single()
        return self._downgrade(current_owner())

    async def _downgrade(self, caller: Caller) -> FencingToken:
        with acting_for(caller):
            async with self.read:
                await self.write.renew()
                self.read._owned().inherit_lost_event(self.write._owned())
                await self.write.release()
                await self.read.acquire()
            return self.write._became(self.read)
