"""What the tasks of one event loop share of one client."""

from __future__ import annotations

import asyncio
import itertools
import math
import weakref
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from fencedlock._core.backend import LoopCalls
from fencedlock._core.claims import BoundLock, Claim
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event
from fencedlock._platform.process import initialized, reset_if_forked
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.cohort import ENTRY_SECONDS, FIRST_LOOK_SECONDS, LOOK_SECONDS, Cohorts
from fencedlock._runtime.owners import this_thread
from fencedlock._runtime.schedules import Schedules
from fencedlock._runtime.windows import Windows
from fencedlock._runtime.withdrawing import give_up

MAX_THREADS = 8
"""The number of threads of one event loop that make the calls that block."""

DRAIN_SECONDS = 0.25
"""How long the end of an event loop waits for the answers to releases and withdrawals."""

_numbers = itertools.count(1)


class Session:
    """The calls, the beats of waiting claims and the threads of one event loop.

    The loop sends the beats of its waiting claims itself. So while it is blocked, they lose their
    turn to waiters that can use it. The holds of its tasks are renewed by the heartbeat's thread,
    whatever the loop does.
    """

    def __init__(self, state: ClientState, loop: asyncio.AbstractEventLoop) -> None:
        self.state: ClientState = state
        self.loop: asyncio.AbstractEventLoop = loop
        self.loop_reference: weakref.ref[Any] = weakref.ref(loop)
        self.client_id: str = f"{state.client_id}-{next(_numbers)}"
        """The ids of the claims of the loop's tasks begin with it."""
        self.closed: bool = False
        self.lines: Cohorts = Cohorts(has_batches=state.backend.has_batches)
        self.windows: Windows = Windows()
        self._look_timer: asyncio.TimerHandle | None = None
        self._thread = this_thread.owner
        self._was_tried = False
        """True once it was tried to open the connection on which notifications arrive."""
        self._gate = asyncio.Lock()
        self._coming = 0
        """How many tasks are in :meth:`listen`."""
        self._opening: asyncio.Task[None] | None = None
        self._threads = ThreadPoolExecutor(MAX_THREADS, thread_name_prefix="fencedlock-asyncio")
        self.calls: LoopCalls = state.backend.calls_of_loop(loop, self.client_id, self._threads)
        self._schedules = Schedules()
        self._beat_timer: asyncio.TimerHandle | None = None
        self._beat_at = float("inf")
        self._tasks: set[asyncio.Task[Any]] = set()
        self._end = self._until_shutdown() if loop not in _shut_down else None
        # The loop knows of the generator from its first step on, and ends it when it shuts down.
        if self._end is not None:
            _step(self._end.__anext__())

    async def _until_shutdown(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if not self.closed:
                await self.calls.drain(DRAIN_SECONDS)
                _shut_down.add(self.loop)
                self.close()

    def close(self) -> None:
        """Close the connections. Called in the thread of the loop, or when the loop is closed."""
        if self.closed:
            return
        self.closed = True
        if self._beat_timer is not None:
            self._beat_timer.cancel()
        self.calls.close()
        self._threads.shutdown(wait=False)
        if self.loop.is_closed():  # the tasks that waited in it never go on
            for claim in self._claims():
                give_up(self.state, claim, reachable=False)
        if self.state.sessions.get(self.loop) is self:
            self.state.sessions.pop(self.loop, None)
        if self._end is not None:
            _step(self._end.aclose())  # otherwise its destructor would ask the loop to do that

    def close_from_outside(self, timeout_seconds: float) -> None:
        """Close the connections from any thread, and wait for that until the timeout."""
        if self.loop.is_running() and not self.is_here():
            done = Event()
            if self.close_soon(done.set):
                done.wait(timeout_seconds)
                return
        self.close()

    def close_soon(self, then: Callable[[], object] | None = None) -> bool:
        """Have the loop close the connections. Return False if it is closed. Waits for nothing."""

        def close() -> None:
            self.close()
            if then is not None:
                then()

        return call_soon(self.loop, close)

    def is_here(self) -> bool:
        """Return True if the loop runs in the calling thread."""
        return asyncio._get_running_loop() is self.loop

    def close_if_ended(self) -> None:
        """Close the connections, from any thread, if the loop was closed without a shutdown."""
        if self.loop.is_closed():
            self.close()

    def seems_dropped(self) -> bool:
        """Return True if no task waits in the loop, and its thread has ended or runs another."""
        has_left = self._thread is this_thread.owner or not self._thread.alive()
        return has_left and not (self.loop.is_running() or self._coming or self._claims())

    # --- work in the background

    def start(self, coroutine: Any) -> asyncio.Task[Any]:
        """Run a coroutine as a task that is kept until it ends."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def in_thread(
        self, bound: BoundLock, function: Callable[..., Any], *arguments: Any
    ) -> Any:
        """Make a blocking call about this lock in another thread, and return its result."""
        return await asyncio.wrap_future(self.submit(bound, function, *arguments))

    def submit(
        self, bound: BoundLock, function: Callable[..., Any], *arguments: Any
    ) -> Future[Any]:
        """Begin such a call. It goes on if the loop ends."""
        try:
            return self.calls.threads_of(bound).submit(function, *arguments)
        except RuntimeError:  # pools refuse calls once the main thread has ended
            done: Future[Any] = Future()
            done.set_result(function(*arguments))
            return done

    def finish(self, future: asyncio.Future[None]) -> None:
        """Wake whoever awaits this future. Called in any thread."""
        if self.is_here():
            finish(future)
        else:
            call_soon(self.loop, finish, future)

    def watch_lines(self) -> None:
        """Have the first task of each line look at its leader soon. One timer serves all."""
        if self._look_timer is None and self.lines.waiting:
            seconds = FIRST_LOOK_SECONDS + len(self.lines.waiting) / 1000
            self._look_timer = self.loop.call_later(seconds, self._look)
            self.state.maintain_by(now_seconds() + LOOK_SECONDS)

    def take_back(self, now: float) -> bool:
        """Release what was passed to a task that does not run. Return True to be called again."""
        leaders = list(self.lines.leaders.values())
        handed = [each for each in leaders if each.predecessor and not each.has_entered]
        for claim in handed:
            # A task that enters from now on reads a later time, so it refuses the hold.
            if now > claim.batch_until + ENTRY_SECONDS:
                give_up(self.state, claim, reachable=False)
        return bool(handed or self.lines.waiting)

    def _look(self) -> None:
        self._look_timer = None
        for name in list(self.lines.waiting):
            for first in self.lines.of(name)[:1]:
                first.wake()
        self.watch_lines()

    # --- beats of waiting claims

    def keep(self, claim: Claim) -> None:
        """Send a beat for a waiting claim now, and then regularly until it is discarded."""
        with self.state.mutex:  # whoever closes the client discards claims, too
            self._schedules.plan(claim, claim.keepalive_interval_seconds, 0.0)
        self._beat_by(0.0)

    def discard(self, claim: Claim) -> None:
        """Send no more beats for the claim."""
        if self._schedules.newcomers.pop(claim, None) is None and claim.schedule is not None:
            with self.state.mutex:
                self._schedules.drop(claim)

    def _beat_by(self, at: float) -> None:
        if at < self._beat_at:
            if self._beat_timer is not None:
                self._beat_timer.cancel()
            self._beat_at = at
            self._beat_timer = self.loop.call_later(max(0.0, at - now_seconds()), self._beat_due)

    def _beat_due(self) -> None:
        self._beat_timer, self._beat_at = None, float("inf")
        with self.state.mutex:
            due: list[Claim] = self._schedules.take_due(now_seconds())
            next_due = self._schedules.next_due()
        if due:
            self.start(self._beat(due))
        if next_due < float("inf"):
            self._beat_by(next_due)

    async def _beat(self, claims: list[Claim]) -> None:
        lease_seconds = min(claim.lease_seconds for claim in claims)
        responses = await self.calls.beat(claims, self.state.request_seconds(lease_seconds))
        for claim, response in zip(claims, responses, strict=True):
            if not self.state.beat_answered(claim, response):
                self.discard(claim)

    # --- messages

    @property
    def listening(self) -> bool:
        """True once notifications can arrive, and no task that waited for that is about to ask."""
        return self._was_tried and not self._coming

    async def listen(self, timeout_seconds: float) -> None:
        """Open the connection on which notifications arrive, and wait for it until the timeout.

        The tasks that wait for it go on in the order in which they came.
        """
        self._coming += 1
        try:
            async with asyncio.timeout(timeout_seconds), self._gate:
                if self._opening is None:
                    self._opening = self.start(self.calls.listen(self.state, timeout_seconds))
                if not self._was_tried:
                    await asyncio.wait((self._opening,))
        except TimeoutError:
            pass  # without notifications, waiters ask more often
        finally:
            self._coming -= 1
        self._was_tried = True
        if self._opening is not None and self._opening.done() and not self._opening.cancelled():
            self._opening.exception()  # the same

    def reconnected(self) -> None:
        """Send a beat for every waiting claim of the loop now. Called in any thread."""
        call_soon(self.loop, self._beat_all)

    def _beat_all(self) -> None:
        for claim in self._claims():
            if claim.issued is not None:
                self.keep(claim)

    def _claims(self) -> list[Claim]:
        """Return the claims of the tasks of this loop."""
        claims = list(self.state.claims.values())
        return [claim for claim in claims if claim.id.startswith(f"{self.client_id}/")]


_shut_down: weakref.WeakSet[Any] = weakref.WeakSet()
"""The loops whose shutdown has closed a session. They take no more generators."""


def _step(generator: Any) -> None:
    """Run a step of an asynchronous generator, which does not wait for anything."""
    try:
        generator.send(None)
    except (StopIteration, StopAsyncIteration, RuntimeError):
        pass  # it is done, or it is this generator that runs


def session_of(state: ClientState) -> Session:
    """Return the session of the running loop.

    Raises RuntimeError if no loop runs, and ConfigurationError if the client is closed.
    """
    loop = asyncio.get_running_loop()
    if not initialized[0]:
        reset_if_forked()
    session = state.sessions.get(loop)
    if session is not None:
        assert isinstance(session, Session)
        return session
    state.raise_if_closed()
    state.close_ended_sessions()
    # A session keeps its loop alive, so nothing tells that the program has dropped the loop. If it
    # runs again, it gets a new session. The latest one stays, for two loops that take turns.
    for other in [each for each in list(state.sessions.values()) if each.seems_dropped()][:-1]:
        if state.sessions.pop(other.loop, None) is other:
            other.close()
    session = state.sessions[loop] = Session(state, loop)
    return session


class TaskWakeup:
    """Wakes one sleeping task, from any thread.

    A wake-up before the sleep is not lost, and several count as one.
    """

    __slots__ = ("_session", "_sleep", "_timer", "_woken")

    def __init__(self, session: Session) -> None:
        self._session = session
        self._sleep: asyncio.Future[None] | None = None
        self._woken = False
        self._timer: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        """Wake the task. If it does not sleep now, its next sleep ends at once."""
        if self._session.is_here():
            self._wake()
        else:  # a loop that was closed has no task to wake
            call_soon(self._session.loop, self._wake)

    def _wake(self) -> None:
        self._woken = True
        if self._sleep is not None:
            finish(self._sleep)

    async def wait(self, timeout_seconds: float) -> None:
        """Sleep until a wake-up or until the timeout."""
        if self._woken or timeout_seconds <= 0:
            self._woken = False
            return
        sleep = self._session.loop.create_future()
        self.end(sleep, timeout_seconds)
        try:
            await sleep
        finally:
            self.forget()

    def end(self, sleep: asyncio.Future[Any], timeout_seconds: float) -> None:
        """End a future, which a task awaits, by a wake-up or at the timeout."""
        if self._timer is not None:
            self._timer.cancel()
        if timeout_seconds != math.inf:
            self._timer = self._session.loop.call_later(timeout_seconds, finish, sleep)
        self._sleep = sleep

    def forget(self) -> None:
        """Forget the future, which is done, and the wake-up."""
        if self._timer is not None:
            self._timer.cancel()
        self._sleep, self._woken, self._timer = None, False, None


def call_soon(loop: Any, function: Callable[..., object], *arguments: object) -> bool:
    """Have the loop call a function, from any thread. Return False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError:
        return False
    return True


def finish(future: asyncio.Future[None]) -> None:
    """Wake whoever awaits this future, in the thread of its loop."""
    if not future.done() and not future.get_loop().is_closed():
        future.set_result(None)
