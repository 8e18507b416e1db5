"""The locks for tasks: RLock, FairLock, Lock and MultiLock."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Generic, NoReturn, TypeVar

from fencedlock._api.handle import FOR_EVER, Handle, SelfOwned, seconds_to_wait
from fencedlock._api.multi import (
    FIRST_AT_ONCE,
    _MultiLockBase,
    next_size,
    raise_first,
    timeout_until,
)
from fencedlock._core.checks import checked_ttl
from fencedlock._core.claims import Hold
from fencedlock._core.info import LockInfo
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._errors import ConfigurationError, FencedLockError, LockLostError, NotOwnedError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event
from fencedlock._platform.process import initialized, reset_if_forked
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.holding import acquire_nested, renew, unless_checked
from fencedlock._runtime.loss import lost_error
from fencedlock._runtime.owners import Caller, acting_for, current_owner
from fencedlock._token import FencingToken
from fencedlock.asyncio._operations import (
    Release,
    acquire,
    attach,
    detach,
    release,
    release_nested,
    release_together,
    try_together,
)
from fencedlock.asyncio._session import Session, call_soon, finish, session_of

logger: logging.Logger = logging.getLogger("fencedlock")

_T = TypeVar("_T")


class Answer(Generic[_T]):
    """The answer to a question, which is asked when this is awaited."""

    def __init__(self, coroutine: Coroutine[Any, Any, _T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, Any, _T]:
        return self._coroutine.__await__()

    def __bool__(self) -> NoReturn:
        raise TypeError("this is not the answer yet: await it")


class TaskLock(Handle):
    """What all locks for tasks have in common."""

    _package = "fencedlock.asyncio"

    def _prepare(self) -> None:
        super()._prepare()
        self._entered_holds: list[tuple[Owner, Hold]] = []
        """The holds that ``async with`` statements have entered, with their tasks."""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> Coroutine[Any, Any, bool]:
        """Acquire the lock."""
        raise NotImplementedError

    def release(self, *, keep: float = 0.0) -> Release:
        """Release the lock."""
        raise NotImplementedError

    async def __aenter__(self) -> FencingToken:
        await self.acquire()
        return self._entered()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self._leave()
        except FencedLockError as ours:
            if error is None:
                raise
            error.add_note(f"besides: {ours}")

    def _entered(self) -> FencingToken:
        """Return the token of the hold that an ``async with`` statement has entered."""
        hold = self._owned()
        self._entered_holds.append((current_owner(), hold))
        return hold.fencing_token

    def _leave(self) -> Release:
        """Begin to end the hold that an ``async with`` statement has entered."""
        entered = self._forget_entered()
        if entered is not None and self._hold() is not entered:
            if entered.is_detached:
                return Release.ended(None)  # the present hold is none of this statement's
            if self._is_others(entered):
                return Release.ended(unless_checked(entered, lost_error(entered)))
        return self.release()

    def _forget_entered(self) -> Hold | None:
        """Return the hold that the statement has entered that ends now. None if it is not known.

        It is the last one of this task. A lock that belongs to its handle may be entered in one
        task and left in another. Then it is the present hold.
        """
        entered, caller = self._entered_holds, current_owner()
        if entered and entered[-1][0] is caller:
            return entered.pop()[1]
        places = [place for place, (owner, _) in enumerate(entered) if owner is caller]
        if not places and self._owner() is not caller:
            present = self._hold()
            places = [place for place, (_, hold) in enumerate(entered) if hold is present][:1]
        return entered.pop(places[-1])[1] if places else None

    def detach(self, *, ttl: float | None = None) -> Answer[str]:
        """Give a held lock away without releasing it, so that another process can take it over.

        Await it. It returns a secret for :meth:`attach`, or for :meth:`fencedlock.Client.attach` in
        blocking code. See :meth:`fencedlock.RLock.detach`. An ``async with`` statement whose body
        has detached the lock does not release it. If the task is cancelled meanwhile, the lock is
        released in the background.

        Raises NotOwnedError at once if this task does not hold the lock, and ConfigurationError,
        and changes nothing, if the ttl is not valid, if the lock is held more than once, or on a
        quorum. Awaiting it raises LockLostError if the lease ended before, and BackendError as
        there.
        """
        return Answer(detach(self._settings.state, *self._detachable(ttl)))

    def attach(self, secret: str) -> Coroutine[Any, Any, None]:
        """Take over the detached hold of this secret. Await it.

        It raises what :meth:`fencedlock.RLock.attach` raises. If the task is cancelled meanwhile,
        the hold stays detached, and can be attached later.
        """
        if not initialized[0]:
            reset_if_forked()
        return self._attach(self._attacher(), secret)

    async def _attach(self, owner: Owner | None, secret: str) -> None:
        if owner is None:
            self._raise_if_whole_task(self._attach)
        self._raise_if_not_attachable()
        await attach(self._settings, owner or self._owner(), secret)

    def _raise_if_whole_task(self, method: Callable[..., object]) -> None:
        """Raise ConfigurationError if the task that would own the lock ends with this method."""
        task = asyncio.current_task()
        code = getattr(task and task.get_coro(), "cr_code", None)
        if self._owner().kind == "task" and code in (method.__code__, asyncio.wait_for.__code__):
            raise ConfigurationError(
                f"lock {self.name!r} would belong to a task that ends as soon as it has it: "
                "acquire and release it in one coroutine, or use fencedlock.asyncio.Lock, which "
                "belongs to its handle"
            )

    def attaching(self, secret: str, *, or_acquire_within: float | None = None) -> Attaching:
        """Return an async context manager that takes over a detached hold.

        ``async with lock.attaching(secret) as token:`` raises what :meth:`attach` raises, and
        otherwise behaves like ``async with lock as token:``. The arguments are those of
        :meth:`fencedlock.RLock.attaching`.
        """
        fallback = None if or_acquire_within is None else self.within(or_acquire_within)
        return Attaching(self, secret, fallback)

    def _attacher(self) -> Owner | None:
        """Return the owner of a hold that is attached now. None if it is the task that awaits."""
        owner = self._owner()
        return owner if owner.kind == "task" else None

    def within(self, timeout: float) -> Within:
        """Return an async context manager that acquires the lock within ``timeout`` seconds.

        ``async with lock.within(5) as token:`` raises AcquireTimeoutError if the lock is not free
        in time, and otherwise behaves like ``async with lock as token:``. A timeout of 0 makes one
        attempt. Raises ValueError or OverflowError if the timeout is not valid.
        """
        seconds_to_wait(True, timeout)
        return Within(self, timeout)

    def cancelling(self) -> Cancelling:
        """Return an async context manager whose body is cancelled when the lease is lost.

        ``async with lock.cancelling() as token:`` acquires the lock. If the lease is lost, the task
        in the body is cancelled, and LockLostError leaves the statement. A cancellation by others
        stays a cancellation.
        """
        return Cancelling(self)

    @property
    def lost(self) -> LostEvent:
        """Tells when the lease is lost: ``lost.is_set()``, ``await lost.wait()``.

        It belongs to this task's hold. In a task that does not hold the lock, it belongs to the
        latest hold of this handle, so that a task that watches over the holder can wait for it.
        Each outermost hold has a new one.
        """
        hold = self._hold_around() or self._settings.latest
        return LostEvent(None if hold is None else hold.lost_event())

    def locked(self) -> Answer[bool]:
        """Return whether anybody holds the lock. Asks the server, unless this process holds it.

        Await it. Raises BackendError if the server refuses or does not answer.
        """
        return Answer(self._locked())

    async def _locked(self) -> bool:
        return self._held_here() is not None or (await self.info()).locked

    def info(self) -> Answer[LockInfo]:
        """Return the holder and the queue of the lock, as the server knows them.

        Await it. Raises BackendError if the server refuses or does not answer.
        """
        return Answer(self._in_thread(self._client.inspect, self.name))

    def renew(self, ttl: float | None = None) -> Answer[None]:
        """Renew the lease now, so that it lasts ``ttl`` seconds from now on.

        Without ``ttl``, the lease keeps its length. Leases are renewed in the background anyway,
        also while the loop is blocked. Await it.

        Raises NotOwnedError at once if this task does not hold the lock, and ConfigurationError if
        the ttl is not valid. Awaiting it raises LockLostError if the lease was lost, and
        BackendError if the server refuses or does not answer.
        """
        hold = self._held()
        lease_seconds = hold.lease_seconds if ttl is None else checked_ttl(ttl)
        return Answer(self._in_thread(renew, self._settings.state, hold, lease_seconds))

    async def _in_thread(self, function: Callable[..., _T], *arguments: Any) -> _T:
        session = session_of(self._settings.state)
        response: _T = await session.in_thread(self._settings.entry.bound, function, *arguments)
        return response

    def _session(self) -> Session | None:
        """Return the session of the running loop.

        None if no loop runs in this thread, or if the client is closed.
        """
        try:
            return session_of(self._settings.state)
        except (RuntimeError, ConfigurationError):
            return None

    def _end_hold(self, hold: Hold, keep: float) -> Release:
        keep_seconds = 0.0 if keep == 0 else self._checked_keep(keep)
        return release(self._settings.state, self._session(), hold, keep_seconds)

    def _caller(self, callback: Callable[..., object], hold: Hold) -> Callable[..., object]:
        """Return a function that runs a callback of this handle, or a coroutine, in the loop."""
        loop: Any = hold.claim.loop and hold.claim.loop()
        call_here = super()._caller(callback, hold)
        if loop is None or not (
            callback in self._callbacks or inspect.iscoroutinefunction(callback)
        ):
            return call_here

        def call(*arguments: object) -> None:
            turn, begun = threading.Lock(), Event()

            def call_in_loop() -> None:
                if turn.acquire(blocking=False):
                    begun.set()
                    _call_in_loop(self, callback, arguments)

            if call_soon(loop, call_in_loop):
                # A loop often ends with the task whose end this tells of.
                while loop.is_running() and not begun.wait(0.05):
                    pass
                may_go_on = hold.owner.alive() and not loop.is_closed()
                if may_go_on or not turn.acquire(blocking=False):
                    return
            call_here(*arguments)

        return call


_callbacks: set[asyncio.Task[None]] = set()
"""The tasks of callbacks, which nobody else refers to."""


def _call_in_loop(
    lock: TaskLock, callback: Callable[..., object], arguments: tuple[object, ...]
) -> None:
    try:
        result = callback(lock, *arguments)
    except Exception:
        logger.exception("a callback of lock %r failed", lock.name)
        return
    if asyncio.iscoroutine(result):
        task = asyncio.get_running_loop().create_task(_finish(lock, result))
        _callbacks.add(task)
        task.add_done_callback(_callbacks.discard)


async def _finish(lock: TaskLock, coroutine: Coroutine[Any, Any, object]) -> None:
    try:
        await coroutine
    except Exception:
        logger.exception("a callback of lock %r failed", lock.name)


class RLock(TaskLock):
    """A reentrant lock that tasks, threads, processes and hosts share by its name.

    It belongs to the task that calls :meth:`acquire`, or awaits it if no task has called. It may be
    made anywhere, also where no loop
    runs, and used in any number of loops, one after another or at the same time. The arguments are
    those of :class:`fencedlock.RLock`, with the same clients. ``on_lost``, ``on_at_risk`` and
    ``on_safe`` may be coroutine functions. They run in the loop of the task that holds the lock.

    Leases are renewed by a background thread, also while the loop is blocked. A task whose loop is
    blocked while it waits is passed over after its span of at most 10 seconds.

    Raises ConfigurationError, before any I/O, if the name, the ttl or the client is not valid.
    """

    _fair: ClassVar[bool] = False

    _owner = staticmethod(current_owner)

    def acquire(self, blocking: bool = True, timeout: float = -1) -> Coroutine[Any, Any, bool]:
        """Acquire the lock, or go one level deeper if the task that calls already holds it.

        Await it. It returns True if the lock is held now, and False if it was not free in time.
        ``timeout`` is in seconds, and -1 means to wait for ever. A timeout of 0 makes one attempt,
        like ``blocking=False``. If the task is cancelled, also by ``asyncio.timeout``, nothing
        stays on the server.

        Raises BackendUnavailableError if the server does not answer within the timeout (without a
        timeout, within the ``outage_timeout`` of the client), and BackendError if the server
        refuses. Raises AcquireCancelledError if the client is closed meanwhile, and
        ConfigurationError if it was closed before. Raises LockLostError if this task still holds a
        lease that was lost. Raises WouldDeadlockError if the thread that runs the loop holds the
        lock. For invalid arguments it raises what ``threading`` raises: ValueError, OverflowError
        or TypeError.
        """
        timeout_seconds = (
            FOR_EVER if blocking and timeout == -1 else seconds_to_wait(blocking, timeout)
        )
        if not initialized[0]:
            reset_if_forked()
        owner = self._owner()
        if owner.kind == "task":
            return self._acquire(owner, timeout_seconds)
        return self._acquire_in_task(timeout_seconds)

    async def _acquire(self, owner: Owner, timeout_seconds: float) -> bool:
        hold = self._settings.entry.holds.get(owner.id)
        if hold is not None and hold.state is not LeaseState.RELEASED:
            acquire_nested(self._settings.state, hold)
            return True
        return await acquire(self._settings, owner, timeout_seconds)

    async def _acquire_in_task(self, timeout_seconds: float) -> bool:
        """Acquire for the task that awaits, because no task has called."""
        self._raise_if_whole_task(self._acquire_in_task)
        return await self._acquire(self._owner(), timeout_seconds)

    def release(self, *, keep: float = 0.0) -> Release:
        """Release one level. The last release frees the lock and hands it to the next waiter.

        The release is sent when it is called. Awaiting it waits for the answer, and raises
        LockLostError if the lease ended before. With ``keep``, nobody gets the lock in the next
        ``keep`` seconds, as with :meth:`fencedlock.RLock.release`.

        Raises NotOwnedError at once if the task that calls does not hold the lock, and
        ConfigurationError, and changes nothing, if ``keep`` is no number of seconds or if this is
        not the last release.
        """
        if not initialized[0]:
            reset_if_forked()
        hold = self._owned("cannot release un-acquired lock")
        if hold.depth == 1:
            return self._end_hold(hold, keep)
        if keep:
            raise self._keep_refused(hold.depth)
        return release_nested(self._settings.state, hold)


class FairLock(RLock):
    """A reentrant lock for tasks that serves waiters in the order in which they came.

    A waiter that can't be reached is passed over. It is one lock with the
    :class:`fencedlock.FairLock` of the same name.
    """

    _fair = True


class Lock(SelfOwned, TaskLock):
    """A lock that belongs to its handle, and behaves like ``asyncio.Lock``.

    Any task that has the handle may release the lock. It is not reentrant: an acquire through a
    handle that holds the lock waits until somebody releases it. Two handles of one name exclude
    each other, also in one task. Waiters that can be reached get the lock in the order in which
    they came. The lock is held until it is released, or until its handle is collected, its client
    is closed, or its process ends. The arguments are those of :class:`fencedlock.asyncio.RLock`.

    Raises ConfigurationError, before any I/O, if the name, the ttl or the client is not valid.
    """

    _fair = True

    def acquire(self, blocking: bool = True, timeout: float = -1) -> Coroutine[Any, Any, bool]:
        """Acquire the lock. Await it.

        It returns True if the lock is held now, and False if it was not free in time. ``timeout``
        is in seconds, and -1 means to wait for ever. A timeout of 0 makes one attempt, like
        ``blocking=False``. If the task is cancelled, also by ``asyncio.timeout``, nothing stays on
        the server. Raises what
        :meth:`fencedlock.asyncio.RLock.acquire` raises.
        """
        timeout_seconds = seconds_to_wait(blocking, timeout)
        if not initialized[0]:
            reset_if_forked()
        return self._acquire(timeout_seconds)

    async def _acquire(self, timeout_seconds: float) -> bool:
        return await acquire(self._settings, self._handle_owner.here(), timeout_seconds)

    def release(self, *, keep: float = 0.0) -> Release:
        """Free the lock and hand it to the next waiter. Any task may call this.

        The release is sent when it is called. Awaiting it waits for the answer, and raises
        LockLostError if the lease ended before. With ``keep``, nobody gets the lock in the next
        ``keep`` seconds, as with :meth:`fencedlock.Lock.release`.

        Raises NotOwnedError at once if this handle does not hold the lock, and ConfigurationError,
        and changes nothing, if ``keep`` is no number of seconds.
        """
        return self._end_hold(self._to_release(), keep)

    def _forget_entered(self) -> Hold | None:
        entered = super()._forget_entered()
        self._take_over(entered)
        return entered

    def _attacher(self) -> Owner:
        return self._handle_owner.here()


class _Statement:
    """An ``async with`` that gets a lock in its own way, and releases it as any other."""

    def __init__(self, lock: TaskLock) -> None:
        self._lock = lock

    async def _begin(self) -> None:
        """Get the lock."""
        raise NotImplementedError

    async def __aenter__(self) -> FencingToken:
        await self._begin()
        return self._lock._entered()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._lock.__aexit__(kind, error, trace)


class Within(_Statement):
    """An ``async with`` that acquires a lock in limited time: see :meth:`TaskLock.within`."""

    def __init__(self, lock: TaskLock, timeout: float) -> None:
        super().__init__(lock)
        self._timeout = timeout

    async def _begin(self) -> None:
        if not await self._lock.acquire(timeout=self._timeout):
            raise await self._lock._in_thread(self._lock._not_in_time, self._timeout)


class Attaching(_Statement):
    """An ``async with`` that attaches a detached hold: see :meth:`TaskLock.attaching`."""

    def __init__(self, lock: TaskLock, secret: str, fallback: Within | None) -> None:
        super().__init__(lock)
        self._secret = secret
        self._fallback = fallback

    async def _begin(self) -> None:
        try:
            await self._lock.attach(self._secret)
        except NotOwnedError:
            if self._fallback is None:
                raise
            await self._fallback._begin()


class _Call:
    """Calls a function in a loop once an event is set, in place of a thread that sleeps for it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Any) -> None:
        self._loop = loop
        self._function = function

    def release(self) -> None:
        call_soon(self._loop, self._function)


