"""Adapts a backend with blocking calls to asyncio, by running the calls in threads.

A loop can have far more tasks than there are threads, so requests queue up inside the client. That
queue must not reorder fair claims, delay releases, or keep a task beyond its timeout while a server
is down. Each server therefore has its own threads (a *lane*), and the tasks that wait for the same
lock send their requests in turn.

If the backend allows it, the task whose turn it is on a shared lock takes the next tasks along as
its *riders*. One thread sends them all, so their order stays and the other threads remain free. A
rider keeps its turn until it has a response, so a failure of that request needs no undo.
"""

from __future__ import annotations

import asyncio
import math
import os
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from itertools import islice
from typing import Any, TypeAlias, TypeVar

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
from fencedlock._core.retries import Patience
from fencedlock._core.stalls import STALL_SECONDS
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.threads import service_executor
from fencedlock.errors import BackendUnavailableError

_T = TypeVar("_T")
_Responses: TypeAlias = dict[Claim, ClaimResponse]

THREADS_PER_POOL = 8
"""The most lock requests, and the most releases, that an event loop has in progress on one server.

Each acquisition needs a release, so the smaller pool would limit both. This is also the most
requests that can share a commit on PostgreSQL. The threads start only when they are needed.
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


class Turn:
    """The place of a fair claim among the tasks that request its lock. Only the loop uses it."""

    def __init__(self, claim: Claim, *, may_ride: bool) -> None:
        self.claim = claim
        self.may_ride = may_ride
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the task may send its request, or has got its response as a rider."""
        self.ride: asyncio.Future[None] | None = None
        """Set while another task's request has the claim, and done when that request has ended."""
        self.response: ClaimResponse | None = None


