"""How a thread acquires a lock that it does not hold: at once if it is free, or after a wait.

:func:`acquire` asks the server with :func:`ask`, and :func:`enter` makes its grant a hold. Only if
the lock is not free, a :class:`ThreadWait` waits for the grant.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import TypeGuard

from fencedlock._core.backend import Busy, ClaimResponse, Detail, Gone, Grant, LockInfo, Waiting
from fencedlock._core.claims import NOT_OURS_REASON, Claim, Hold, LeaseEvent, LeaseState, Waker
from fencedlock._core.shared_locks import fits
from fencedlock._core.waiting import (
    SLOW_SECONDS,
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
    FencedLockError,
    KindConflictError,
    NotOwnedError,
    WouldDeadlockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import wait_without_mutexes
from fencedlock._platform.process import CopiedProcessError, initialized, reset_if_forked
from fencedlock._platform.wakeup import Wakeup
from fencedlock._runtime import nesting
from fencedlock._runtime.client_state import (
    ClientState,
    HandleSettings,
    LockEntry,
    holds_named,
)
from fencedlock._runtime.cohort import (
    BATCH_REQUEST_SECONDS,
    BATCH_SECONDS,
    ENTRY_SECONDS,
    FIRST_LOOK_SECONDS,
    LOOK_SECONDS,
)
from fencedlock._runtime.holding import (
    detached_by,
    forget,
    release_unused,
    report_lost,
    report_owner_ended,
)
from fencedlock._runtime.owners import (
    Owner,
    TaskOwner,
    current_owner,
    new_claim_id,
    raise_if_patched_too_late,
    this_thread,
)
from fencedlock._runtime.reporting import callback_thread, log_end_of_wait, log_long_wait
from fencedlock._runtime.takeover import holder_has_ended, take_over

WITHDRAW_SECONDS = 0.25
"""How long a caller that gives up waits for the withdrawal. It goes on in the background then."""

SOON_SECONDS = 0.05
"""The time after which the first lease of a grant by hand-off is extended, because it is short.

A hold that ends earlier saves this request.
"""

LISTENING_SECONDS = 1.0
"""How long the first waiter of a client waits for the channel by which grants arrive.

It goes on without the channel then, and asks the server more often.
"""

MAX_SLEEP_SECONDS = 5.0
"""The time after which a waiting thread wakes and looks whether it runs in a copy of its process.

