"""How a thread acquires a lock."""

from __future__ import annotations

import threading
from functools import partial

from fencedlock._core.claims import Claim
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, Waiting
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
    AcquireCancelledError,
    BackendError,
    BackendUnavailableError,
    KindConflictError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.greenlets import raise_if_patched_too_late
from fencedlock._platform.interrupts import wait_without_mutexes
from fencedlock._platform.process import CopiedProcessError, initialized, reset_if_forked
from fencedlock._platform.wakeup import Wakeup
from fencedlock._runtime import nesting
from fencedlock._runtime.acquiring import (
    _NEVER,
    LISTENING_SECONDS,
    enter,
    leave,
    log_holder,
    needs_window,
    no_such_hold,
    raise_if_client_closed,
    record_failure,
)
from fencedlock._runtime.callbacks import callback_thread
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.client_state import (
    ClientState,
    HandleSettings,
    LockEntry,
)
from fencedlock._runtime.cohort import (
    BATCH_REQUEST_SECONDS,
    FIRST_LOOK_SECONDS,
    LOOK_SECONDS,
)
from fencedlock._runtime.deadlocks import (
    raise_if_deadlocked,
    raise_if_held_by_another_client,
)
from fencedlock._runtime.detaching import detached_by
from fencedlock._runtime.owners import Owner, current_owner, new_claim_id
from fencedlock._runtime.takeover import holder_has_ended, take_over
from fencedlock._runtime.withdrawing import give_up

MAX_SLEEP_SECONDS = 5.0
"""The time after which a waiting thread wakes and looks whether it runs in a copy of its process.

A signal handler may have made the copy, and nobody wakes the copy's thread.
"""


def acquire(  # noqa: C901, PLR0912, PLR0915 - one loop with all ways out
    settings: HandleSettings,
    owner: Owner,
    timeout_seconds: float,
    cancel: Cancellation | None,
    detached: str = "",
) -> bool:
    """Acquire for the calling thread, whose owner does not hold the lock. True if it holds it now.

    A timeout of 0 means one try. With ``detached``, attach the hold of this name on the server.
    """
    state = settings.state
    raise_if_patched_too_late()
    if state.at_exit:
        raise_if_ended(state, settings.entry.name, None)
    elif state.closed:
        state.raise_if_closed()
    blocking, ended, statistics = timeout_seconds > 0, "", state.statistics
    began_at = 0.0 if statistics is None else now_seconds()
    deadline = now_seconds() + timeout_seconds if timeout_seconds != _NEVER else _NEVER
    previous = None
    has_waited = False
    may_take_over = state.takes_over
    if cancel is not None:
        cancel.raise_if_cancelled(settings.entry.name)
    while True:
        claim = Claim(
            new_claim_id(state.client_id, owner.id),
            settings.entry.bound,
            owner,
            settings.lease_seconds,
            settings.fair,
            blocking,
        )
        if began_at:
            claim.began_at = began_at
        response: Outcome | None = None
        try:
            if detached:
                claim.detached = detached
            elif blocking and not settings.fair:
                claim.lines, claim.batch_until = state.lines, now_seconds() + BATCH_REQUEST_SECONDS
                if state.lines.leaders.setdefault(settings.entry.name, claim) is not claim:
                    response = ThreadWait(settings.entry, claim, deadline, cancel).in_line()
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
            # A client's only claim needs no window, so a free lock pays nothing for it.
            if state.claims and response is None and needs_window(claim):
                size = state.backend.window_size
                if not state.windows.admits(claim, size, has_waited=has_waited):
                    response = ThreadWait(settings.entry, claim, deadline, cancel).in_window()
            if response is None:
                seconds = (
                    settings.request_seconds
                    if deadline == _NEVER or not blocking
                    else state.seconds_for_claim(claim, deadline)
                )
                response = ask(state, claim, blocking and state.listening, seconds)
            grant = (
                response
                if type(response) is tuple
                else _wait(settings, claim, response, deadline, cancel)
            )
            if grant is not None and enter(settings, owner, claim, grant):
                return True
            has_waited = claim.issued is not None
            give_up(state, claim)
        except CopiedProcessError:
            reset_if_forked()  # by a fork in C, which told nobody
            owner = owner if owner.kind == "handle" else current_owner()
            continue
        except BaseException as error:
            leave(settings, claim)
            give_up(state, claim, reachable=not isinstance(error, BackendUnavailableError))
            if may_take_over and isinstance(error, KindConflictError):
                may_take_over = False
                take_over(state, claim.bound)  # a deploy may have killed the other kind's holder
                continue
            if statistics is not None:
                statistics._failed(claim, error)
            raise
        if grant is None and (detached or not claim.spent or now_seconds() >= deadline):
            if claim.holder_id == ended or not holder_has_ended(state, claim):
                if statistics is not None:
                    statistics._failed(claim, None)
                return False
            take_over(state, claim.bound)
            ended, blocking = claim.holder_id, False
        # The client was closed, or the grant lapsed on its way. In the second case, ask anew.
        raise_if_ended(state, settings.entry.name, cancel)


