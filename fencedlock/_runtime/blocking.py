"""How a thread acquires a lock. ``asyncio/_operations.py`` does the same for a task.

:func:`acquire` sends one request, which is all that a free lock needs. If the lock is busy, a
:class:`ThreadWait` blocks the thread until the lock is granted.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from fencedlock._core.claims import Claim
from fencedlock._core.failures import was_sent
from fencedlock._core.owners import Owner
from fencedlock._core.responses import ClaimResponse, Gone, Grant, Waiting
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
from fencedlock._platform.greenlets import raise_if_patched_too_late
from fencedlock._platform.interrupts import wait_without_mutexes
from fencedlock._platform.process import initialized
from fencedlock._platform.wakeup import Wakeup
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
from fencedlock._runtime.callbacks import is_callback_thread
from fencedlock._runtime.cancellation import (
    Cancellation,
    raise_if_cancelled,
    subscribe,
    unsubscribe,
)
from fencedlock._runtime.client_state import ClientState, LockEntry
from fencedlock._runtime.cohort import CHECK_SECONDS, FIRST_CHECK_SECONDS
from fencedlock._runtime.deadlocks import raise_if_deadlocked
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.takeover import take_over
from fencedlock._runtime.windows import Window
from fencedlock._runtime.withdrawing import give_up
from fencedlock.errors import (
    AcquireCancelledError,
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
)

MAX_SLEEP_SECONDS = 5.0
"""The longest single sleep of a waiting thread."""

_T = TypeVar("_T")


def acquire(  # noqa: C901, PLR0912 - one loop with all ways out
    settings: HandleSettings,
    owner: Owner,
    timeout_seconds: float,
    cancel: Cancellation | None,
    detached: str = "",
) -> bool:
    """Acquire a lock that ``owner`` does not hold yet. Return False if the time runs out.

    For ``timeout_seconds`` and ``detached``, see :class:`Acquisition`.
    """
    state = settings.state
    entry = settings.entry
    raise_if_patched_too_late()
    if state.at_exit:
        raise_if_ended(state, entry.name, None)
    elif state.closed:
        state.raise_if_closed()
    if cancel is not None:
        raise_if_cancelled(cancel, entry.name)
    acquisition = Acquisition(settings, timeout_seconds, detached)
    deadline = acquisition.deadline
    while True:
        claim = acquisition.new_claim(owner, state.client_id)
        outcome: Outcome | None = None
        try:
            if claim.blocking and not (claim.fair or detached):
                if not state.cohorts.try_to_lead(claim):
                    outcome = ThreadWait(entry, claim, deadline, cancel).in_cohort()
            elif settings.permit_request is not None:
                outcome = acquisition.request_permits(claim, settings.permit_request)
            # A client's only claim needs no window, so an uncontended lock does not pay for one.
            if outcome is None and state.claims:
                window = acquisition.join_window(claim, state.windows)
                if window is not None:
                    outcome = ThreadWait(entry, claim, deadline, cancel).in_backlog(window)
            if outcome is None:
                join = claim.blocking and state.listening
                outcome = send_request(state, claim, join, acquisition.first_request_seconds(claim))
            grant = (
                outcome
                if type(outcome) is tuple
                else _wait(entry, claim, outcome, deadline, cancel)
            )
            has_entered = grant is not None and enter(settings, owner, claim, grant)
            if is_inherited(state, claim):
                raise forked_in_handler(entry.name)
            if has_entered:
                return True
            give_up(state, claim)
        except BaseException as error:
            undo_enter(settings, claim)
            if is_inherited(state, claim):
                raise  # a withdrawal would take the lock away from the parent
            give_up(state, claim, reachable=not isinstance(error, BackendUnavailableError))
            if not acquisition.retries_after_error(claim, error):
                raise
            take_over(state, claim.bound)
            continue
        if grant is None and acquisition.is_over(claim):
            if not acquisition.retries_after_timeout(claim):
                return False
            take_over(state, claim.bound)
        raise_if_ended(state, entry.name, cancel)


def send_request(state: ClientState, claim: Claim, join: bool, timeout_seconds: float) -> Outcome:
    """Request the lock once. An error that allows a retry is returned instead of raised."""
    existed_before = claim.may_exist
    try:
        if join and not state.listening:
            began_at = now_seconds()
            state.listen(min(timeout_seconds, LISTENING_SECONDS))
            timeout_seconds = state.seconds_for_claim(claim, began_at + timeout_seconds)
        before_request(state, claim)
        response = claim.bound.acquire(claim, join, timeout_seconds)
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


def _wait(
    entry: LockEntry, claim: Claim, outcome: Outcome, deadline: float, cancel: Cancellation | None
) -> Grant | None:
    """Wait for a grant after the first request has brought none. None if the claim ends first."""
    state = entry.state
    if claim.closed:  # it has timed out inside the process, or the client is closing
        raise_if_ended(state, entry.name, cancel)
        claim.mark_spent()
        return None
    if claim.blocking:
        if (entry.holds or claim.shared) and not claim.detached:
            raise_if_deadlocked(entry, claim)
        if state.takes_over:
            state.scheduler.check_liveness_soon()
    return ThreadWait(entry, claim, deadline, cancel).for_grant(outcome)


def is_inherited(state: ClientState, claim: Claim) -> bool:
    """Return True if the process was forked during the acquisition, and this is the child."""
    return not (initialized[0] and claim.id.startswith(state.client_id))


def forked_in_handler(name: str) -> RuntimeError:
    """Return the error for a child process that has continued an acquisition of its parent."""
    return RuntimeError(
        f"this process was forked while its parent was acquiring lock {name!r}: do not fork in a "
        "signal handler. Set a flag in the handler, and fork after the handler has returned"
    )


def raise_if_ended(state: ClientState, name: str, cancel: Cancellation | None) -> None:
    """Raise AcquireCancelledError if the acquisition was cancelled or the client was closed.

    In a daemon thread, this blocks for ever once the interpreter is exiting. The interpreter does
    not wait for such a thread, and an error would only print a traceback.
    """
    if cancel is not None:
        raise_if_cancelled(cancel, name)
    if state.at_exit and threading.current_thread().daemon:
        if is_callback_thread():  # our exit handler does wait for this thread
            raise AcquireCancelledError(
                f"the acquisition of lock {name!r} was cancelled because the interpreter is "
                "shutting down",
                lock=name,
            )
        threading.Event().wait()
    raise_if_client_closed(state, name)


class ThreadWait:
    """Blocks the calling thread while its claim waits in a cohort, a backlog or the server's queue.

    All public methods raise AcquireCancelledError if the acquisition is cancelled.
    """

    def __init__(
        self, entry: LockEntry, claim: Claim, deadline: float, cancel: Cancellation | None
    ) -> None:
        self._entry = entry
        self._state = entry.state
        self._claim = claim
        self._deadline = deadline
        self._cancel = cancel
        self._wakeup = Wakeup()
        claim.sleeps_on(self._wakeup)
        entry.state.register(claim)

    def in_cohort(self) -> ClaimResponse | None:
        """Wait behind the head of the cohort. Return None if the claim must send a request."""
        owner = self._claim.owner
        if owner.thread is not owner:
            return None  # this call blocks an event loop, and the head may be a task of that loop
        return self._cancellably(self._follow)

    def in_backlog(self, window: Window) -> ClaimResponse | None:
        """Wait in the backlog of a window. Return None if the claim must send a request."""
        raise_if_deadlocked(self._entry, self._claim)
        self._cancellably(partial(self._take_backlog_steps, window))
        return Gone() if self._claim.closed else None

    def for_grant(self, outcome: Outcome) -> Grant | None:
        """Wait for the server, after this outcome of the first request. See ``wait_for_grant``."""
        if self._cancel is not None:
            return self._cancellably(partial(self._take_steps, outcome))
        if type(outcome) is Waiting:
            grant = self._sleep_once(outcome)
            if grant is not None:
                return grant
        return self._take_steps(outcome)

    def _cancellably(self, wait: Callable[[], _T]) -> _T:
        """Call ``wait``, and let the cancellation wake the thread in the meantime."""
        if self._cancel is None:
            return wait()
        try:
            subscribe(self._cancel, self._wakeup)
            return wait()
        finally:
            unsubscribe(self._cancel, self._wakeup)

    def _follow(self) -> ClaimResponse | None:
        claim = self._claim
        state = self._state
        cohorts = state.cohorts
        extra_seconds = cohorts.follow(claim)
        checks = 0
        while True:
            if self._cancel is not None or state.closed or state.at_exit:
                self._raise_if_ended()
            now = now_seconds()
            left = self._deadline - now
            if (
                left <= 0
                or state.is_away(claim.bound)
                or not cohorts.should_wait(claim, now, self._deadline)
            ):
                return cohorts.stop_following(claim, now, self._deadline)
            if checks == 0:  # most waits end in this sleep, which skips the slower checks
                self._wakeup.sleep(min(left, FIRST_CHECK_SECONDS + extra_seconds))
            else:
                raise_if_deadlocked(self._entry, claim)
                seconds = min(left, CHECK_SECONDS + extra_seconds)
                wait_without_mutexes(partial(self._wakeup.sleep, seconds))
            checks += 1
            if cohorts.has_offer(claim) and not claim.closed:
                return cohorts.stop_following(claim, now, self._deadline)

    def _take_backlog_steps(self, window: Window) -> None:
        for step in window.wait(self._claim, self._deadline, self._state.outage_timeout):
            self._raise_if_ended()
            seconds = min(step.until - now_seconds(), MAX_SLEEP_SECONDS)
            wait_without_mutexes(partial(self._wakeup.wait, seconds))
            self._raise_if_ended()

    def _sleep_once(self, response: Waiting) -> Grant | None:
        """Sleep once after a ``Waiting`` response, and return the grant if it has arrived.

        This is a fast twin of the first sleep in ``wait_for_grant``, because every hand-off passes
        through it. If no grant arrives, ``wait_for_grant`` starts over with the same response.
        """
        claim = self._claim
        with self._state.mutex:
            claim.waiting(response)
        if claim.grant is None and not claim.must_poll:
            self._sleep(min(claim.first_keepalive_at, claim.recheck_at, self._deadline))
        return claim.grant

    def _take_steps(self, outcome: Outcome) -> Grant | None:
        claim = self._claim
        state = self._state
        join = claim.blocking and state.listening
        steps = wait_for_grant(
            claim, outcome, self._deadline, state.outage_timeout, now_seconds, join=join
        )
        result: Outcome | None = None
        while True:
            try:
                with state.mutex:
                    step = steps.send(result)
            except StopIteration as stop:
                grant: Grant | None = stop.value
                return grant
            result = self._take(step)
            # A grant is never taken back, so it can be read without the mutex.
            if claim.grant is not None and result is None:
                return claim.grant

    def _take(self, step: Step) -> Outcome | None:
        """Carry out one step. Return the outcome if the step was a request."""
        claim = self._claim
        state = self._state
        if isinstance(step, Sleep):
            wait_without_mutexes(partial(self._sleep, step.until))
        elif isinstance(step, SendRequest):
            self._raise_if_ended()
            seconds = state.seconds_for_claim(claim, step.give_up_at)
            outcome = send_request(state, claim, step.join, seconds)
            if not isinstance(outcome, tuple):
                self._raise_if_ended()  # closing the client may have withdrawn the claim
            return outcome
        elif isinstance(step, KeepPlace):
            state.scheduler.add(claim, 0.0)
        elif isinstance(step, Pause):
            self._wakeup.wait(step.until - now_seconds())
            self._raise_if_ended()
        else:
            log_holder(state, claim)
        return None

    def _sleep(self, until: float) -> None:
        claim = self._claim
        state = self._state
        if self._cancel is not None or state.closed or state.at_exit:
            self._raise_if_ended()
        state.backend.wait(claim, self._wakeup, min(until - now_seconds(), MAX_SLEEP_SECONDS))
        if self._cancel is not None or state.closed or state.at_exit:
            self._raise_if_ended()

    def _raise_if_ended(self) -> None:
        raise_if_ended(self._state, self._claim.bound.name, self._cancel)
