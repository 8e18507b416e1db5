"""How a task acquires, waits, gives up and releases."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from functools import partial
from typing import Any, NoReturn

from fencedlock._core.backend import SleepOn
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, ReleaseResponse, Waiting
from fencedlock._core.waiting import (
    Ask,
    KeepPlace,
    Outcome,
    Pause,
    Sleep,
    Stalled,
    Step,
    wait_for_grant,
)
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    KindConflictError,
    LockLostError,
    WouldDeadlockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime import holding, nesting
from fencedlock._runtime.acquiring import (
    LISTENING_SECONDS,
    enter,
    leave,
    log_holder,
    needs_window,
    no_such_hold,
    raise_if_client_closed,
    record_failure,
)
from fencedlock._runtime.bulk import Attempt, Releases, Tried, Wanted
from fencedlock._runtime.client_state import (
    ClientState,
    HandleSettings,
    LockEntry,
)
from fencedlock._runtime.cohort import BATCH_REQUEST_SECONDS
from fencedlock._runtime.deadlocks import raise_if_held_by_thread_of_loop
from fencedlock._runtime.detaching import detached_by, detaching
from fencedlock._runtime.holding import (
    end_here,
    error_of_response,
    raise_unless_none,
    release_in_background,
    release_lost,
    unless_checked,
)
from fencedlock._runtime.loss import report_safe
from fencedlock._runtime.owners import Owner, new_claim_id
from fencedlock._runtime.takeover import holder_has_ended, take_over
from fencedlock._runtime.withdrawing import WITHDRAW_SECONDS, give_up, stop_waiting, withdraw_later
from fencedlock.asyncio._session import Session, TaskWakeup, session_of

_NEVER = float("inf")


async def acquire(  # noqa: C901, PLR0912, PLR0915 - one loop with all ways out
    settings: HandleSettings, owner: Owner, timeout_seconds: float, detached: str = ""
) -> bool:
    """Acquire for this owner, which does not hold the lock. True if it holds it now.

    A timeout of 0 means one try. With ``detached``, attach the hold of this name on the server.
    There is no ``await`` between the entering of a grant and the return, so a cancellation finds
    either no hold or a task that is in the body.
    """
    state = settings.state
    state.raise_if_closed()
    blocking, ended, statistics = timeout_seconds > 0, "", state.statistics
    began_at = 0.0 if statistics is None else now_seconds()
    deadline = now_seconds() + timeout_seconds if timeout_seconds != _NEVER else _NEVER
    previous = None
    has_waited = False
    may_take_over = state.takes_over
    while True:
        session = session_of(state)
        claim = Claim(
            new_claim_id(session.client_id, owner.id),
            settings.entry.bound,
            owner,
            settings.lease_seconds,
            settings.fair,
            blocking,
        )
        claim.loop = session.loop_reference
        if blocking:
            claim.give_up_at = deadline
        if began_at:
            claim.began_at = began_at
        response: Outcome | None = None
        try:
            if detached:
                claim.detached = detached
            elif blocking and not settings.fair:
                claim.lines, claim.batch_until = (
                    session.lines,
                    now_seconds() + BATCH_REQUEST_SECONDS,
                )
                if session.lines.leaders.setdefault(settings.entry.name, claim) is not claim:
                    response = await _wait_in_line(session, claim, deadline)
            elif settings.permit_request is not None:
                nesting.prepare(
                    settings.entry,
                    claim,
                    settings.permit_request,
                    previous,
                    is_endless=deadline == _NEVER,
                )
                previous = claim
                response = Busy() if claim.is_paused else None
            # The tasks that wait for the first connection are not among the claims yet.
            if (state.claims or not session.listening) and response is None and needs_window(claim):
                size = state.backend.window_size
                if not session.windows.admits(claim, size, has_waited=has_waited):
                    response = await _wait_in_window(settings.entry, session, claim, deadline)
            if response is None:
                seconds = (
                    settings.request_seconds
                    if deadline == _NEVER or not blocking
                    else state.seconds_for_claim(claim, deadline)
                )
                # A fair claim takes its place by its first question, so that the tasks of a loop
                # stand in the order in which they asked.
                join = blocking and (session.listening or settings.fair)
                response = await (
                    _ask_and_sleep(settings.entry, session, claim, seconds, deadline)
                    if join and session.listening
                    else _ask(session, claim, join, seconds)
                )
            grant = (
                response
                if type(response) is tuple
                else claim.grant or await _wait(settings.entry, session, claim, response, deadline)
            )
            if grant is not None and enter(settings, owner, claim, grant):
                if claim.wakeup is not None:
                    session.discard(claim)
                return True
            has_waited = claim.issued is not None
            withdrawn = _give_up(session, claim)
            if withdrawn is not None:
                await asyncio.wait((withdrawn,), timeout=WITHDRAW_SECONDS)
        except BaseException as error:
            leave(settings, claim)
            _give_up(session, claim)
            if may_take_over and isinstance(error, KindConflictError):
                may_take_over = False
                await session.in_thread(claim.bound, take_over, state, claim.bound)
                continue
            if statistics is not None:
                statistics._failed(claim, error)
            raise
        if grant is None and (detached or not claim.spent or now_seconds() >= deadline):
            if claim.holder_id == ended or not holder_has_ended(state, claim):
                if statistics is not None:
                    statistics._failed(claim, None)
                return False
            await session.in_thread(claim.bound, take_over, state, claim.bound)
            ended, blocking = claim.holder_id, False
        # The client was closed, or the grant lapsed on its way. In the second case, ask anew.
        raise_if_client_closed(state, claim.bound.name)


async def attach(settings: HandleSettings, owner: Owner, secret: str) -> None:
    """Take over the detached hold of this secret, for this owner."""
    if not await acquire(settings, owner, _NEVER, detached_by(secret)):
        raise no_such_hold(settings)


async def _wait_in_line(session: Session, claim: Claim, deadline: float) -> ClaimResponse | None:
    """Wait for the other tasks of the loop. Return None if this one has to ask the server."""
    # Twin of fencedlock._runtime.blocking.ThreadWait.in_line.
    state, lines = session.state, session.lines
    claim.wakeup = wakeup = TaskWakeup(session)
    state.claims[claim.id] = claim
    lines.join(claim)
    session.watch_lines()
    while True:
        raise_if_client_closed(state, claim.bound.name)
        now = now_seconds()
        is_over = claim.predecessor is not None or now >= deadline
        if is_over or state.is_away(claim.bound) or not lines.stays(claim, now, deadline):
            return lines.step_out(claim, now, deadline)
        await wakeup.wait(deadline - now)


async def _wait_in_window(
    entry: LockEntry, session: Session, claim: Claim, deadline: float
) -> ClaimResponse | None:
    """Wait in the line of the claim's window. Return None if the claim has to ask the server."""
    state = session.state
    assert claim.window is not None
    claim.wakeup = wakeup = TaskWakeup(session)
    state.claims[claim.id] = claim
    for step in claim.window.wait(claim, deadline, state.outage_timeout):
        raise_if_client_closed(state, claim.bound.name)
        if isinstance(step, Stalled):
            nesting.review(entry, claim, step)
        else:
            await wakeup.wait(step.until - now_seconds())
    return Gone() if claim.closed else None