def ask(
    state: ClientState, claim: Claim, join: bool, timeout_seconds: float
) -> ClaimResponse | BackendUnavailableError:
    """Ask for the lock once. With ``join``, take a place in its queue if it is not free."""
    before = claim.may_exist
    try:
        if join and not state.listening:
            began_at = now_seconds()
            state.listen(min(timeout_seconds, LISTENING_SECONDS))
            timeout_seconds = state.seconds_for_claim(claim, began_at + timeout_seconds)
        # Whoever closes the client has set this before, and then looks for claims.
        state.claims[claim.id] = claim
        if state.closed:
            raise_if_client_closed(state, claim.bound.name)
        claim.may_exist = True
        response = claim.bound.acquire(claim, join, timeout_seconds)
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


def _wait(
    settings: HandleSettings,
    claim: Claim,
    outcome: Outcome,
    deadline: float,
    cancel: Cancellation | None,
) -> Grant | None:
    """Wait for a grant after this outcome of the first question. None if there is none in time."""
    if claim.closed:  # by a time-out in the line, by closing the client, or by the exit
        raise_if_ended(settings.state, settings.entry.name, cancel)
        claim.spent = True
        return None
    if claim.blocking and (settings.entry.holds or claim.permit_request) and not claim.detached:
        raise_if_deadlocked(settings.entry, claim)
    if claim.blocking:
        settings.state.heartbeat.watch_soon()
    return ThreadWait(settings.entry, claim, deadline, cancel).for_grant(outcome)


def attach(settings: HandleSettings, owner: Owner, secret: str) -> None:
    """Take over the detached hold of this secret, for this owner."""
    if not acquire(settings, owner, _NEVER, None, detached_by(secret)):
        raise no_such_hold(settings)


def raise_if_ended(state: ClientState, name: str, cancel: Cancellation | None) -> None:
    """Raise AcquireCancelledError if this acquisition was cancelled, or the client was closed."""
    if cancel is not None:
        cancel.raise_if_cancelled(name)
    if state.at_exit and threading.current_thread().daemon:
        if callback_thread.makes_calls:  # the end of the interpreter waits for it
            raise AcquireCancelledError(
                f"the acquisition of {name!r} ended because the interpreter ends", lock=name
            )
        # The interpreter ends without this thread, whose error would only be a traceback.
        threading.Event().wait()
    raise_if_client_closed(state, name)


