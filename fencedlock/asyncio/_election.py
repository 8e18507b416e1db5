"""Leader election for tasks. ``fencedlock/_api/election.py`` has the parts shared with threads."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, Self, TypeVar

from fencedlock._api.election import (
    ElectionBase,
    Leader,
    Retries,
    Run,
    TermBase,
    can_pass,
    checked_interval,
    find_leader,
    lock_timeout,
    may_campaign_again,
)
from fencedlock._errors import BackendError, FencedLockError
from fencedlock._platform.clock import Deadline
from fencedlock.asyncio._locks import Lock, LostEvent
from fencedlock.asyncio._operations import Release

_R = TypeVar("_R")


class Term(TermBase, Lock, Coroutine[Any, Any, "Term"]):
    """:class:`fencedlock.Term` for tasks. Await it, or use it in ``async with``, to campaign."""

    _campaign: Callable[[Term], Awaitable[None]] | None = None
    """Wins this term. None once that has happened."""
    _coroutine: Coroutine[Any, Any, Term] | None = None

    async def _acquire(self, timeout_seconds: float) -> bool:
        deadline = Deadline(timeout_seconds)
        while await super()._acquire(deadline.left()):
            try:
                if self._has_short_lease():
                    await self._in_thread(self._fill_lease, deadline.at)
                self._start_timer()
                return True
            except BaseException as error:
                self.release()
                if not may_campaign_again(error, deadline):
                    raise
        return False

    def release(self, *, keep: float = 0.0) -> Release:
        """End the term, unless it was released. Awaiting it raises LockLostError after a loss."""
        release = super().release(keep=keep) if self.owned() else Release.ended(None)
        self._stop_timer()
        return release

    async def _begin(self) -> Self:
        if self._campaign is not None:
            await self._campaign(self)
            self._campaign = None
        return self

    async def __aenter__(self) -> Self:  # type: ignore[override]
        await self._begin()
        self._entered()
        self._begin_statement()
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    # With these, asyncio.create_task() accepts a term as a coroutine.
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


class Election(ElectionBase[Term]):
    """:class:`fencedlock.Election` for tasks, with the same arguments."""

    _term_class = Term

    def campaign(self, timeout: float | None = None) -> Term:
        """Wait until this candidate leads, for a single term.

        Args:
            timeout: The longest wait in seconds. 0 makes one attempt, and None waits for ever.

        Returns:
            The term. Await it, or write ``async with election.campaign() as term:``. Either raises
            what :meth:`fencedlock.Election.campaign` raises.
        """
        term = self._new_term()
        term._campaign = partial(self._campaign, seconds=lock_timeout(timeout))
        return term

    async def _campaign(self, term: Term, seconds: float) -> None:
        holds = self._callers_holds()
        if holds and seconds == -1:
            self._raise_if_leading(holds, await term.info())
        if not await term.acquire(timeout=seconds):
            raise await term._in_thread(term._not_in_time, seconds)
        self._won(term)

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
        with self._running() as run:
            while (term := await self._next_term_unless_stopped(run)) is not None:
                try:
                    async with term.cancelling():
                        if run.stopped.is_set():
                            break
                        result = await function(term)
                    if not term._was_deposed():
                        return result
                except Exception as error:
                    if term._was_refused(error):  # a store may refuse each term, too
                        await asyncio.sleep(refusals.failed(error))
                    elif not term._explains(error):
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
                self._raise_if_closed()
                if not can_pass(error):
                    raise
                await asyncio.sleep(retries.failed(error))
        return None

    async def resign(self) -> None:
        """Set ``term.lost`` and end :meth:`run`: see :meth:`fencedlock.Election.resign`."""
        term = self._resign()
        if term is not None:
            await term.release()

    async def leader(self) -> Leader | None:
        """Ask the server who leads: see :meth:`fencedlock.Election.leader`."""
        return await self._handle._in_thread(find_leader, self._handle)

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
