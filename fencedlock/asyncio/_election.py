"""Leader election for tasks. The machinery is in ``fencedlock/_api/candidacy.py``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, Self, TypeVar

from fencedlock._api.candidacy import (
    BaseTerm,
    Leader,
    Retries,
    Run,
    TermHandle,
    can_pass,
    checked_interval,
    find_leader,
    lock_timeout,
    may_campaign_again,
)
from fencedlock._api.election import BaseElection
from fencedlock._api.handle import handle_of
from fencedlock._api.spec import LockKind, LockSpec
from fencedlock._errors import BackendError, FencedLockError
from fencedlock._platform.clock import Deadline
from fencedlock.asyncio._handles import for_tasks, in_thread
from fencedlock.asyncio._locks import Lock
from fencedlock.asyncio._operations import Release
from fencedlock.asyncio._statements import LostEvent

_R = TypeVar("_R")


class Term(BaseTerm, Lock, Coroutine[Any, Any, "Term"]):
    """:class:`fencedlock.Term` for tasks. Await it, or use it in ``async with``, to campaign."""

    _handle: TermHandle

    def __init__(
        self, spec: LockSpec, candidate: str, campaign: Callable[[Term], Awaitable[None]]
    ) -> None:
        super().__init__(spec, candidate)
        self._campaign: Callable[[Term], Awaitable[None]] | None = campaign
        """Wins this term. None once that has happened."""
        self._coroutine: Coroutine[Any, Any, Term] | None = None

    async def _acquire(self, timeout_seconds: float) -> bool:
        deadline = Deadline(timeout_seconds)
        while await super()._acquire(deadline.left()):
            try:
                if self._handle.has_short_lease():
                    await in_thread(self._handle.spec, self._handle.fill_lease, deadline.at)
                self._handle.start_timer()
                return True
            except BaseException as error:
                self.release()
                if not may_campaign_again(error, deadline):
                    raise
        return False

    def release(self, *, keep: float = 0.0) -> Release:
        """End the term, unless it was released before. The request is sent at the call.

        Raises:
            LockLostError: When awaited, if the lease had already ended.
        """
        release = super().release(keep=keep) if self.owned() else Release.ended(None)
        self._handle.stop_timer()
        return release

    async def _begin(self) -> Self:
        if self._campaign is not None:
            await self._campaign(self)
            self._campaign = None
        return self

    async def __aenter__(self) -> Self:  # type: ignore[override]
        await self._begin()
        self._handle.enter_task()
        self._handle.begin_statement()
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    # --- the methods of a coroutine, so that asyncio.create_task() accepts a term

    @property
    def _steps(self) -> Coroutine[Any, Any, Term]:
        if self._coroutine is None:
            self._coroutine = self._begin()
        return self._coroutine

    def send(self, value: Any) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()


class Election(BaseElection[Term]):
    """:class:`fencedlock.Election` for tasks, with the same arguments."""

    _kind = for_tasks(LockKind())

    def campaign(self, timeout: float | None = None) -> Term:
        """Wait until this candidate leads, for a single term.

        Args:
            timeout: The longest wait in seconds. 0 makes one attempt, and None waits for ever.

        Returns:
            The term. Await it, or write ``async with election.campaign() as term:``. Either raises
            what :meth:`fencedlock.Election.campaign` raises.
        """
        campaign = partial(self._campaign, seconds=lock_timeout(timeout))
        return Term(self._spec, self.candidate, campaign)

    async def _campaign(self, term: Term, seconds: float) -> None:
        holds = self._candidacy.callers_holds()
        if holds and seconds == -1:
            self._candidacy.raise_if_leading(holds, await term.info())
        if not await term.acquire(timeout=seconds):
            raise await in_thread(self._spec, handle_of(term).timeout_error, seconds)
        self._candidacy.won(term)

    async def run(self, function: Callable[[Term], Awaitable[_R]]) -> _R | None:
        """Stay a candidate, and await a function in each term that this candidate wins.

        Server errors are logged and retried for as long as they last. After a lost term, or a
        StaleTokenError for the term's token, the candidate campaigns again. The call ends when the
        function returns or raises for a reason of its own, on :meth:`resign`, and when its task is
        cancelled.

        Args:
            function: The work of the leader. It is cancelled when ``term.lost`` is set.

        Returns:
            The result of the function, or None if a resignation cancelled it or the campaign.

        Raises:
            AcquireCancelledError: The client was closed.
            WouldDeadlockError: The caller already leads this election.
        """
        refusals = Retries(self.name)
        with self._candidacy.running() as run:
            while (term := await self._next_term_unless_stopped(run)) is not None:
                try:
                    async with term.cancelling():
                        if run.stopped.is_set():
                            break
                        result = await function(term)
                    if not handle_of(term).was_deposed():
                        return result
                except Exception as error:
                    # pause, in case the store refuses every term
                    if handle_of(term).was_refused(error):
                        await asyncio.sleep(refusals.failed(error))
                    elif not handle_of(term).explains(error):
                        raise
        return None

    async def _next_term_unless_stopped(self, run: Run) -> Term | None:
        async def interrupt() -> None:
            await LostEvent(run.stopped).wait()
            scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                interrupting = asyncio.create_task(interrupt())
                try:
                    return await self._next_term(run)
                finally:
                    interrupting.cancel()
        except TimeoutError:
            if not scope.expired():
                raise
        return None

    async def _next_term(self, run: Run) -> Term | None:
        """Campaign through all server errors. Return None if the run is stopped first."""
        retries = Retries(self.name)
        while not run.stopped.is_set():
            try:
                term = self.campaign()
                run.adopt(term)
                return await term
            except FencedLockError as error:
                if run.stopped.is_set():
                    break
                self._candidacy.raise_if_closed()
                if not can_pass(error):
                    raise
                await asyncio.sleep(retries.failed(error))
        return None

    async def resign(self) -> None:
        """Set ``term.lost`` and end :meth:`run`: see :meth:`fencedlock.Election.resign`."""
        term = self._candidacy.resign()
        if term is not None:
            await term.release()

    async def leader(self) -> Leader | None:
        """Ask the server who leads: see :meth:`fencedlock.Election.leader`."""
        return await in_thread(self._spec, find_leader, self._spec)

    async def observe(self, interval: float = 0.1) -> AsyncIterator[Leader | None]:
        """Yield the leader and each change: see :meth:`fencedlock.Election.observe`."""
        seconds = checked_interval(interval)
        retries = Retries(self.name)
        known = object()
        while True:
            try:
                leader = await self.leader()
            except BackendError as error:
                await asyncio.sleep(max(seconds, retries.failed(error)))
                continue
            retries.succeeded()
            if leader != known:
                known = leader
                yield leader
            await asyncio.sleep(seconds)
