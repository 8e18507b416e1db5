"""Adapts a backend with blocking calls to asyncio, by running the calls in threads.

A loop can have far more tasks than there are threads, so requests queue up inside the client. That
queue must not reorder fair claims, delay releases, or keep a task beyond its timeout while a server
is down. Each server therefore has its own threads (a *lane*), and the tasks that wait for the same
lock send their requests in turn.
"""

from __future__ import annotations

import asyncio
import math
import os
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Executor, Future
from typing import Any, TypeVar

from fencedlock._core.backend import Backend, Listener
from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.failures import (
    deadline_of,
    is_final,
    record_attempt,
    record_deadline,
    timed_out,
)
from fencedlock._core.responses import Busy, ClaimResponse, ReleaseResponse, Waiting
from fencedlock._core.retries import Patience, seconds_until
from fencedlock._core.stalls import STALL_SECONDS
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.threads import service_executor
from fencedlock.errors import BackendUnavailableError

_T = TypeVar("_T")

THREADS_PER_POOL = 8
"""The most lock requests, and the most releases, that an event loop has in progress on one server.

Each acquisition needs a release, so the smaller pool would limit both. This is also the most tasks
that can share a commit on PostgreSQL. The threads start only when they are needed.
"""


class _Lane:
    """The threads for one server, so that an unresponsive server does not delay the others.

    The threads set ``responded_at``, ``_failed_at`` and ``_failure``. There is no mutex, because
    each change is one assignment.
    """

    def __init__(self) -> None:
        self.request_threads = service_executor(THREADS_PER_POOL, "fencedlock-asyncio")
        self.release_threads = service_executor(THREADS_PER_POOL, "fencedlock-asyncio")
        """The threads for releases and withdrawals, which must not queue behind lock requests."""
        self.responded_at = 0.0
        """The local time of the last response to a lock request or a release."""
        self._failed_at = 0.0
        """The local time at which such a request last ended without a response."""
        self._failure = ""
        """The error of that request."""

    def record_response(self) -> None:
        """Record that a lock request or a release has received its response."""
        self.responded_at = now_seconds()

    def record_failure(self, error: BackendUnavailableError) -> None:
        """Record that a lock request or a release has ended without a response."""
        now = now_seconds()
        if now < deadline_of(error) + STALL_SECONDS:  # Otherwise the process was paused.
            self._failure = str(error)
            self._failed_at = now

    def raise_if_unresponsive(self, since: float) -> None:
        """Raise BackendUnavailableError if a request failed after ``since`` and the last response.

        Otherwise a long wait only means that the server is serving many tasks in turn.
        """
        if self._failed_at > max(since, self.responded_at):
            raise self.not_sent(now_seconds())

    def not_sent(self, due_at: float) -> BackendUnavailableError:
        """Return the error for a request that has waited for a thread until this deadline."""
        cause = "the lock server did not respond to earlier requests in time"
        if self._failed_at > self.responded_at:
            cause += f": {self._failure}"
        error = timed_out(f"the request was not sent, because {cause}")
        record_attempt(error, sent=False)
        record_deadline(error, due_at)
        return error


class _Contenders:
    """The state shared by the tasks of one event loop that request the same lock.

    Only the loop uses ``_turns``. The request threads call :meth:`record`, which needs no mutex.
    """

    def __init__(self) -> None:
        self._turns: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        """Orders fair claims, which the threads would otherwise send in any order."""
        self._busy_at: dict[str, float] = {}
        """When the lock was last found busy, for each permit request (as a string)."""

    def join(self) -> asyncio.Future[None]:
        """Return a future that is done when it is the caller's turn to send a request."""
        turn = asyncio.get_running_loop().create_future()
        self._turns[turn] = None
        self._begin_turn()
        return turn

    def leave(self, turn: asyncio.Future[None]) -> None:
        """End a turn, or give up waiting for it."""
        del self._turns[turn]
        if not turn.get_loop().is_closed():  # The task may be getting garbage-collected.
            self._begin_turn()

    def _begin_turn(self) -> None:
        first = next(iter(self._turns), None)
        if first is not None and not first.done():
            first.set_result(None)

    def record(self, claim: Claim, response: ClaimResponse) -> None:
        """Remember whether the response shows that the lock is busy for claims like this one."""
        is_refused = isinstance(response, (Busy, Waiting)) and not response.no_service
        if is_refused or (isinstance(response, tuple) and claim.shared is None):
            self._busy_at[_request_text(claim)] = now_seconds()

    def may_give_up(self, claim: Claim, since: float) -> bool:
        """Return True if the claim has timed out, and the lock was found busy after ``since``.

        Otherwise the claim must send a request, because the lock may be free or the server down.
        """
        return (
            now_seconds() >= claim.give_up_at
            and self._busy_at.get(_request_text(claim), 0.0) >= since
        )


