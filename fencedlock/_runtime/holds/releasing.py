"""The rule for a release: how many attempts it gets, and what each response means.

Every hold that ends with a release goes through this module, whoever sends the request: a thread, a
task, ``detach()``, a client that is being closed, or the heartbeat.

1. A caller makes up to :data:`ATTEMPTS` attempts. :func:`send_release` blocks for them, and
   :func:`send_release_in_loop` does not. The heartbeat renews the lease until they have ended.
2. If the server does not know the hold, and has no record that an earlier attempt released it, the
   lock was lost. :func:`read_response` reports the loss, and the caller raises an error.
3. If no attempt gets a response, the caller only logs a warning. The heartbeat retries the release
   until the lease expires, and reports a loss in the same way. See :func:`release_later`.

``loss.py`` handles holds that end without a release.
"""

from collections.abc import Callable, Hashable
from functools import partial

from fencedlock._core.backend import LoopCalls
from fencedlock._core.claims import Hold
from fencedlock._core.info import Detail
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState, lost_before_release
from fencedlock._core.responses import RELEASED, NotOurs, ReleaseResponse, confirms_release
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.log import logger
from fencedlock._runtime.callers.owners import TaskOwner
from fencedlock._runtime.holds.loss import is_lost, lock_for_on_lost, report_lost, report_safe
from fencedlock._runtime.state.cleanups import Renew
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._transport.failures import is_final
from fencedlock._transport.retries import MIN_REQUEST_SECONDS
from fencedlock._transport.stalls import Attempt
from fencedlock.errors import BackendUnavailableError, FencedLockError, LockLostError

ATTEMPTS = 2
"""How many attempts a caller makes. After a failover, only the second has a working connection."""

type Outcome = ReleaseResponse | BaseException | None
"""The response to a caller's last attempt, or its error. None if the caller made no attempt."""


# --- before the request


def begin_release(state: ClientState, hold: Hold) -> bool:
    """End a hold in this process. Return True if the caller has to send the release."""
    if not end_here(state, hold):
        return False  # a signal handler or a thread that closes the client is releasing it
    if state.queues.pass_on(hold):
        state.scheduler.discard(hold)
        return False
    return True


def end_here(state: ClientState, hold: Hold) -> bool:
    """End a hold in this process, but not on the server. Return False if another thread has."""
    is_first = hold.take_from_owner()
    owner = hold.claim.owner
    if type(owner) is TaskOwner:
        owner.forget(hold)
    if is_first and state.statistics is not None:
        state.statistics.released(hold)
    return is_first


def _mark_released(state: ClientState, hold: Hold) -> None:
    if hold.is_with_owner():
        end_here(state, hold)
    hold.happened(LeaseEvent.RELEASED)


def forget(state: ClientState, hold: Hold) -> None:
    """Remove every trace of a hold from this process, however it has ended. Safe to repeat."""
    _mark_released(state, hold)
    state.scheduler.discard(hold)
    if hold.reported_at_risk:
        report_safe(state, hold)


def release_lost(state: ClientState, hold: Hold) -> bool:
    """If the lease has ended, forget the hold and return True. No I/O.

    Raises:
        NotOwnedError: The hold has already been released.
    """
    if not is_lost(state, hold):
        return False
    forget(state, hold)
    if hold.claim.backend_state.unanswered:  # an old request may still be in flight
        release_later(state, hold)
    elif now_seconds() < hold.lasts_until or hold.reason != NOT_OURS_REASON:
        # The server may have missed a request to shorten the lease, or may have executed renewals
        # whose responses were lost.
        _clean_up(state, hold, partial(hold.bound.force_release, hold.server_token))
    return True


# --- the caller's attempts


def send_release(state: ClientState, hold: Hold) -> Outcome:
    """Make the attempts in the calling thread, and return their outcome."""
    attempts = 0
    seconds = _begin_attempt(state, hold)
    while seconds:
        attempts += 1
        try:
            return hold.claim.bound.release(hold, seconds)
        except FencedLockError as error:
            seconds = _begin_retry(state, hold, error, attempts)
            if not seconds:
                return error
    return None


def send_release_in_loop(
    state: ClientState, hold: Hold, calls: LoopCalls, on_end: Callable[[Outcome], object]
) -> None:
    """Begin the attempts without blocking. Any thread may call ``on_end`` with their outcome."""
    seconds = _begin_attempt(state, hold)
    if seconds:
        calls.release(hold, seconds, partial(_retry_or_end, state, hold, calls, on_end, attempts=1))
    else:
        on_end(None)