async def _ask_and_sleep(
    entry: LockEntry, session: Session, claim: Claim, timeout_seconds: float, deadline: float
) -> ClaimResponse | BackendUnavailableError:
    """Ask for a place in the queue, and sleep once if there is something to wait for.

    The task is not woken by the answer "wait", which would cost one more round of the loop on the
    way of each hand-off.
    """
    # Twin of fencedlock._runtime.blocking.ThreadWait._sleep_once.
    state = session.state
    claim.wakeup = wakeup = TaskWakeup(session)

    def sleep(response: Waiting, future: asyncio.Future[Any]) -> bool:
        with state.mutex:
            claim.waiting(response)
        if claim.grant is not None or claim.must_poll:
            return False
        if state.closed or state.outage.since:
            return False
        try:
            raise_if_held_by_thread_of_loop(entry, claim)
        except WouldDeadlockError:
            return False  # the task is told by _wait
        state.heartbeat.watch_soon()
        wakeup.end(
            future, min(claim.first_keepalive_at, claim.recheck_at, deadline) - now_seconds()
        )
        return True

    try:
        return await _ask(session, claim, True, timeout_seconds, sleep)
    finally:
        wakeup.forget()


async def _ask(
    session: Session,
    claim: Claim,
    join: bool,
    timeout_seconds: float,
    sleep: SleepOn | None = None,
) -> ClaimResponse | BackendUnavailableError:
    """Ask for the lock once. With ``join``, take a place in its queue if it is not free."""
    # Twin of fencedlock._runtime.blocking.ask.
    state, before = session.state, claim.may_exist
    try:
        if join and not session.listening:
            began_at = now_seconds()
            await session.listen(min(timeout_seconds, LISTENING_SECONDS))
            timeout_seconds = state.seconds_for_claim(claim, began_at + timeout_seconds)
        # Whoever closes the client has set this before, and then looks for claims.
        state.claims[claim.id] = claim
        raise_if_client_closed(state, claim.bound.name)
        claim.may_exist = True
        response = await session.calls.acquire(claim, join, timeout_seconds, sleep)
        if claim.window is not None:
            claim.window.answered(claim, response)
        if claim.other_limit:
            state.warn_of_two_limits(claim)
        if state.outage.since:
            state.outage.answered(response, state.backend.server_of(claim.bound))
        return response
    except BackendError as error:
        if record_failure(error, state, claim, may_exist=before):
            return error
        raise