def _request_text(claim: Claim) -> str:
    """Return a text that is the same for claims that request the same thing."""
    return "" if claim.shared is None else str(claim.shared.request)


class ThreadCalls:
    """Implements :class:`~fencedlock._core.backend.LoopCalls` with a backend's blocking calls.

    There is no mutex. Each change is one operation on a collection, and a collection is copied
    before it is iterated over. The writers are:

    - ``_requests``: the loop adds an entry, and the thread that completes the future removes it.
    - ``_releases``: the same, but a withdrawal that had to wait for a request, or the retry of a
      release, is added by the thread of the earlier request.
    - ``_lanes``: whichever of those threads first needs a lane.
    - ``_contenders``: the loop adds entries, and the garbage collector removes them.
    """

    def __init__(self, backend: Backend, threads: Executor) -> None:
        self._backend = backend
        self._threads = threads
        self._pid = os.getpid()
        self._requests: dict[Claim, Future[Any]] = {}
        """The pending lock request of each claim."""
        self._contenders: weakref.WeakValueDictionary[str, _Contenders] = (
            weakref.WeakValueDictionary()
        )
        self._lanes: defaultdict[Hashable, _Lane] = defaultdict(_Lane)
        self._releases: set[Future[Any]] = set()
        """The pending releases and withdrawals."""

    async def listen(self, listener: Listener, timeout_seconds: float) -> None:
        await self._in_thread(self._backend.listen, listener, timeout_seconds)

    async def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        if not (claim.blocking and claim.fair):
            return await self._acquire(claim, join, timeout_seconds)
        began_at = now_seconds()
        contenders = self._contenders_for(claim)
        turn = contenders.join()
        try:
            while not turn.done():
                left = claim.give_up_at - now_seconds()
                if contenders.may_give_up(claim, began_at):
                    return Busy()
                if left <= 0:
                    break
                asked_at = now_seconds()
                await asyncio.wait((turn,), timeout=min(timeout_seconds, left))
                if not turn.done():
                    self._lane(claim.bound).raise_if_unresponsive(asked_at)
            return await self._acquire(claim, join, timeout_seconds)
        finally:
            contenders.leave(turn)

    def _contenders_for(self, claim: Claim) -> _Contenders:
        name = claim.bound.name
        return self._contenders.get(name) or self._contenders.setdefault(name, _Contenders())

    def _lane(self, bound: BoundLock) -> _Lane:
        return self._lanes[self._backend.server_of(bound)]

    def threads_of(self, bound: BoundLock) -> Executor:
        return self._lane(bound).request_threads

    async def _acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        asked_at = now_seconds()
        lane = self._lane(claim.bound)
        contenders = self._contenders_for(claim)

        def send(seconds: float) -> ClaimResponse:
            if contenders.may_give_up(claim, asked_at):
                return Busy()
            response = claim.bound.acquire(claim, join, seconds)
            lane.record_response()
            contenders.record(claim, response)
            return response

        return await self._in_lane(lane, claim, send, timeout_seconds)

    async def _in_lane(
        self, lane: _Lane, claim: Claim, send: Callable[[float], _T], timeout_seconds: float
    ) -> _T:
        """Send a request for a claim, unless the server fails while it waits for a thread.

        ``send`` gets the timeout that is left by then, and must tell the lane about its response.
        """
        asked_at = now_seconds()

        def send_in_time() -> _T:
            lane.raise_if_unresponsive(asked_at)
            sent_at = now_seconds()
            seconds = seconds_until(claim.give_up_at, sent_at, timeout_seconds)
            try:
                return send(seconds)
            except BackendUnavailableError as error:
                record_deadline(error, sent_at + seconds)
                responded_at = self._backend.responded_at(self._backend.server_of(claim.bound))
                is_only_slow = responded_at > (sent_at + now_seconds()) / 2
                # Otherwise the other tasks would pause and retry, although there is no outage.
                if not (is_final(error) or is_only_slow or claim.closed):
                    lane.record_failure(error)
                raise

        request = self._submit(send_in_time, threads=lane.request_threads)
        self._requests[claim] = request
        request.add_done_callback(lambda _: self._requests.pop(claim, None))
        response: asyncio.Future[_T] = asyncio.wrap_future(request)
        try:
            if claim.give_up_at != math.inf:
                seconds = seconds_until(claim.give_up_at, asked_at, math.inf)
                patience = Patience(seconds, lambda: lane.responded_at, claim)
                while not response.done() and (seconds := patience.next_sleep()):
                    await asyncio.wait((response,), timeout=seconds)
                if request.cancel():  # Other callers still occupy every thread.
                    raise lane.not_sent(patience.until)
            return await response
        finally:
            if not response.get_loop().is_closed():  # The task may be getting garbage-collected.
                response.cancel()

    async def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        return await self._in_thread(self._backend.keep_alive, claims, timeout_seconds)

    def release(
        self,
        hold: Hold,
        timeout_seconds: float,
        on_response: Callable[[ReleaseResponse | BaseException], object],
    ) -> None:
        asked_at = now_seconds()
        lane = self._lane(hold.bound)

        def send(hold: Hold) -> ReleaseResponse:
            sent_at = now_seconds()
            if sent_at - asked_at >= timeout_seconds:
                lane.raise_if_unresponsive(asked_at)  # The heartbeat takes over.
            try:
                response = hold.bound.release(hold, timeout_seconds)
            except BackendUnavailableError as error:
                record_deadline(error, sent_at + timeout_seconds)
                lane.record_failure(error)
                raise
            lane.record_response()
            return response

        future = self._submit_release(send, hold)
        future.add_done_callback(lambda done: on_response(done.exception() or done.result()))

    def withdraw(
        self, claim: Claim, timeout_seconds: float, on_end: Callable[[bool], object]
    ) -> None:
        def withdraw(_: object = None) -> None:
            future = self._submit_release(claim.bound.withdraw, claim, timeout_seconds)
            future.add_done_callback(lambda done: on_end(done.exception() is None))

        request = self._requests.get(claim)
        if request is None or request.done():
            withdraw()
        else:
            # A running request cannot be cancelled, and could join the queue after the withdrawal.
            request.add_done_callback(withdraw)

    async def drain(self, timeout_seconds: float) -> None:
        pending = [
            asyncio.wrap_future(future) for future in (*self._requests.values(), *self._releases)
        ]
        if pending:
            done, _ = await asyncio.wait(pending, timeout=timeout_seconds)
            for future in done:
                if not future.cancelled():
                    future.exception()  # Mark it as retrieved. The caller has its own copy.

    def close(self) -> None:
        """Accept no more calls. Pending calls end by their own timeouts, except after a fork."""
        for lane in list(self._lanes.values()):
            lane.request_threads.shutdown(wait=False)
            lane.release_threads.shutdown(wait=False)
        if os.getpid() != self._pid:  # The child has the tasks, but not the threads they wait for.
            for future in (*self._requests.values(), *self._releases):
                if not future.done():
                    future.set_exception(BackendUnavailableError("the process was forked"))

    async def _in_thread(self, function: Callable[..., _T], *arguments: object) -> _T:
        return await asyncio.wrap_future(self._submit(function, *arguments))

    def _submit(
        self, function: Callable[..., _T], *arguments: object, threads: Executor | None = None
    ) -> Future[_T]:
        try:
            return (threads or self._threads).submit(function, *arguments)
        except RuntimeError as error:  # The interpreter is exiting, or the executor is shut down.
            failed: Future[_T] = Future()
            failed.set_exception(BackendUnavailableError(f"can't start a thread: {error}"))
            return failed

    def _submit_release(
        self, function: Callable[..., _T], target: Claim | Hold, *arguments: object
    ) -> Future[_T]:
        future = self._submit(
            function, target, *arguments, threads=self._lane(target.bound).release_threads
        )
        self._releases.add(future)
        future.add_done_callback(self._releases.discard)
        return future