def _retry_or_end(
    state: ClientState,
    hold: Hold,
    calls: LoopCalls,
    on_end: Callable[[Outcome], object],
    outcome: Outcome,
    *,
    attempts: int,
) -> None:
    seconds = _begin_retry(state, hold, outcome, attempts)
    if seconds:
        then = partial(_retry_or_end, state, hold, calls, on_end, attempts=attempts + 1)
        calls.release(hold, seconds, then)
    else:
        on_end(outcome)


def _begin_attempt(state: ClientState, hold: Hold) -> float:
    """Count an attempt and return its timeout, or return 0 if the caller must not wait for it."""
    group = hold.release_group
    if hold.is_detached:  # A failure costs the lock, so outage_timeout does not apply.
        seconds = state.request_seconds(hold.lease_seconds)
    elif group is not None and group.silent_servers:  # Other servers may be cut off as well.
        seconds = 0.0 if _server_of(state, hold) in group.silent_servers else MIN_REQUEST_SECONDS
    elif hold.release_deadline is not None:
        seconds = hold.release_deadline.left()
    else:
        seconds = state.release_seconds(hold.lease_seconds)
    if seconds:
        hold.sending_release()
    return seconds


def _begin_retry(state: ClientState, hold: Hold, outcome: Outcome, attempts: int) -> float:
    """Like :func:`_begin_attempt`, after this many attempts. Only silence is worth a retry."""
    if not isinstance(outcome, BackendUnavailableError):
        return 0.0
    hold.had_trouble("a request to release the lock failed")
    if attempts < ATTEMPTS and not is_final(outcome):
        return _begin_attempt(state, hold)
    # A release does not read the clock, so assume that it has ended on time.
    seconds = state.release_seconds(hold.lease_seconds)
    now = now_seconds()
    state.explain(outcome, hold.bound, Attempt(now - seconds, seconds, now))
    if hold.release_group is not None:
        hold.release_group.found_silent(_server_of(state, hold))
    return 0.0


def _server_of(state: ClientState, hold: Hold) -> Hashable:
    """Identify the server of a hold among the servers of all clients."""
    return state.client_id, state.backend.server_of(hold.bound)


# --- the outcome


def finish_release(state: ClientState, hold: Hold, outcome: Outcome) -> None:
    """Record the outcome of a caller's attempts. Without a response, the heartbeat takes over.

    If the hold is LOST afterwards, the caller has to raise an error.
    """
    if outcome is RELEASED:  # This is all that read_response() would do, and every release runs it.
        hold.settle()
    elif outcome is None or isinstance(outcome, BaseException):
        release_in_background(state, hold)
        is_retried = not (hold.is_settled or state.is_from_parent(hold.claim))
        if isinstance(outcome, FencedLockError) and is_retried:
            text = "the release of lock %r was not confirmed; retrying until its lease expires: %s"
            logger.warning(text, hold.bound.name, outcome)
        return
    elif not hold.is_settled:  # A signal handler may have completed the release.
        read_response(state, hold, outcome)
    # This comes after the request, because it ends the renewals, and a closing client's wait.
    state.scheduler.discard(hold)
    if hold.release_deadline is not None:
        hold.release_deadline.restart()
    if hold.reported_at_risk:
        report_safe(state, hold)


def read_response(
    state: ClientState, hold: Hold, response: ReleaseResponse, reason: str = NOT_OURS_REASON
) -> None:
    """Record the response to a release, and report the loss of the lock if it shows one."""
    if not confirms_release(response, is_repeated=hold.releases_sent > 1):
        if isinstance(response, NotOurs) and response.replayed:
            hold.had_trouble("a request to release the lock failed")
        report_lost(state, hold, LeaseEvent.RELEASE_REFUSED, reason)
    hold.settle()


def _read_late_response(state: ClientState, hold: Hold, response: ReleaseResponse) -> None:
    """Like :func:`read_response`, for a release whose holder is not waiting for the response.

    The lease is not renewed any more. Once it has expired, the server would not know even a hold
    that was valid until the end of the holder's work, so the response shows nothing.
    """
    if now_seconds() < hold.deadline:
        read_response(state, hold, response, lost_before_release(hold.token))