class ThreadWait:
    """Waits in the calling thread, by the steps of :mod:`fencedlock._core.waiting`."""

    def __init__(
        self, entry: LockEntry, claim: Claim, deadline: float, cancel: Cancellation | None
    ) -> None:
        self._entry = entry
        self._state = state = entry.state
        self._claim = claim
        self._wakeup = claim.wakeup = Wakeup()
        state.claims[claim.id] = claim
        self._deadline = deadline
        self._cancel = cancel
        # A wait without a limit is interrupted once, to look whether this thread waits for itself.
        self._longest_sleep_seconds: float = (
            SUSPICION_SECONDS if deadline == _NEVER else MAX_SLEEP_SECONDS
        )

    def in_line(self) -> ClaimResponse | None:  # noqa: C901
        """Wait for the other threads of the client. Return None if this one has to ask."""
        claim, state, lines, looks = self._claim, self._state, self._state.lines, 0
        if claim.owner.thread is not claim.owner:
            return None  # a task blocks its loop, and may wait for another task there
        try:
            if self._cancel is not None:
                self._cancel._attach(self._wakeup)
            more_seconds = lines.join(claim)
            while True:
                if self._cancel is not None or state.closed or state.at_exit:
                    self._raise_if_ended()
                now = now_seconds()
                left = self._deadline - now
                if (
                    left <= 0
                    or state.is_away(claim.bound)
                    or not lines.stays(claim, now, self._deadline)
                ):
                    return lines.step_out(claim, now, self._deadline)
                if looks == 0:
                    self._wakeup.sleep(min(left, FIRST_LOOK_SECONDS + more_seconds))
                else:
                    raise_if_deadlocked(self._entry, claim)
                    if looks == 1 and left == _NEVER:
                        raise_if_held_by_another_client(state, claim)
                    seconds = min(left, LOOK_SECONDS + more_seconds)
                    wait_without_mutexes(partial(self._wakeup.sleep, seconds))
                if not initialized[0] or lines is not state.lines:
                    raise_if_ended(state, claim.bound.name, None)
                    raise CopiedProcessError
                looks += 1
                if claim.predecessor is not None and not claim.closed:
                    return lines.step_out(claim, now, self._deadline)
        finally:
            if self._cancel is not None:
                self._cancel._detach(self._wakeup)

    def in_window(self) -> ClaimResponse | None:
        """Wait in the line of the claim's window. Return None if the claim has to ask."""
        claim, state = self._claim, self._state
        assert claim.window is not None
        raise_if_deadlocked(self._entry, claim)
        if self._deadline == _NEVER:
            raise_if_held_by_another_client(state, claim)
        try:
            if self._cancel is not None:
                self._cancel._attach(self._wakeup)
            for step in claim.window.wait(claim, self._deadline, state.outage_timeout):
                self._raise_if_ended()
                if isinstance(step, Stalled):
                    nesting.review(self._entry, claim, step)
                else:
                    seconds = min(step.until - now_seconds(), MAX_SLEEP_SECONDS)
                    wait_without_mutexes(partial(self._wakeup.wait, seconds))
                self._raise_if_ended()
        finally:
            if self._cancel is not None:
                self._cancel._detach(self._wakeup)
        return Gone() if claim.closed else None

    def for_grant(self, outcome: Outcome) -> Grant | None:
        """Return the grant, after this outcome of the first question.

        Returns None if the lock is busy and the claim may not wait, or not any longer, or if the
        claim is spent. Raises AcquireCancelledError, and BackendUnavailableError if the server
        stays away.
        """
        if self._cancel is None:
            if type(outcome) is Waiting:
                grant = self._sleep_once(outcome)
                if grant is not None:
                    return grant
            return self._take_steps(outcome)
        self._cancel._attach(self._wakeup)
        try:
            return self._take_steps(outcome)
        finally:
            self._cancel._detach(self._wakeup)

    def _sleep_once(self, response: Waiting) -> Grant | None:
        """Sleep after the answer "wait", and return the grant if it has come by then.

        Twin of the first sleep of :func:`wait_for_grant`, spelt out because it is on the way of
        each hand-off. If there is no grant, the steps begin with the same answer.
        """
        claim, state = self._claim, self._state
        with state.mutex:
            claim.waiting(response)
        if claim.grant is None and not claim.must_poll:
            self._sleep(min(claim.first_keepalive_at, claim.recheck_at, self._deadline))
        return claim.grant

    def _take_steps(self, outcome: Outcome) -> Grant | None:
        claim, state = self._claim, self._state
        steps = wait_for_grant(
            claim,
            outcome,
            self._deadline,
            state.outage_timeout,
            now_seconds,
            join=claim.blocking and state.listening,
        )
        response: Outcome | None = None
        while True:
            try:
                with state.mutex:
                    step = steps.send(response)
            except StopIteration as stop:
                grant: Grant | None = stop.value
                return grant
            response = self._take(step)
            # A grant stays, so a thread that was woken by it needs no mutex to see it.
            if claim.grant is not None and response is None:
                return claim.grant

    def _take(self, step: Step) -> Outcome | None:
        claim, state = self._claim, self._state
        if isinstance(step, Sleep):
            wait_without_mutexes(partial(self._sleep, step.until))
        elif isinstance(step, Ask):
            self._raise_if_ended()
            outcome = ask(state, claim, step.join, state.seconds_for_claim(claim, step.give_up_at))
            if not isinstance(outcome, tuple):
                self._raise_if_ended()  # closing the client withdraws its claims
            return outcome
        elif isinstance(step, KeepPlace):
            state.heartbeat.add(claim, 0.0)
        elif isinstance(step, Pause):
            self._wakeup.wait(step.until - now_seconds())
            self._raise_if_ended()
        elif isinstance(step, Stalled):
            if nesting.review(self._entry, claim, step):
                nesting.raise_if_parents_wait(self._entry, claim)
        else:
            log_holder(state, claim, self._deadline)
        return None

    def _sleep(self, until: float) -> None:
        claim, state = self._claim, self._state
        if self._cancel is not None or state.closed or state.at_exit:
            self._raise_if_ended()
        seconds, longest = until - now_seconds(), self._longest_sleep_seconds
        state.backend.wait(claim, self._wakeup, seconds if seconds < longest else longest)  # noqa: FURB136
        if longest == SUSPICION_SECONDS and claim.grant is None:
            self._longest_sleep_seconds = MAX_SLEEP_SECONDS
            raise_if_held_by_another_client(state, claim)
        self._raise_if_copied()
        if self._cancel is not None or state.closed or state.at_exit:
            self._raise_if_ended()

    def _raise_if_copied(self) -> None:
        """Raise CopiedProcessError if a signal handler has forked in the middle of the wait.

        The claim belongs to the original process, and the copy makes a new claim.
        """
        if not initialized[0] or not self._claim.id.startswith(f"{self._state.client_id}/"):
            raise CopiedProcessError

    def _raise_if_ended(self) -> None:
        self._raise_if_copied()
        raise_if_ended(self._state, self._claim.bound.name, self._cancel)


SUSPICION_SECONDS = 0.1
"""The length of a wait after which it is looked whether this thread waits for itself.

That may take a request, and most waits are shorter.
"""
