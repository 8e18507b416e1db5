"""The connections, timers and threads that the tasks of one event loop share for one client."""

import asyncio
import itertools
import math
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, cast

from fencedlock._core.backend import LoopCalls
from fencedlock._core.claims import BoundLock, Claim
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event
from fencedlock._platform.loop_wakeups import finish, finish_soon
from fencedlock._platform.process import not_forked, reset_if_forked
from fencedlock._platform.threads import service_executor
from fencedlock._runtime.callers.finalizers import follow_collections
from fencedlock._runtime.callers.owners import running_loop, this_thread
from fencedlock._runtime.claims.withdrawing import give_up
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._runtime.state.due_times import DueTimes

MAX_THREADS = 8
"""The number of threads that make blocking calls for one event loop."""

DRAIN_SECONDS = 0.25
"""How long the shutdown of an event loop waits for pending releases and withdrawals."""


_numbers = itertools.count(1)

_shut_down: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()
"""The loops whose shutdown has closed a session. They accept no more asynchronous generators.

Each loop is added during its own shutdown, and nothing iterates over the set, so it has no mutex.
"""

follow_collections()  # Only the holds of tasks need this hook.


class Session:
    """One client's presence in one event loop. It implements ``LoopSession``.

    The loop itself sends the keepalives of its waiting claims. If the loop is blocked, those claims
    therefore lose their turn to waiters that can use it. Holds are different: the heartbeat thread
    renews them, whatever the loop is doing.

    Only the thread of the loop changes the fields, or any thread once the loop has stopped. The
    schedule of keepalives is changed under the mutex of the client. Methods that other threads may
    call say so.
    """

    def __init__(self, state: ClientState, loop: asyncio.AbstractEventLoop) -> None:
        self.state: ClientState = state
        self.loop: asyncio.AbstractEventLoop = loop
        self.loop_reference: weakref.ref[asyncio.AbstractEventLoop] = weakref.ref(loop)
        self.client_id: str = f"{state.client_id}-{next(_numbers)}"
        """The prefix of the ids of all claims that are made in this loop."""
        self.closed: bool = False
        self._thread = this_thread.owner
        self._has_subscribed = False
        """True once the first attempt to subscribe to notifications has ended, in whatever way."""
        self._subscription: asyncio.Task[None] | None = None
        self._subscription_gate = asyncio.Lock()
        self._subscribers = 0
        """The number of tasks that are inside :meth:`listen`."""
        self._threads = service_executor(MAX_THREADS, "fencedlock-asyncio")
        self.calls: LoopCalls = state.backend.calls_of_loop(loop, self.client_id, self._threads)
        self._keepalives: DueTimes[Claim] = DueTimes()
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._keepalive_at = math.inf
        self._tasks: set[asyncio.Task[Any]] = set()
        # asyncio has no shutdown hook, but a loop that shuts down closes every asynchronous
        # generator that was started in it.
        self._shutdown_hook = None if loop in _shut_down else self._close_at_shutdown()
        if self._shutdown_hook is not None:
            _step(self._shutdown_hook.__anext__())

    # --- closing

    async def _close_at_shutdown(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if not self.closed:
                await self.calls.drain(DRAIN_SECONDS)
                _shut_down.add(self.loop)
                self.close()

    def close(self) -> None:
        """Close the connections. Call it in the loop's thread, or once the loop has stopped."""
        if self.closed:
            return
        self.closed = True
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        self.calls.close()
        self._threads.shutdown(wait=False)
        if self.loop.is_closed():  # its waiting tasks will never run again
            for claim in self._claims():
                give_up(self.state, claim, reachable=False)
        self.state.remove_session(self.loop, self)
        if self._shutdown_hook is not None:
            _step(self._shutdown_hook.aclose())  # otherwise its destructor would use the loop

    def close_from_outside(self, timeout_seconds: float) -> None:
        """Close the session from any thread, and wait for that until the timeout."""
        if self.loop.is_running() and not self.is_here():
            done = Event()
            if self.close_soon(done.set):
                done.wait(timeout_seconds)
                return
        self.close()

    def close_soon(self, then: Callable[[], object] | None = None) -> bool:
        """Ask the loop, from any thread, to close the session. False if the loop is closed."""

        def close() -> None:
            self.close()
            if then is not None:
                then()

        return call_soon(self.loop, close)

    def close_if_ended(self) -> None:
        """Close the session, from any thread, if its loop was closed without being shut down."""
        if self.loop.is_closed():
            self.close()

    def is_here(self) -> bool:
        """Return True if the loop is running in the calling thread."""
        return running_loop() is self.loop

    def seems_dropped(self) -> bool:
        """Return True if the loop is idle, and its thread has ended or is running another loop."""
        has_left = self._thread is this_thread.owner or not self._thread.alive()
        return has_left and not (self.loop.is_running() or self._subscribers or self._claims())

    # --- background work

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task, and keep a reference to the task until it ends."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def in_thread[T, *Arguments](
        self, bound: BoundLock, function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> T:
        """Make a blocking call to the server of this lock in another thread."""
        return await asyncio.wrap_future(self.submit(bound, function, *arguments))

    def submit[T, *Arguments](
        self, bound: BoundLock, function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> Future[T]:
        """Begin such a call. It continues even if the loop ends."""
        try:
            return self.calls.threads_of(bound).submit(function, *arguments)
        except RuntimeError:  # executors refuse new work once the main thread has ended
            done: Future[T] = Future()
            done.set_result(function(*arguments))
            return done

    def finish(self, future: asyncio.Future[None]) -> None:
        """Wake whoever awaits this future. Any thread may call it."""
        if self.is_here():
            finish(future)
        else:
            finish_soon(future)

    # --- keepalives

    def keep_alive(self, claim: Claim) -> None:
        """Send a keepalive for a waiting claim now, and regularly for as long as it waits."""
        with self.state.mutex:
            self._keepalives.plan(claim, claim.keepalive_interval_seconds, 0.0)
        self._set_keepalive_timer(0.0)

    def _set_keepalive_timer(self, at: float) -> None:
        if at >= self._keepalive_at:
            return
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        self._keepalive_at = at
        seconds = max(0.0, at - now_seconds())
        self._keepalive_timer = self.loop.call_later(seconds, self._on_keepalive_timer)

    def _on_keepalive_timer(self) -> None:
        self._keepalive_timer = None
        self._keepalive_at = math.inf
        with self.state.mutex:
            active = []
            for claim in self._keepalives.take_due(now_seconds()):
                if claim.is_active():
                    active.append(claim)
                else:
                    self._keepalives.drop(claim)
            next_due = self._keepalives.next_due()
        if active:
            self.start(self._send_keepalives(active))
        self._set_keepalive_timer(next_due)

    async def _send_keepalives(self, claims: list[Claim]) -> None:
        lease_seconds = min(claim.lease_seconds for claim in claims)
        responses = await self.calls.keep_alive(claims, self.state.request_seconds(lease_seconds))
        for claim, response in zip(claims, responses, strict=True):
            self.state.keepalive_answered(claim, response)

    # --- notifications

    @property
    def listening(self) -> bool:
        """True once the subscription is set up, and all tasks that waited for it have gone on."""
        return self._has_subscribed and not self._subscribers

    async def listen(self, timeout_seconds: float, give_up_at: float) -> None:
        """Subscribe to notifications, and wait for that until the timeout or ``give_up_at``.

        Tasks leave this method in the order in which they entered it. A failure is not an error,
        because waiters without notifications simply poll more often.
        """
        seconds = min(timeout_seconds, give_up_at - now_seconds())
        self._subscribers += 1
        try:
            async with asyncio.timeout(seconds), self._subscription_gate:
                if self._subscription is None:
                    self._subscription = self.start(self.calls.listen(self.state, timeout_seconds))
                    self._subscription.add_done_callback(retrieve_exception)
                if not self._has_subscribed:
                    await asyncio.wait((self._subscription,))
        except TimeoutError:
            if seconds < timeout_seconds:
                return  # tasks with more time still wait for the subscription
        finally:
            self._subscribers -= 1
        self._has_subscribed = True

    def reconnected(self) -> None:
        """Send a keepalive for every waiting claim of the loop now. Any thread may call it."""
        call_soon(self.loop, self._keep_all_alive)

    def _keep_all_alive(self) -> None:
        for claim in self._claims():
            if claim.has_queued:
                self.keep_alive(claim)

    def _claims(self) -> list[Claim]:
        """Return the registered claims of this loop's tasks."""
        prefix = f"{self.client_id}/"
        return [claim for claim in self.state.registered_claims() if claim.id.startswith(prefix)]


def _step(awaitable: Awaitable[None]) -> None:
    """Run one step of an asynchronous generator, where that step awaits nothing."""
    try:
        cast("Coroutine[None, None, None]", awaitable).send(None)
    except StopIteration, StopAsyncIteration, RuntimeError:
        pass  # the generator has finished, or it is the caller


def session_of(state: ClientState) -> Session:
    """Return the session of the running event loop, creating it if needed.

    Raises:
        RuntimeError: No event loop is running.
        ConfigurationError: The client is closed and holds nothing.
    """
    loop = asyncio.get_running_loop()
    if not not_forked[0]:
        reset_if_forked()
    known = state.sessions.get(loop)
    if known is not None:
        assert isinstance(known, Session)
        return known
    state.raise_if_ending()
    state.close_ended_sessions()
    _close_dropped_sessions(state)
    session = Session(state, loop)
    state.add_session(loop, session)
    return session


def _close_dropped_sessions(state: ClientState) -> None:
    """Close the sessions of loops that the program seems to have abandoned without closing them.

    A session keeps its loop alive, so garbage collection does not reveal that. If such a loop does
    run again, it gets a new session. The newest one is spared, in case two loops take turns.
    """
    sessions = cast("list[Session]", state.all_sessions())
    dropped = [session for session in sessions if session.seems_dropped()]
    for session in dropped[:-1]:
        if state.remove_session(session.loop, session):
            session.close()


class TaskWakeup:
    """Wakes one sleeping task, from any thread.

    A wake-up that comes before the sleep is not lost, and several wake-ups count as one. Only the
    thread of the loop changes the fields.
    """

    __slots__ = ("_session", "_sleep", "_woken")

    def __init__(self, session: Session) -> None:
        self._session = session
        self._sleep: asyncio.Future[None] | None = None
        self._woken = False

    def wake(self) -> None:
        """Wake the task. If it is not sleeping now, its next sleep ends at once."""
        if self._session.is_here():
            self._wake()
        else:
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
        loop = self._session.loop
        sleep = loop.create_future()
        timer = None
        if timeout_seconds != math.inf:
            timer = loop.call_later(timeout_seconds, finish, sleep)
        self._sleep = sleep
        try:
            await sleep
        finally:
            if timer is not None:
                timer.cancel()
            self._sleep = None
            self._woken = False


def call_soon[*Arguments](
    loop: asyncio.AbstractEventLoop,
    function: Callable[[*Arguments], object],
    *arguments: *Arguments,
) -> bool:
    """Have the loop call a function, from any thread. Return False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError:
        return False
    return True


def retrieve_exception(done: asyncio.Future[None]) -> None:
    """Keep asyncio from logging the exception of a task that nobody awaits."""
    if not done.cancelled():
        done.exception()
