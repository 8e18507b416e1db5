"""Calls for the tasks of an event loop, made by threads, for a backend whose own calls block."""

from __future__ import annotations

import asyncio
import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any

from fencedlock._core.backend import Backend, Listener, SleepOn
from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.responses import Busy, ClaimResponse, ReleaseResponse, Waiting
from fencedlock._core.waiting import MIN_REQUEST_SECONDS
from fencedlock._errors import BackendUnavailableError
from fencedlock._platform.clock import now_seconds

RELEASE_ATTEMPTS = 2


class _Lane:
    """The threads that ask one server. If it is silent, calls to others do not wait for them."""

    def __init__(self) -> None:
        self.askers = ThreadPoolExecutor(8, thread_name_prefix="fencedlock-asyncio")
        self.enders = ThreadPoolExecutor(4, thread_name_prefix="fencedlock-asyncio")
        """The threads for releases and withdrawals, which do not wait behind questions."""
        self.answered_at = 0.0
        """The local time of the last answer to the question of a claim."""
        self.failed_at = 0.0
        """The local time at which such a question was given up last."""

    def raise_if_silent(self, since: float) -> None:
        """Raise BackendUnavailableError if a question had no answer since this time, and none has.

        Otherwise there are only many tasks, which the server serves one after another.
        """
        if self.failed_at > max(since, self.answered_at):
            raise _not_sent()


def _not_sent() -> BackendUnavailableError:
    error = BackendUnavailableError(
        "the lock server gave no answer in time to the questions before this one, so it "
        "was not sent"
    )
    error.record_attempt(sent=False)
    return error


class _Contenders:
    """What the tasks share that are asking for one lock."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        """Orders fair claims. Threads would bring them to the server in any order."""
        self._busy_at: dict[str, float] = {}
        """When the lock was last found busy, by the text of the claim's demand."""

    def record(self, claim: Claim, answer: ClaimResponse) -> None:
        """Remember if the server's answer shows that the lock is busy for claims like this one."""
        is_refused = isinstance(answer, (Busy, Waiting)) and not answer.no_service
        if is_refused or (isinstance(answer, tuple) and claim.permit_request is None):
            self._busy_at[str(claim.permit_request)] = now_seconds()

    def may_give_up(self, claim: Claim, since: float) -> bool:
        """Return True if the claim's time is over, and the lock was busy after this local time.

        Without that answer the claim has to ask, because the lock may be free or the server down.
        """
        return (
            now_seconds() >= claim.give_up_at
            and self._busy_at.get(str(claim.permit_request), 0.0) >= since
        )


