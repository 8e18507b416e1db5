"""How a task acquires, waits for and releases a lock.

The functions here are the twins of those for threads in ``_runtime/blocking.py`` and
``_runtime/holding.py``. They make the same decisions, and differ only in how they wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from functools import partial
from typing import Any, NoReturn

from fencedlock._core.backend import SleepOn
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.failures import was_sent
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._core.responses import ClaimResponse, Gone, Grant, ReleaseResponse, Waiting
from fencedlock._core.waiting import (
    KeepPlace,
    Outcome,
    Pause,
    SendRequest,
    Sleep,
    Step,
    wait_for_grant,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime import holding
from fencedlock._runtime.acquiring import (
    LISTENING_SECONDS,
    Acquisition,
    before_request,
    enter,
    log_holder,
    raise_if_client_closed,
    record_failure,
    record_response,
    undo_enter,
)
from fencedlock._runtime.client_state import ClientState, LockEntry
from fencedlock._runtime.deadlocks import raise_if_held_by_thread_of_loop
from fencedlock._runtime.detaching import detaching
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import (
    end_here,
    error_of_response,
    raise_unless_none,
    release_in_background,
    release_lost,
    unless_checked,
)
from fencedlock._runtime.loss import report_safe
from fencedlock._runtime.takeover import take_over
from fencedlock._runtime.windows import Window
from fencedlock._runtime.withdrawing import WITHDRAW_SECONDS, give_up, stop_waiting, withdraw_later
from fencedlock.asyncio._session import Session, TaskWakeup, retrieve_exception, session_of
from fencedlock.errors import (
    BackendError,
    ConfigurationError,
    LockLostError,
    WouldDeadlockError,
)

_HELD = LeaseState.HELD  # looking up a member of an enum is slow, and every release needs this one


async def acquire(  # noqa: C901, PLR0912 - one loop with all ways out
    settings: HandleSettings, owner: Owner, timeout_seconds: float, detached: str = ""
) -> bool:
    """Acquire a lock that ``owner`` does not hold yet. Return False if the time runs out.

    There is no ``await`` between creating the hold and returning. A cancelled task therefore either
    has no hold, or is already in the body of its statement.

    For ``timeout_seconds`` and ``detached``, see :class:`Acquisition`.
    """
    state = settings.state
    entry = settings.entry
    state.raise_if_closed()
    acquisition = Acquisition(settings, timeout_seconds, detached)
    deadline = acquisition.deadline
    while True:
        session = session_of(state)
        claim = acquisition.new_claim(owner, session.client_id, session.loop_reference)
        outcome: Outcome | None = None
        try:
            if claim.blocking and not (claim.fair or detached):
                if not session.cohorts.try_to_lead(claim):
                    outcome = await _wait_in_cohort(session, claim, deadline)
            elif settings.permit_request is not None:
                outcome = acquisition.request_permits(claim, settings.permit_request)
            # Tasks that are still waiting for the first subscription have not registered a claim.
            if outcome is None and (state.claims or not session.listening):
                window = acquisition.join_window(claim, session.windows)
                if window is not None:
                    outcome = await _wait_in_backlog(session, claim, window, deadline)
            if outcome is None:
                seconds = acquisition.first_request_seconds(claim)
                if claim.blocking and session.listening:
                    outcome = await _send_and_sleep(entry, session, claim, seconds, deadline)
                else:
                    # A fair claim joins the queue with its first request, so that the tasks of a
                    # loop are queued in the order in which they called.
                    join = claim.blocking and claim.fair
                    outcome = await _send_request(session, claim, join, seconds)
            grant = (
                outcome
                if type(outcome) is tuple
                else claim.grant or await _wait(entry, session, claim, outcome, deadline)
            )
            if grant is not None and enter(settings, owner, claim, grant):
                if claim.wakeup is not None:
                    session.discard(claim)
                return True
            withdrawn = _give_up(session, claim)
            if withdrawn is not None:
                await asyncio.wait((withdrawn,), timeout=WITHDRAW_SECONDS)
        except BaseException as error:
            undo_enter(settings, claim)
            _give_up(session, claim)
            if not acquisition.retries_after_error(claim, error):
                raise
            await session.in_thread(claim.bound, take_over, state, claim.bound)
            continue
        if grant is None and acquisition.is_over(claim):
            if not acquisition.retries_after_timeout(claim):
                return False
            await session.in_thread(claim.bound, take_over, state, claim.bound)
        raise_if_client_closed(state, entry.name)


def _begin_waiting(session: Session, claim: Claim) -> TaskWakeup:
    wakeup = TaskWakeup(session)
    claim.sleeps_on(wakeup)
    session.state.register(claim)
    return wakeup


async def _wait_in_cohort(session: Session, claim: Claim, deadline: float) -> ClaimResponse | None:
    """Wait behind the head of the cohort. Return None if the claim must send a request."""
    state = session.state
    cohorts = session.cohorts
    wakeup = _begin_waiting(session, claim)
    cohorts.follow(claim)
    session.watch_cohorts()
    while True:
        raise_if_client_closed(state, claim.bound.name)
        now = now_seconds()
        if (
            cohorts.has_offer(claim)
            or now >= deadline
            or state.is_away(claim.bound)
            or not cohorts.should_wait(claim, now, deadline)
        ):
            return cohorts.stop_following(claim, now, deadline)
        await wakeup.wait(deadline - now)


async def _wait_in_backlog(
    session: Session, claim: Claim, window: Window, deadline: float
) -> ClaimResponse | None:
    """Wait in the backlog of a window. Return None if the claim must send a request."""
    state = session.state
    wakeup = _begin_waiting(session, claim)
    for step in window.wait(claim, deadline, state.outage_timeout):
        raise_if_client_closed(state, claim.bound.name)
        await wakeup.wait(step.until - now_seconds())
    return Gone() if claim.closed else None


async def _send_and_sleep(
    entry: LockEntry, session: Session, claim: Claim, timeout_seconds: float, deadline: float
) -> Outcome:
    """Request the lock and join its queue. If the response is ``Waiting``, also sleep once.

    The task is not woken for that response, which would add a round of the event loop to every
    hand-off. This is the twin of ``ThreadWait._sleep_once``.
    """
    state = session.state
    wakeup = TaskWakeup(session)
    claim.sleeps_on(wakeup)

    def sleep(response: Waiting, future: asyncio.Future[Any]) -> bool:
        with state.mutex:
            claim.waiting(response)
        if claim.grant is not None or claim.must_poll or state.closed or state.outage.since:
            return False
        try:
            raise_if_held_by_thread_of_loop(entry, claim)
        except WouldDeadlockError:
            return False  # _wait raises it again, in the task
        if state.takes_over:
            state.scheduler.check_liveness_soon()
        until = min(claim.first_keepalive_at, claim.recheck_at, deadline)
        wakeup.watch(future, until - now_seconds())
        return True

    try:
        return await _send_request(session, claim, True, timeout_seconds, sleep)
    finally:
        wakeup.reset()


async def _send_request(
    session: Session, claim: Claim, join: bool, timeout_seconds: float, sleep: SleepOn | None = None
) -> Outcome:
    """Request the lock once. An error that allows a retry is returned instead of raised."""
    state = session.state
    existed_before = claim.may_exist
    try:
        if join and not session.listening:
            began_at = now_seconds()
            await session.listen(min(timeout_seconds, LISTENING_SECONDS), claim.give_up_at)
            timeout_seconds = state.seconds_for_claim(claim, began_at + timeout_seconds)
        before_request(state, claim)
        response = await session.calls.acquire(claim, join, timeout_seconds, sleep)
        record_response(state, claim, response)
        return response
    except BackendError as error:
        if record_failure(error, state, claim, existed_before=existed_before):
            return error
        raise
    except ConfigurationError as error:
        if not was_sent(error):
            claim.not_sent(existed_before=existed_before)
        raise


async def _wait(
    entry: LockEntry, session: Session, claim: Claim, outcome: Outcome, deadline: float
) -> Grant | None:
    """Wait for a grant after the first request has brought none. None if the claim ends first."""
    state = session.state
    if claim.closed:  # it has timed out inside the process, or the client is closing
        raise_if_client_closed(state, entry.name)
        claim.mark_spent()
        return None
    if claim.blocking:
        if (entry.holds or claim.shared) and not claim.detached:
            raise_if_held_by_thread_of_loop(entry, claim)
        if state.takes_over:
            state.scheduler.check_liveness_soon()
    wakeup = _begin_waiting(session, claim)
    join = claim.blocking and session.listening
    steps = wait_for_grant(claim, outcome, deadline, state.outage_timeout, now_seconds, join=join)
    result: Outcome | None = None
    while True:
        try:
            with state.mutex:
                step = steps.send(result)
        except StopIteration as stop:
            grant: Grant | None = stop.value
            return grant
        result = await _take(entry, session, claim, wakeup, step)
        # A grant is never taken back, so it can be read without the mutex.
        if claim.grant is not None and result is None:
            return claim.grant


async def _take(
    entry: LockEntry, session: Session, claim: Claim, wakeup: TaskWakeup, step: Step
) -> Outcome | None:
    """Carry out one step of ``wait_for_grant``. Return the outcome if the step was a request."""
    state = session.state
    raise_if_client_closed(state, entry.name)
    if isinstance(step, (Sleep, Pause)):
        await wakeup.wait(step.until - now_seconds())
        raise_if_client_closed(state, entry.name)
    elif isinstance(step, SendRequest):
        seconds = state.seconds_for_claim(claim, step.give_up_at)
        outcome = await _send_request(session, claim, step.join, seconds)
        if not isinstance(outcome, tuple):
            raise_if_client_closed(state, entry.name)  # closing may have withdrawn the claim
        return outcome
    elif isinstance(step, KeepPlace):
        session.keep_alive(claim)
    else:
        logging = session.start(session.in_thread(claim.bound, log_holder, state, claim))
        logging.add_done_callback(retrieve_exception)
    return None


def _give_up(session: Session, claim: Claim) -> asyncio.Future[None] | None:
    """End a claim, and begin to withdraw it without waiting for the server.

    Returns:
        A future that is done when the withdrawal has ended, or None if the loop sends no request.
    """
    state = session.state
    session.discard(claim)
    if not claim.may_exist or session.closed or session.loop.is_closed():
        give_up(state, claim, reachable=False)
        return None
    stop_waiting(state, claim)
    ended: asyncio.Future[None] = session.loop.create_future()

    def on_end(succeeded: bool) -> None:
        if not succeeded:
            withdraw_later(state, claim)
        state.end_withdrawal(claim)
        session.finish(ended)

    seconds = min(WITHDRAW_SECONDS, state.request_seconds(claim.lease_seconds))
    session.calls.withdraw(claim, seconds, on_end)
    return ended


class Release:
    """A release that has already begun. Await it to learn whether the lock had been lost.

    There is no mutex. Any thread may set ``_error`` and then ``_done`` through :meth:`end`. A task
    appends to ``_waiters`` and then checks ``_done`` again, so it cannot miss the end.
    """

    __slots__ = ("_done", "_error", "_session", "_waiters")

    def __init__(self, session: Session | None) -> None:
        self._session = session
        self._done = False
        self._error: BaseException | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @classmethod
    def ended(cls, error: BaseException | None) -> Release:
        """Return a release that has already ended, with this error if there is one."""
        release = cls(None)
        release.end(error)
        return release

    def end(self, error: BaseException | None) -> None:
        """Record that the release has ended, and wake whoever awaits it. Any thread may call it."""
        self._error = error
        self._done = True
        for waiter in self._waiters:
            assert self._session is not None
            self._session.finish(waiter)

    def __await__(self) -> Generator[Any, None, None]:
        if not self._done:
            assert self._session is not None
            waiter = self._session.loop.create_future()
            self._waiters.append(waiter)
            if not self._done:  # another thread may have ended the release in the meantime
                yield from waiter
        error = self._error
        try:
            if error is not None:
                raise error
        finally:
            del error  # avoids a reference cycle through the traceback

    def __bool__(self) -> NoReturn:
        raise TypeError("release() has no result to test as true or false: await it")


def release(
    state: ClientState, session: Session | None, hold: Hold, keep_seconds: float
) -> Release:
    """End a hold at its outermost release, and begin to send the request.

    Without a ``session``, the heartbeat sends the request. The lock stays closed to everybody for
    ``keep_seconds`` afterwards.
    """
    if hold.state is not _HELD or now_seconds() >= hold.deadline:
        lost = release_lost(state, hold)
        if lost is not None:
            return Release.ended(unless_checked(hold, lost))
    if not end_here(state, hold, keep_seconds):
        return Release.ended(None)  # a thread that closes the client is releasing it
    if session is None:
        release_in_background(state, hold, None)
        return Release.ended(None)
    pending = Release(session)
    try:
        if hold.claim.cohort is not None and hold.claim.cohort.pass_on(hold):
            state.scheduler.discard(hold)
            pending.end(None)
            return pending
        on_response = partial(_finish_release, state, hold, pending)
        session.calls.release(hold, state.request_seconds(hold.lease_seconds), on_response)
    except BaseException as error:
        release_in_background(state, hold, error)
        raise
    return pending


def _finish_release(
    state: ClientState, hold: Hold, pending: Release, response: ReleaseResponse | BaseException
) -> None:
    error = None
    try:
        if isinstance(response, BaseException):
            release_in_background(state, hold, response)
            return
        state.scheduler.discard(hold)  # a thread that closes the client waits for this
        error = unless_checked(hold, error_of_response(state, hold, response))
        if error is None and hold.reported_at_risk:
            report_safe(state, hold)
    finally:
        pending.end(error)  # even if a log handler has raised an exception


def release_nested(state: ClientState, hold: Hold) -> Release:
    """Remove one level from a hold. The result has already ended."""
    try:
        holding.release_nested(state, hold)
    except LockLostError as error:
        return Release.ended(error)
    return Release.ended(None)


async def detach(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """Detach a hold, which the server then keeps for ``lease_seconds``. Return its secret."""
    session = session_of(state)
    seconds = state.request_seconds(hold.lease_seconds)
    with detaching(state, hold, lease_seconds) as secret:
        response = await session.in_thread(hold.bound, hold.bound.release, hold, seconds, 2)
        raise_unless_none(error_of_response(state, hold, response))
    return secret