A signal handler may have made the copy, and nobody wakes the copy's thread.
"""

_NEVER = float("inf")
_RELEASED = LeaseState.RELEASED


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


def needs_window(claim: Claim) -> bool:
    """Return True for a claim that may wait at the server, unless it leads the line of an RLock.

    The other claims of such a line get here when they all leave it, as they do in an outage.
    """
    is_leader = claim.lines is not None and claim.lines.leaders.get(claim.bound.name) is claim
    return claim.blocking and not (is_leader or claim.detached)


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


def enter(settings: HandleSettings, owner: Owner, claim: Claim, grant: Grant) -> bool:  # noqa: C901, PLR0912
    """Make the grant a hold. False if it lapsed on its way to us, and must not be used."""
    state = settings.state
    token, deadline, abandoned, brief = grant
    claim.has_entered = True  # before the clock is read: see Session.take_back
    now = now_seconds()
    beat_after = claim.lease_seconds / 3
    if brief:
        if claim.may_exist:
            state.backend.saw(claim.bound.name, token, now)
        elif now > claim.batch_until + ENTRY_SECONDS:
            return False  # it was passed on too long ago
        beat_after = min(SOON_SECONDS, (deadline - now) / 3)
    if deadline <= now:
        return False
    holds = settings.entry.holds
    hold = Hold(claim, token, deadline, abandoned, settings.handle, holds)
    if claim.permit_request is not None:
        if claim.allocations[token].limit > claim.permit_request.limit.value:
            return False  # the limit was lowered, and the server did not know that yet
        if owner.thread is not None:  # a permit counts only in a statement: it may be handed on
            hold.begin(now)
            nesting.enclose(hold)
    elif claim.predecessor is not None and not claim.may_exist:
        hold.follow(claim.predecessor)
    elif claim.batch_until > now + BATCH_SECONDS:
        claim.batch_until = now + BATCH_SECONDS
    if owner.thread is owner:
        settings.entry.entered.set((claim.id, 1))
    elif isinstance(owner, TaskOwner):
        owner.at_end(hold, partial(report_owner_ended, state))
    else:
        if owner.is_candidate:
            beat_after = min(beat_after, hold.next_renewal_seconds(now))
        hold.acquirer = current_owner()
        _supersede(settings, holds.get(owner.id), hold.acquirer)
    if settings.max_hold_seconds is not None:
        hold.limit(settings.max_hold_seconds, now, beat_after if brief else 0.0)
        beat_after = min(beat_after, hold.next_renewal_seconds(now))
    holds[owner.id] = hold
    state.heartbeat.begin(hold, beat_after, now + beat_after)
    # Whoever closes the client, or the claim at the exit, sets this first, and looks for holds
    # then. So one of us sees the other.
    if state.closed or claim.closed:
        forget(state, hold)
        return False
    state.claims.pop(claim.id, None)  # only now, so that who closes finds the claim or the hold
    if claim.window is not None:
        claim.window.leave(claim)
    if claim.wakeup is not None:  # it has waited, so the heartbeat may know it
        state.heartbeat.discard(claim)
        if claim.logged_at:
            log_end_of_wait(claim, "has got")
    settings.latest = hold
    if state.statistics is not None and claim.began_at:
        state.statistics._entered(settings, hold, now)
    return True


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


def no_such_hold(settings: HandleSettings) -> NotOwnedError:
    """Return the error for a secret without a hold."""
    name = settings.entry.name
    return NotOwnedError(
        f"no hold of lock {name!r} can be attached with this secret: it belongs to another lock, "
        "it was used before, or the lease has ended meanwhile",
        lock=name,
    )


def _supersede(settings: HandleSettings, before: Hold | None, acquirer: Owner) -> None:
    """Keep the hold that this handle had before for whoever acquired it.

    It was lost, because somebody else has the lock now. It is still to be released.
    """
    lost = settings.superseded
    if before is not None and before.acquirer is not None and before.state is not _RELEASED:
        report_lost(settings.state, before, LeaseEvent.NOT_OURS, NOT_OURS_REASON)
        for owner_id, hold in lost.copy().items():
            if hold.acquirer is None or not hold.acquirer.alive():
                lost.pop(owner_id, None)
        lost[before.acquirer.id] = before
    lost.pop(acquirer.id, None)


def leave(settings: HandleSettings, claim: Claim) -> None:
    """Take back what enter did, if Ctrl-C came in its middle."""
    for hold in list(settings.entry.holds.values()):
        if hold.claim is claim:
            forget(settings.state, hold)


def give_up(state: ClientState, claim: Claim, *, reachable: bool = True) -> bool:
    """Remove a claim that nobody waits for any more from the server. False if that had no answer.

    Without ``reachable``, or if the server does not answer at once, the background does it.
    """
    seconds = state.request_seconds(claim.lease_seconds)
    try:
        stop_waiting(state, claim)
        if not claim.may_exist:
            return reachable
        if reachable:
            claim.bound.withdraw(claim, min(WITHDRAW_SECONDS, seconds))
            return True
        withdraw_later(state, claim)
    except FencedLockError:
        withdraw_later(state, claim)
    except BaseException:
        claim.closed = True
        state.claims.pop(claim.id, None)
        leave_line(state, claim)
        withdraw_later(state, claim)
        raise
    finally:
        state.leaving.discard(claim)
    return False


def stop_waiting(state: ClientState, claim: Claim) -> None:
    """End a claim here. The caller withdraws it, and then removes it from ``state.leaving``."""
    with state.mutex:
        claim.closed = True
        state.leaving.add(claim)
        state.claims.pop(claim.id, None)
    state.heartbeat.discard(claim)
    leave_line(state, claim)
    log_end_of_wait(claim, "has stopped waiting for")


def leave_line(state: ClientState, claim: Claim) -> None:
    """Take a claim that was given up out of its line, and release what was passed to it."""
    if claim.window is not None:
        claim.window.leave(claim)
    if claim.lines is not None:
        claim.lines.leave(claim)
        before = claim.predecessor
        if before is not None and before.passed_to == claim.id:
            release_unused(state, before)


def withdraw_later(state: ClientState, claim: Claim) -> None:
    """Have the background remove the claim from the server."""
    action = partial(claim.bound.withdraw, claim)
    state.heartbeat.clean_up(
        f"the withdrawal of a claim on lock {claim.bound.name!r}",
        action,
        state.expires_at(claim),
        claim.bound,
    )


def record_failure(
    error: BackendError, state: ClientState, claim: Claim, *, may_exist: bool
) -> TypeGuard[BackendUnavailableError]:
    """Name the lock in the error of a question. Return True if the claim may ask again.

    ``may_exist`` is what the claim knew before the question.
    """
    if isinstance(error, BackendUnavailableError):
        if not error.sent:
            claim.may_exist = may_exist
        if not state.closed:
            state.outage.began(error, state.backend.server_of(claim.bound))
        if claim.lines is not None and claim.lines.leaders.get(claim.bound.name) is claim:
            for each in claim.lines.of(claim.bound.name):
                each.wake()  # otherwise their outage timeouts would run one after another
    if error.lock is None:
        error.lock, error.owner = claim.bound.name, claim.id
        error.args = (f"lock {error.lock!r}: {error.args[0]}", *error.args[1:])
    if not isinstance(error, BackendUnavailableError):
        return False
    if claim.window is not None:
        claim.window.failed(claim, error)
    return True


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


def raise_if_client_closed(state: ClientState, name: str) -> None:
    """Raise AcquireCancelledError if the client was closed during this acquisition."""
    if state.closed:
        raise AcquireCancelledError(
            f"the acquisition of {name!r} ended because its client was closed", lock=name
        )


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


def log_holder(state: ClientState, claim: Claim, deadline: float) -> None:
    """Log who holds the lock that a claim waits for. Asks the server.

    One waiter of a crowd does so. The answer contains the whole queue, so if each of a thousand
    waiters asked, the server would have time for nothing else.
    """
    entries, now = state.entries_of(claim.bound.name), now_seconds()
    with state.mutex:
        for entry in entries[:1]:
            if now < entry.slow_until:
                return
            entry.slow_until = now + SLOW_SECONDS
    claim.logged_at = now
    info: LockInfo | FencedLockError
    try:
        info = claim.bound.inspect(state.seconds_for_claim(claim, deadline), Detail.NO_LEASES)
    except FencedLockError as error:
        info = error
    log_long_wait(claim, info)


class Cancellation:
    """An object by which another thread ends an acquisition.

    ``lock.acquire(cancel=cancellation)`` raises AcquireCancelledError once :meth:`cancel` was
    called. One object may serve any number of acquisitions, at the same time or one after another.
    It stays cancelled.
    """

    def __init__(self) -> None:
        # There is no mutex, because a signal handler may call cancel() at any moment.
        self._wakeups: set[Waker] = set()
        self._cancelled = False

    @property
    def cancelled(self) -> bool:
        """True once :meth:`cancel` was called."""
        return self._cancelled

    def cancel(self) -> None:
        """End every acquisition that waits with this object, and every later one.

        They raise AcquireCancelledError.
        """
        self._cancelled = True
        for wakeup in self._wakeups.copy():
            wakeup.wake()

    def raise_if_cancelled(self, name: str) -> None:
        """Raise AcquireCancelledError for the lock of this name if :meth:`cancel` was called."""
        if self._cancelled:
            raise AcquireCancelledError(f"the acquisition of {name!r} was cancelled", lock=name)

    def _attach(self, wakeup: Waker) -> None:
        self._wakeups.add(wakeup)

    def _detach(self, wakeup: Waker) -> None:
        self._wakeups.discard(wakeup)


SUSPICION_SECONDS = 0.1
"""The length of a wait after which it is looked whether this thread waits for itself.