class LostEvent:
    """Tells when a lease is lost."""

    def __init__(self, event: Event | None) -> None:
        self._event = event

    def is_set(self) -> bool:
        """Return True once the lease is lost."""
        return self._event is not None and self._event.is_set()

    async def wait(self) -> bool:
        """Wait until the lease is lost, for ever if there never was a hold. Returns True."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        if self._event is None:
            await waiter
        else:
            call = _Call(loop, partial(finish, waiter))
            self._event.call(call)
            try:
                await waiter
            finally:
                self._event.call_no_more(call)
        return True


class Cancelling:
    """An ``async with`` whose body is cancelled when the lease is lost."""

    def __init__(self, lock: TaskLock) -> None:
        self._lock = lock
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False
        self._cancellations = 0

    async def __aenter__(self) -> FencingToken:
        if self._task is not None:
            raise RuntimeError("this cancelling() was entered already: call it for each statement")
        token = await self._lock.__aenter__()
        task = asyncio.current_task()
        assert task is not None
        self._task, self._cancellations = task, task.cancelling()
        self._hold = self._lock._owned()
        self._event = self._hold.lost_event()
        self._call = _Call(asyncio.get_running_loop(), self._cancel)
        self._event.call(self._call)
        return token

    def _cancel(self) -> None:
        if self._task is not None:
            self._is_cancelled = True
            self._task.cancel(msg="the lock was lost")

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        task, self._task = self._task, None
        assert task is not None
        self._event.call_no_more(self._call)
        if not self._is_cancelled:
            await self._lock.__aexit__(kind, error, trace)
            return
        is_ours = (
            task.uncancel() <= self._cancellations
            and kind is not None
            and issubclass(kind, asyncio.CancelledError)
        )
        try:
            await self._lock.__aexit__(None, None, None)
        except LockLostError as lost:
            if error is None:
                raise
            if is_ours:
                raise lost from error
            error.add_note(f"besides: {lost}")
            return
        if is_ours:
            raise lost_error(self._hold) from error


class MultiLock(_MultiLockBase[TaskLock]):
    """Several locks of ``fencedlock.asyncio`` that a task holds together, or not at all.

    ``async with MultiLock([a, b]) as (token_a, token_b):`` acquires both. It does what
    :class:`fencedlock.MultiLock` does, and a cancelled task holds none.
    """

    _kind = TaskLock
    _plain = (RLock, FairLock, Lock)

    def acquire(self, blocking: bool = True, timeout: float = -1) -> Coroutine[Any, Any, bool]:
        """Acquire all locks for the task that calls. Await it.

        It returns True if all are held now, and False if none is. ``timeout`` is the time in
        seconds for all of them together. If it raises, or if the task is cancelled, none is held.
        """
        deadline = now_seconds() + seconds_to_wait(blocking, timeout)
        return self._acquire(current_owner(), deadline)

    async def _acquire(self, caller: Caller, deadline: float) -> bool:
        for lock in self.locks if caller.kind != "task" else ():
            lock._raise_if_whole_task(self._acquire)
        if caller.kind != "task" or caller is current_owner():
            return await self._acquire_here(deadline)
        with acting_for(caller):  # asyncio.wait_for() of Python 3.11 awaits in a task of its own
            return await self._acquire_here(deadline)

    async def _acquire_here(self, deadline: float) -> bool:
        while True:
            before = self._held_before()
            try:
                acquired = await self._acquire_by(deadline)
                if acquired:
                    return True
                self._return_to(before)
            except BaseException:
                self._return_to(before)
                raise
            if acquired is False:
                return False

    async def _acquire_by(self, deadline: float) -> bool | None:
        """Try once. Return None if a lease has ended while other locks were waited for."""
        try:
            count, size = 0, FIRST_AT_ONCE
            while count < len(self._in_order):
                was_silent = False
                if wanted := self._wanted_from(count, size):
                    taken, was_silent = await try_together(wanted, deadline)
                    count, size = count + taken, next_size(taken)
                    if taken == len(wanted):
                        continue
                lock = self._in_order[count]
                left = timeout_until(deadline, was_silent=was_silent)
                if not await lock.acquire(timeout=left):
                    self._busy = lock
                    return False
                count += 1
            for lock in self._in_order:
                lock.ensure_held()
        except LockLostError:
            return None if now_seconds() < deadline else False
        return True

    def _return_to(self, before: list[tuple[Hold | None, int]]) -> None:
        """Release what this call has acquired. Nothing waits for the releases."""
        for lock in self._acquired_since(before):
            lock.release()

    async def release(self) -> None:
        """Release all locks. Raises the first error after all were released."""
        together = self._releasable(self._in_order)
        await self._end(together, [lock.release for lock in self._others_than(together)])

    def _others_than(self, together: dict[ClientState, dict[TaskLock, Hold]]) -> list[TaskLock]:
        locks = set[TaskLock]().union(*together.values())
        return [lock for lock in self._in_order if lock not in locks]

    @staticmethod
    async def _end(
        together: dict[ClientState, dict[TaskLock, Hold]], ends: list[Callable[[], Release]]
    ) -> None:
        """Begin to end all holds, the last one first, and then wait for that."""
        shared = [release_together(state, list(each.values())) for state, each in together.items()]
        releases, errors = list[Release](), list[FencedLockError]()
        for end in reversed(ends):
            try:
                releases.append(end())
            except FencedLockError as error:
                errors.append(error)
        for begun in releases:
            try:
                await begun
            except FencedLockError as error:
                errors.append(error)
        for sent in shared:
            errors += await asyncio.shield(sent)
        raise_first(errors)

    async def __aenter__(self) -> tuple[FencingToken, ...]:
        if not await self.acquire(timeout=-1 if self._timeout == FOR_EVER else self._timeout):
            raise await self._busy._in_thread(self._not_in_time)
        for lock in self._in_order:
            lock._entered()
        return self.tokens

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        caller = current_owner()
        unchanged = [
            lock for lock in self._in_order if lock._entered_holds[-1:] == [(caller, lock._hold())]
        ]
        together = self._releasable(unchanged)
        for holds in together.values():
            for lock in holds:
                lock._forget_entered()
        try:
            await self._end(together, [lock._leave for lock in self._others_than(together)])
        except FencedLockError as ours:
            if error is None:
                raise
            error.add_note(f"besides: {ours}")