async def _wait(
    entry: LockEntry, session: Session, claim: Claim, outcome: Outcome, deadline: float
) -> Grant | None:
    """Wait for a grant after this outcome of the first question. None if there is none in time."""
    if claim.closed:  # as in fencedlock._runtime.acquiring
        raise_if_client_closed(session.state, claim.bound.name)
        claim.spent = True
        return None
    state = session.state
    if claim.blocking and (entry.holds or claim.permit_request) and not claim.detached:
        raise_if_held_by_thread_of_loop(entry, claim)
    claim.wakeup = wakeup = TaskWakeup(session)
    state.claims[claim.id] = claim
    if claim.blocking:
        state.heartbeat.watch_soon()
    steps = wait_for_grant(
        claim,
        outcome,
        deadline,
        state.outage_timeout,
        now_seconds,
        join=claim.blocking and session.listening,
    )
    response: Outcome | None = None
    while True:
        try:
            with state.mutex:
                step = steps.send(response)
        except StopIteration as stop:
            grant: Grant | None = stop.value
            return grant
        response = await _take(entry, session, claim, wakeup, step)
        # A grant stays, so a task that was woken by it needs no mutex to see it.
        if claim.grant is not None and response is None:
            return claim.grant


async def _take(
    entry: LockEntry, session: Session, claim: Claim, wakeup: TaskWakeup, step: Step
) -> Outcome | None:
    state = session.state
    raise_if_client_closed(state, claim.bound.name)
    if isinstance(step, (Sleep, Pause)):
        await wakeup.wait(step.until - now_seconds())
        raise_if_client_closed(state, claim.bound.name)
    elif isinstance(step, Ask):
        outcome = await _ask(
            session, claim, step.join, state.seconds_for_claim(claim, step.give_up_at)
        )
        if not isinstance(outcome, tuple):
            # Closing the client withdraws its claims.
            raise_if_client_closed(state, claim.bound.name)
        return outcome
    elif isinstance(step, KeepPlace):
        session.keep(claim)
    elif isinstance(step, Stalled):
        if nesting.review(entry, claim, step):
            await session.in_thread(claim.bound, nesting.raise_if_parents_wait, entry, claim)
    else:
        telling = session.in_thread(claim.bound, log_holder, state, claim, claim.give_up_at)
        session.start(telling).add_done_callback(_look_at)
    return None


def _look_at(done: asyncio.Future[Any]) -> None:
    """Look at the error of what nobody awaits, so that asyncio does not log it."""
    if not done.cancelled():
        done.exception()


def _give_up(session: Session, claim: Claim) -> asyncio.Future[None] | None:
    """Remove a claim that nobody waits for any more from the server, without waiting for that.

    Return a future that tells when the server has answered. None if it is not asked.
    """
    state = session.state
    session.discard(claim)
    if not claim.may_exist or session.closed or session.loop.is_closed():
        give_up(state, claim, reachable=False)
        return None
    stop_waiting(state, claim)
    ended = session.loop.create_future()

    def on_end(done: bool) -> None:
        if not done:
            withdraw_later(state, claim)
        state.leaving.discard(claim)
        session.finish(ended)

    seconds = min(WITHDRAW_SECONDS, state.request_seconds(claim.lease_seconds))
    session.calls.withdraw(claim, seconds, on_end)
    return ended


_HELD = LeaseState.HELD