That may take a request, and most waits are shorter.
"""


def raise_if_deadlocked(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if another owner of this thread holds the lock.

    Any thread may release a :class:`fencedlock.Lock`, but only tasks release one of
    ``fencedlock.asyncio``, and those of this thread's event loop do not run while the thread waits.
    """
    owner, stuck = claim.owner, []
    for hold in _holds_against(entry, claim):
        holder = hold.acquirer or hold.owner
        if _is_in_thread(hold, owner) or (
            hold.claim.loop is not None
            and holder.alive()
            and holder.thread is current_owner().thread
            and _is_valid(hold)
        ):
            stuck.append(hold)
    if stuck and not _has_room_beside(stuck, claim):
        raise _deadlock(stuck[0], f"{(stuck[0].acquirer or stuck[0].owner).name()} of this thread")


def _has_room_beside(holds: list[Hold], claim: Claim) -> bool:
    """Return True if the permits that others hold are enough for a claim."""
    if claim.permit_request is None or claim.permit_request.permits < 1:
        return False
    return fits(
        claim.permit_request.permits,
        [hold.permits for hold in holds],
        claim.permit_request.limit.value,
    )


def _holds_against(entry: LockEntry, claim: Claim) -> list[Hold]:
    """Return the holds of this client that a claim may have to wait for."""
    if claim.permit_request is None:
        return list(entry.holds.values())
    if claim.permit_request.permits > 0 and not entry.state.sessions:
        return []  # any thread may release the permit of a thread, and there may be thousands
    sides = entry.state.entries_of(entry.name)
    holds = [hold for side in sides for hold in list(side.holds.values())]
    return [hold for hold in holds if hold.owner is not claim.owner]  # a writer may read