class ThreadCalls:
    """Implements :class:`fencedlock._core.backend.LoopCalls` by the blocking calls of a backend."""

    def __init__(self, backend: Backend, threads: Executor) -> None:
        self._backend = backend
        self._threads = threads
        self._asking: dict[Claim, Future[Any]] = {}
        """The questions of claims that are under way."""
        self._contenders: weakref.WeakValueDictionary[str, _Contenders] = (
            weakref.WeakValueDictionary()
        )
        self._lanes: defaultdict[Hashable, _Lane] = defaultdict(_Lane)
        self._ending: set[Future[Any]] = set()
        """The releases and withdrawals that are under way."""

    async def listen(self, listener: Listener, timeout_seconds: float) -> None:
        await self._in_thread(self._backend.listen, listener, timeout_seconds)

    async def acquire(
        self,
        claim: Claim,
        join: bool,
        timeout_seconds: float,
        _sleep: SleepOn | None = None,
    ) -> ClaimResponse:
        if not (claim.blocking and claim.fair):
            return await self._acquire(claim, join, timeout_seconds)
        began_at = now_seconds()
        contenders = self._contenders_for(claim)
        turn = contenders.turn
        taking = asyncio.ensure_future(turn.acquire())
        try:
            while not taking.done():
                left = claim.give_up_at - now_seconds()
                if contenders.may_give_up(claim, began_at):
                    return Busy()
                if left <= 0:
                    break
                asked_at = now_seconds()
                await asyncio.wait((taking,), timeout=min(timeout_seconds, left))
                if not taking.done():
                    self._lane(claim.bound).raise_if_silent(asked_at)
            return await self._acquire(claim, join, timeout_seconds)
        finally:
            if not (taking.cancel() or taking.cancelled()):
                turn.release()

    def _contenders_for(self, claim: Claim) -> _Contenders:
        name = claim.bound.name
        return self._contenders.get(name) or self._contenders.setdefault(name, _Contenders())

    def _lane(self, bound: BoundLock) -> _Lane:
        return self._lanes[self._backend.server_of(bound)]

    def threads_of(self, bound: BoundLock) -> Executor:
        return self._lane(bound).askers

    async def _acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        asked_at, lane = now_seconds(), self._lane(claim.bound)
        contenders = self._contenders_for(claim)

        def ask() -> ClaimResponse:
            lane.raise_if_silent(asked_at)
            if contenders.may_give_up(claim, asked_at):
                return Busy()
            left = claim.give_up_at - now_seconds()
            try:
                answer = claim.bound.acquire(
                    claim, join, min(timeout_seconds, max(left, MIN_REQUEST_SECONDS))
                )
            except BackendUnavailableError:
                lane.failed_at = now_seconds()
                raise
            lane.answered_at = now_seconds()
            contenders.record(claim, answer)
            return answer

        asking = self._submit(ask, threads=lane.askers)
        self._asking[claim] = asking
        asking.add_done_callback(lambda _: self._asking.pop(claim, None))
        answer: asyncio.Future[ClaimResponse] = asyncio.wrap_future(asking)
        try:
            if claim.give_up_at != math.inf:
                seconds = max(claim.give_up_at - asked_at, MIN_REQUEST_SECONDS)
                await asyncio.wait((answer,), timeout=seconds)
                # All threads may wait for a silent server, for callers that have more time.
                if lane.answered_at < asked_at and asking.cancel():
                    raise _not_sent()
            return await answer
        finally:
            answer.cancel()

    async def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        answers: list[ClaimResponse | Exception] = await asyncio.wrap_future(
            self._submit(self._backend.keep_alive, claims, timeout_seconds)
        )
        return answers

    def release(
        self,
        hold: Hold,
        timeout_seconds: float,
        on_response: Callable[[ReleaseResponse | BaseException], object],
    ) -> None:
        action = self._end_by(hold.bound.release, hold, timeout_seconds, RELEASE_ATTEMPTS)
        action.add_done_callback(lambda done: on_response(done.exception() or done.result()))

    def withdraw(
        self, claim: Claim, timeout_seconds: float, on_end: Callable[[bool], object]
    ) -> None:
        def withdraw(_: Future[Any] | None = None) -> None:
            action = self._end_by(claim.bound.withdraw, claim, timeout_seconds)
            action.add_done_callback(lambda done: on_end(done.exception() is None))

        asking = self._asking.get(claim)
        if asking is None or asking.done():
            withdraw()
        else:
            # It can't be called back, and would take a place after the withdrawal.
            asking.add_done_callback(withdraw)

    async def drain(self, timeout_seconds: float) -> None:
        under_way = [
            asyncio.wrap_future(action) for action in (*self._asking.values(), *self._ending)
        ]
        if under_way:
            done, _ = await asyncio.wait(under_way, timeout=timeout_seconds)
            for action in done:
                if not action.cancelled():
                    action.exception()  # whoever began it has been told

    def close(self) -> None:
        """Start no more threads. Calls that are under way end by their own time limits."""
        for lane in list(self._lanes.values()):
            lane.askers.shutdown(wait=False)
            lane.enders.shutdown(wait=False)

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.wrap_future(self._submit(function, *arguments))

    def _submit(
        self, function: Callable[..., Any], *arguments: Any, threads: Executor | None = None
    ) -> Future[Any]:
        try:
            return (threads or self._threads).submit(function, *arguments)
        except RuntimeError as error:  # the interpreter ends, or the loop was closed
            failed: Future[Any] = Future()
            failed.set_exception(BackendUnavailableError(f"no thread can be started: {error}"))
            return failed

    def _end_by(
        self, function: Callable[..., Any], target: Claim | Hold, *arguments: Any
    ) -> Future[Any]:
        action = self._submit(function, target, *arguments, threads=self._lane(target.bound).enders)
        self._ending.add(action)
        action.add_done_callback(self._ending.discard)
        return action