class Release:
    """A release, which was sent when it was asked for. Awaiting it tells whether the hold stood."""

    __slots__ = ("_done", "_error", "_session", "_waiters")

    def __init__(self, session: Session | None) -> None:
        self._session = session
        self._done = session is None
        self._error: BaseException | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @classmethod
    def ended(cls, error: BaseException | None) -> Release:
        """Return a release that has ended already, with this error."""
        release = cls(None)
        release._error = error
        return release

    def end(self, error: BaseException | None) -> None:
        """Record that the release has ended, and wake whoever awaits it. Called in any thread."""
        self._error, self._done = error, True
        for waiter in self._waiters:
            assert self._session is not None
            self._session.finish(waiter)

    def __await__(self) -> Generator[Any, None, None]:
        if not self._done:
            assert self._session is not None
            waiter = self._session.loop.create_future()
            self._waiters.append(waiter)
            if not self._done:  # another thread may have ended it meanwhile
                yield from waiter
        error = self._error
        try:
            if error is not None:
                raise error
        finally:
            # An error in a variable of a frame that it has passed keeps all frames alive.
            del error

    def __bool__(self) -> NoReturn:
        raise TypeError("a release has no value: await it")


def release(
    state: ClientState, session: Session | None, hold: Hold, keep_seconds: float
) -> Release:
    """End the hold, by its last release. Without a session, the background does it.

    With ``keep_seconds``, nobody gets the lock before that time is over.
    """
    # Twin of fencedlock._runtime.holding.release.
    if hold.state is not _HELD or now_seconds() >= hold.deadline:
        lost = release_lost(state, hold)
        if lost is not None:
            return Release.ended(unless_checked(hold, lost))
    if not end_here(hold, keep_seconds):
        return Release.ended(None)  # whoever closes the client has it, and releases it
    if session is None:
        release_in_background(state, hold, None)
        return Release.ended(None)
    ending = Release(session)
    try:
        if hold.claim.lines is not None and hold.claim.lines.pass_on(hold):
            state.heartbeat.discard(hold)
            ending.end(None)
            return ending
        session.calls.release(
            hold,
            state.request_seconds(hold.lease_seconds),
            partial(_answered, state, hold, ending),
        )
    except BaseException as error:
        release_in_background(state, hold, error)
        raise
    return ending


def _answered(
    state: ClientState, hold: Hold, ending: Release, response: ReleaseResponse | BaseException
) -> None:
    error = None
    try:
        if isinstance(response, BaseException):
            release_in_background(state, hold, response)
            return
        # Until now, whoever closes the client has waited for this hold.
        state.heartbeat.discard(hold)
        error = unless_checked(hold, error_of_response(state, hold, response))
        if error is None and hold.reported_at_risk:
            report_safe(state, hold)
    finally:
        ending.end(error)  # also if a handler of the log raises


async def detach(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """End the hold here, but not on the server, where it lasts for this time. Return its secret."""
    # Twin of fencedlock._runtime.detaching.detach.
    session, seconds = session_of(state), state.request_seconds(hold.lease_seconds)
    with detaching(state, hold, lease_seconds) as secret:
        response = await session.in_thread(hold.bound, hold.bound.release, hold, seconds, 2)
        raise_unless_none(error_of_response(state, hold, response))
    return secret


def release_nested(state: ClientState, hold: Hold) -> Release:
    """Take away one level for a nested release, at once."""
    try:
        holding.release_nested(state, hold)
    except LockLostError as error:
        return Release.ended(error)
    return Release.ended(None)


async def try_together(wanted: list[Wanted], deadline: float) -> Tried:
    """Take the first of these locks that are free."""
    # Twin of fencedlock._api.multi._try_together.
    bound = wanted[0].settings.entry.bound
    session = session_of(wanted[0].settings.state)
    attempt = Attempt(wanted, deadline, session.client_id, session.loop_reference)
    try:
        try:
            # The threads may all be waiting for the server, on behalf of more patient tasks.
            async with asyncio.timeout(attempt.seconds + WITHDRAW_SECONDS):
                await session.in_thread(bound, attempt.ask)
        except TimeoutError:
            return Tried(0, was_silent=True)
        count = attempt.enter()
        if attempt.has_surplus:
            await session.in_thread(bound, attempt.give_back)
    finally:
        attempt.abandon()
    return Tried(count, attempt.was_silent)


def release_together(
    state: ClientState, holds: list[Hold]
) -> asyncio.Future[list[FencedLockError]]:
    """Begin to release plain holds. That goes on if the task is cancelled, or the loop ends."""
    session, releases = session_of(state), Releases(state)

    def send() -> list[FencedLockError]:
        try:
            return releases.send()
        finally:
            releases.abandon()

    try:
        releases.begin(holds)
        return asyncio.wrap_future(session.submit(holds[0].bound, send))
    except BaseException:
        releases.abandon()
        raise