def raise_if_held_by_thread_of_loop(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if the thread has acquired the lock before it began to run the loop.

    It can't release the lock while the loop runs. Other tasks can, so a task may wait for them.
    """
    thread = this_thread.owner
    for side in [entry] if claim.permit_request is None else entry.state.entries_of(entry.name):
        hold = side.holds.get(thread.id)
        if hold is not None and _is_in_thread(hold, thread):
            raise WouldDeadlockError(
                f"lock {entry.name!r} is held by {thread.name()}, which runs this event loop "
                "and can't release it while a task waits",
                lock=entry.name,
                owner=hold.claim_id,
            )


def raise_if_held_by_another_client(state: ClientState, claim: Claim) -> None:
    """Raise WouldDeadlockError if this thread holds the lock that it waits for by another client.

    The server is asked only if another client of this process holds a lock of this name in this
    thread, because that may be the lock of another server.
    """
    for entry, hold in holds_named(claim.bound.name):
        if entry.state is not state and _is_in_thread(hold, claim.owner):
            try:
                info = claim.bound.inspect(state.request_seconds(claim.lease_seconds))
            except FencedLockError:
                return  # the wait goes on, and reports what is wrong with the server
            if any(each.owner == hold.claim_id for each in info.holders):
                raise _deadlock(hold, f"{hold.owner.name()} by another client of its server")


def _is_in_thread(hold: Hold, owner: Owner) -> bool:
    return owner.thread is not None and hold.owner.thread is owner.thread and _is_valid(hold)


def _is_valid(hold: Hold) -> bool:
    return hold.is_active() and now_seconds() < hold.deadline


def _deadlock(hold: Hold, holder: str) -> WouldDeadlockError:
    return WouldDeadlockError(
        f"lock {hold.bound.name!r} is held by {holder}, which can't release it while this call "
        "waits. In an event loop, wait in another thread (asyncio.to_thread); otherwise use one "
        "client for each server",
        lock=hold.bound.name,
        owner=hold.claim_id,
    )