def raise_unless_none(error: LockLostError | None) -> None:
    """Raise the error, if there is one."""
    try:
        if error is not None:
            raise error
    finally:
        del error  # avoids a reference cycle through the traceback


# --- releases by the heartbeat


def release_in_background(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat complete a release, or undo a detachment, that was cut short."""
    _mark_released(state, hold)
    if hold.is_detached:
        lock = lock_for_on_lost(state, hold)
        _clean_up(state, hold, partial(_undo_detachment, state, hold, lock))
        logger.warning("lock %r could not be detached, and is being released", hold.bound.name)
    elif not hold.is_settled:
        release_later(state, hold)
    forget(state, hold)  # last, or a closed client could find itself idle in between


def release_later(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat send the release of a hold that has ended in this process."""
    _clean_up(state, hold, partial(_retry, state, hold, lock_for_on_lost(state, hold)))


def _retry(state: ClientState, hold: Hold, _kept_alive: object, timeout_seconds: float) -> None:
    hold.sending_release()
    _read_late_response(state, hold, hold.bound.release(hold, timeout_seconds))


def _undo_detachment(
    state: ClientState, hold: Hold, _kept_alive: object, timeout_seconds: float
) -> None:
    """End a hold whether or not it was detached. If it is already gone, it had been lost."""
    # In a batch, the server knows the hold by the first token until it has been detached.
    tokens = sorted({hold.server_token, hold.token})
    if not hold.is_settled and now_seconds() < hold.closed_until:
        info = hold.bound.inspect(timeout_seconds, Detail.LOCK_HOLDER)
        exists = info.locked and info.token_number in tokens
        _read_late_response(state, hold, RELEASED if exists else NotOurs())
    for token in tokens:
        hold.bound.force_release(token, timeout_seconds)


def _clean_up(state: ClientState, hold: Hold, action: Callable[[float], object]) -> None:
    """Have the heartbeat retry an action that ends the hold, for as long as the hold may exist."""
    if state.is_from_parent(hold.claim):
        return
    expires_at = state.expires_at(hold)
    state.end_later(
        hold.claim,
        f"the release of lock {hold.bound.name!r}",
        action,
        lambda: max(expires_at(), hold.lasts_until, hold.closed_until),
    )


def release_in_bulk(
    state: ClientState,
    holds: list[Hold],
    deadline: Deadline,
    fraction: float,
    renew: Renew,
) -> None:
    """Release the holds that a closing client has on one server, many in each request.

    A request may take ``fraction`` of the time until the deadline, and a response restarts the
    deadline. After an error, the heartbeat makes the second attempts.
    """
    for hold in holds:
        hold.sending_release()
    try:
        while holds:
            usual_seconds = state.request_seconds(holds[0].lease_seconds)
            seconds = min(renew(), usual_seconds, fraction * deadline.left())
            responses = state.backend.release_some(holds, seconds)
            for hold, response in zip(holds, responses, strict=False):
                _read_late_response(state, hold, response)
            holds = holds[len(responses) :]
            deadline.restart()
    except FencedLockError:
        for hold in holds:
            release_later(state, hold)


# --- holds that their owner has left behind


def release_dropped(state: ClientState, hold: Hold) -> None:
    """Release one level on behalf of a ``with`` statement whose ``__exit__`` never ran."""
    if not hold.is_with_owner():
        first = hold.replaces or hold
        hold = next((each for each in state.scheduler.holds() if each.replaces is first), hold)
    if hold.state is LeaseState.RELEASED or not hold.is_with_owner():
        return
    if hold.state is LeaseState.LOST and hold.depth == 1:
        release_lost(state, hold)  # or else the owner could never acquire the lock again
        return
    text = "a 'with' statement has ended without releasing lock %r, so it is being released now"
    logger.warning(text, hold.bound.name)
    hold.drop_level()
    if hold.is_active():
        state.scheduler.sync_soon(hold)
    elif hold.state is not LeaseState.LOST:
        release_in_background(state, hold)


def release_interrupted(state: ClientState, hold: Hold) -> None:
    """Release a hold that a call has left behind when it ended with an exception."""
    is_unreleased = hold.is_with_owner()
    release_in_background(state, hold)
    if is_unreleased:
        logger.warning("lock %r is being released, because a call was interrupted", hold.bound.name)