class _Contenders:
    """The state shared by the tasks of one event loop that request the same lock.

    Only the loop uses ``_turns``. The request threads call :meth:`record`, which needs no mutex.
    """

    def __init__(self) -> None:
        self._turns: OrderedDict[Turn, None] = OrderedDict()
        """Orders fair claims, which the threads would otherwise send in any order."""
        self._busy_at: dict[str, float] = {}
        """When the lock was last found busy, for each permit request (as a string)."""

    def join(self, turn: Turn) -> None:
        """Add a turn behind all others."""
        self._turns[turn] = None
        self._begin_turn()

    def leave(self, turn: Turn) -> None:
        """End a turn, or give up waiting for it."""
        del self._turns[turn]
        if not turn.ready.get_loop().is_closed():  # The task may be getting garbage-collected.
            self._begin_turn()

    def _begin_turn(self) -> None:
        first = next(iter(self._turns), None)
        if first is not None and first.ride is None and not first.ready.done():
            first.ready.set_result(None)

    def riders_of(self, carrier: Turn, most: int) -> list[Turn]:
        """Return the turns that can share the carrier's request, if the carrier is the first."""
        if not (carrier.may_ride and carrier.ready.done()):
            return []
        now = now_seconds()
        riders = []
        for turn in islice(self._turns, 1, 1 + most):
            # A rider waits for the end of the request, whose timeout is that of the carrier.
            give_up_at = turn.claim.give_up_at
            has_time = give_up_at > now and give_up_at >= carrier.claim.give_up_at
            if not turn.may_ride or turn.ready.done() or not has_time:
                break
            riders.append(turn)
        return riders

    def begin_ride(self, riders: Sequence[Turn], request: Future[_Responses]) -> None:
        """Keep the riders from sending a request until this one has ended in its thread."""
        loop = asyncio.get_running_loop()
        ride: asyncio.Future[None] = loop.create_future()

        def end_ride(request: Future[_Responses]) -> None:
            has_failed = request.cancelled() or request.exception() is not None
            for rider in riders:
                rider.ride = None
                rider.response = None if has_failed else request.result().get(rider.claim)
                if rider.response is not None:
                    rider.ready.set_result(None)
            ride.set_result(None)
            self._begin_turn()

        def end_ride_soon(request: Future[_Responses]) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(end_ride, request)

        request.add_done_callback(end_ride_soon)
        for rider in riders:
            rider.ride = ride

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
        most_riders = self._backend.claims_per_request - 1
        shares_requests = most_riders > 0 and claim.shared is not None
        # The server keeps the order of its queue, so the polls of those claims can share a commit.
        if not (claim.blocking and claim.fair) or (shares_requests and claim.has_queued):
            return await self._acquire(claim, [], join, timeout_seconds)
        contenders = self._contenders_for(claim)
        turn = Turn(claim, may_ride=shares_requests and join)
        contenders.join(turn)
        try:
            response = await self._wait_for_turn(contenders, turn, timeout_seconds)
            if response is not None:
                return response
            riders = contenders.riders_of(turn, most_riders)
            return await self._acquire(claim, riders, join, timeout_seconds)
        finally:
            contenders.leave(turn)

    async def _wait_for_turn(
        self, contenders: _Contenders, turn: Turn, timeout_seconds: float
    ) -> ClaimResponse | None:
        """Return None when the claim has to send a request, or a response if it needs none."""
        claim = turn.claim
        began_at = now_seconds()
        while not turn.ready.done():
            left = claim.give_up_at - now_seconds()
            if contenders.may_give_up(claim, began_at):
                return Busy()
            if left <= 0:
                break
            asked_at = now_seconds()
            await asyncio.wait((turn.ready,), timeout=min(timeout_seconds, left))
            if turn.ready.done():
                break
            while turn.ride is not None:  # A claim has only one request at a time.
                await asyncio.wait((turn.ride,))
            if turn.response is None:
                self._lane(claim.bound).raise_if_unresponsive(asked_at)
        return turn.response

    def _contenders_for(self, claim: Claim) -> _Contenders:
        name = claim.bound.name
        return self._contenders.get(name) or self._contenders.setdefault(name, _Contenders())

    def _lane(self, bound: BoundLock) -> _Lane:
        return self._lanes[self._backend.server_of(bound)]

    def threads_of(self, bound: BoundLock) -> Executor:
        return self._lane(bound).request_threads

    async def _acquire(
        self, claim: Claim, riders: Sequence[Turn], join: bool, timeout_seconds: float
    ) -> ClaimResponse:
        asked_at = now_seconds()
        lane = self._lane(claim.bound)
        contenders = self._contenders_for(claim)
        claims = [claim, *[rider.claim for rider in riders]]

        def send(seconds: float) -> _Responses:
            if contenders.may_give_up(claim, asked_at):
                return {claim: Busy()}
            responses = self._backend.acquire_some(claims, join, seconds)
            lane.record_response()
            for each, response in responses.items():
                contenders.record(each, response)
            return responses

        request = self._begin_request(lane, claims, send, timeout_seconds)
        if riders:
            contenders.begin_ride(riders, request)
        responses = await self._wait_for_response(lane, claim, request)
        return responses[claim]

    def _begin_request(
        self, lane: _Lane, claims: list[Claim], send: Callable[[float], _T], timeout_seconds: float
    ) -> Future[_T]:
        """Send a request for these claims, unless the server fails while it waits for a thread.

        ``send`` gets the timeout that the first claim has left by then, and must tell the lane
        about its response.
        """
        claim = claims[0]
        asked_at = now_seconds()

        def send_in_time() -> _T:
            lane.raise_if_unresponsive(asked_at)
            sent_at = now_seconds()
            seconds = claim.request_seconds(sent_at, timeout_seconds)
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

        def forget(_request: object) -> None:
            for each in claims:
                self._requests.pop(each, None)

        request = self._submit(send_in_time, threads=lane.request_threads)
        self._requests.update(dict.fromkeys(claims, request))
        request.add_done_callback(forget)
        return request

    async def _wait_for_response(self, lane: _Lane, claim: Claim, request: Future[_T]) -> _T:
        """Return the result of a request that has just begun, or cancel it if it gets no thread."""
        response = asyncio.wrap_future(request)
        try:
            if claim.give_up_at != math.inf:
                seconds = claim.request_seconds(now_seconds(), math.inf)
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
