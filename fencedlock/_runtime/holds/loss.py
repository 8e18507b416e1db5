"""Reports that a lease is at risk, is safe again, or is lost: to the hold, the log and callbacks.

Any thread may call these functions. A change of state and the queueing of its callback happen
together under ``STATE_MUTEX``, so each callback runs once, and callbacks run in the right order.
"""

from collections.abc import Callable, Iterable
from functools import partial

from fencedlock._core.claims import LOST, Hold
from fencedlock._core.leases import (
    EXPIRED_REASON,
    FORKED_REASON,
    HELD_TOO_LONG_REASON,
    NOT_OURS_REASON,
    STEP_DOWN_REASON,
    LeaseEvent,
    LeaseState,
    lost_before_release,
)
from fencedlock._core.responses import Renewed
from fencedlock._platform import log
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.log import logger
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.state.callbacks import CallbackSource, CollectedLock, bind_in_thread
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._transport.failures import REVIEW_WRITES, has_reason, is_timeout
from fencedlock._transport.stalls import CAUSES_OF_FREEZES, SUSPICION
from fencedlock.errors import LockLostError, NotOwnedError

LOG_SECONDS = 0.05
"""How long after a loss ``on_lost`` waits for the log message, because it may end the process."""


def raise_if_lost(state: ClientState, hold: Hold) -> None:
    """Check that a hold is still valid, without I/O.

    Raises:
        LockLostError: The lease has ended, according to the local clock or to the server.
        NotOwnedError: The hold has been released.
    """
    now = now_seconds()
    if hold.state is LeaseState.HELD and now < hold.deadline:
        return
    if hold.state is not LeaseState.LOST and now >= hold.deadline:
        report_deadline_passed(state, hold, now)
    if hold.state is LeaseState.LOST:
        raise lost_error(hold)
    if hold.state is LeaseState.RELEASED:
        name = hold.bound.name
        raise NotOwnedError(f"cannot release un-acquired lock ({name!r})", lock=name)


def is_lost(state: ClientState, hold: Hold) -> bool:
    """Return True if the lease has ended. Raises NotOwnedError if the hold has been released."""
    try:
        raise_if_lost(state, hold)
    except LockLostError:
        return True
    return False


def lost_error(hold: Hold) -> LockLostError:
    """Return the error for a lost hold."""
    return _lost_error(hold, REVIEW_WRITES)


def error_of_release(hold: Hold, *, raises: bool) -> LockLostError | None:
    """Return the error for the release of a lost hold, or None if the loss is only logged.

    It is only logged if ``raises`` is false, or if a web request has committed under the hold. An
    error would then keep the request's client from learning of the commit.
    """
    group = hold.release_group
    if group is not None and hold.reason == EXPIRED_REASON and hold.deadline > group.began_at:
        return None  # It expired after the work, while another lock's release waited for a server.
    if not raises or hold.origin.has_committed_in_open_request:
        if hold.reason == FORKED_REASON:  # report_lost() has logged every other loss.
            logger.warning("lock %r was lost: %s", hold.bound.name, hold.reason)
        return None
    return lost_error(hold)


def why_lost(hold: Hold) -> str:
    """Return the reason for a loss together with its cause, for errors, callbacks and the log."""
    return f"{hold.reason}; {hold.cause}" if hold.cause else hold.reason


def _lost_error(hold: Hold, advice: str) -> LockLostError:
    reason = why_lost(hold)
    token = hold.fencing_tokens[0]
    return LockLostError(
        f"lock {hold.bound.name!r} was lost while held (token {token.value}): {reason}. {advice}",
        lock=hold.bound.name,
        token=token,
        acquisition_id=hold.claim_id,
    )


# --- a checked transaction that does not commit


def raise_before_commit(state: ClientState, hold: Hold) -> None:
    """Raise LockLostError if the hold is lost, for a caller that then rolls back."""
    if hold.state is not LeaseState.RELEASED and is_lost(state, hold):
        raise _lost_error(hold, "This transaction was rolled back: you can run it again")


def in_doubt(holds: Iterable[Hold | None], error: BaseException | None) -> list[Hold]:
    """Return the holds whose checked transaction the database may have ended. No I/O.

    ``error`` is the exception with which their ``with`` statement ends, if there is one.
    """
    if error is None:
        return []
    return [
        hold
        for hold in holds
        if hold is not None and hold.transaction and hold.transaction.is_disconnect(error)
    ]


def raise_if_rolled_back(holds: list[Hold], error: BaseException | None) -> None:
    """End a ``with`` statement for the holds from :func:`in_doubt`, or add advice to its error.

    A connection can also break during a commit that succeeds. The server must therefore confirm the
    rollback, which takes a request.

    Raises:
        LockLostError: A lock was lost, and its checked transaction was rolled back.
    """
    for hold in holds:
        assert hold.transaction is not None
        if hold.state is LeaseState.LOST and hold.transaction.was_rolled_back():
            raise _lost_error(
                hold,
                "The last transaction that checked the token was rolled back: acquire the lock "
                "again before you retry that transaction",
            ) from error
        advice = hold.transaction.advice()
        if error is not None and advice and advice not in getattr(error, "__notes__", ()):
            error.add_note(advice)


# --- lost


def report_deadline_passed(state: ClientState, hold: Hold, now: float) -> None:
    """Report that a lease has expired by the local clock."""
    reason = HELD_TOO_LONG_REASON if hold.is_in_last_lease(now) else EXPIRED_REASON
    report_lost(state, hold, LeaseEvent.DEADLINE_PASSED, reason)


def report_not_renewed(state: ClientState, hold: Hold) -> None:
    """Report that the backend has refused a renewal.

    After the deadline, a refusal says nothing about the server: the etcd backend does not even ask.
    """
    now = now_seconds()
    if now >= hold.deadline:
        report_deadline_passed(state, hold, now)
    else:
        report_lost(state, hold, LeaseEvent.NOT_OURS, NOT_OURS_REASON)


def report_owner_ended(state: ClientState, hold: Hold) -> None:
    """Report that the owner of a hold has ended without releasing it."""
    kind = hold.owner.kind
    reason = f"its {kind} ended without a release (to keep a lock after its {kind} ends, use Lock)"
    report_lost(state, hold, LeaseEvent.OWNER_DIED, reason)


def report_lost(state: ClientState, hold: Hold, event: LeaseEvent, reason: str) -> None:
    """Report that a lease has ended without a release. Does nothing if that is already known."""
    if not _mark_lost(state, hold, event, reason):
        return
    details = [why_lost(hold)]
    state.scheduler.discard(hold)
    if state.statistics is not None:
        state.statistics.lost(hold)
    if reason.endswith(NOT_OURS_REASON) and hold.unconfirmed is not None:
        tokens = ", ".join(map(str, _mark_batch_lost(state, hold)))
        details.append(f"it may have had a second holder while these tokens were in use: {tokens}")
    if event in (LeaseEvent.OWNER_DIED, LeaseEvent.DEADLINE_PASSED):
        _end_on_server(state, hold)
    if event is LeaseEvent.OWNER_DIED:
        hold.drop_with_owner()  # This may end a client that only the hold has kept alive.
    # This comes last, because a log handler may block a thread of the application.
    logger.warning("lock %r was lost: %s", hold.bound.name, "; ".join(details))


def _mark_lost(state: ClientState, hold: Hold, event: LeaseEvent, reason: str) -> bool:
    """Change the state and queue ``on_lost``. Return False if the event has no effect."""
    on_lost = _on_lost(state, hold)
    cause = _cause_of(state, hold, reason)
    with STATE_MUTEX:
        if not hold.happened(event, reason, cause):
            return False
        if on_lost is not None and not hold.must_step_down:
            what = f"the lock was lost: {reason}"
            _queue_on_lost(state, hold, what, partial(on_lost, why_lost(hold)))
    return True


def _queue_on_lost(
    state: ClientState, hold: Hold, what: str, on_lost: Callable[[], object]
) -> None:
    """Queue the callback, which first waits briefly for the log. See :data:`LOG_SECONDS`."""
    deadline = Deadline(LOG_SECONDS)

    def call_after_log() -> None:
        log.flush(deadline)
        on_lost()

    state.callback_threads.add("on_lost", hold.bound.name, what, call_after_log)


def _mark_batch_lost(state: ClientState, last: Hold) -> list[int]:
    """Mark the holds that were released without asking the server. Return the batch's tokens."""
    tokens = [last.token]
    hold = last.unconfirmed
    while hold is not None:
        _mark_lost(state, hold, LeaseEvent.RELEASE_REFUSED, lost_before_release(hold.token))
        tokens.insert(0, hold.token)
        hold = hold.unconfirmed
    return tokens


def _end_on_server(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat end a hold that is lost here, but may still exist on the server.

    The server may have executed a renewal whose response was lost, or the hold may share its lease
    with other holds that are still being renewed.
    """
    action: Callable[[float], object]
    if state.backend.lock_delay_seconds:
        hold.leave_to(LOST, state.backend.lock_delay_seconds, now_seconds())
        action = partial(hold.bound.release, hold)
    else:
        action = partial(hold.bound.force_release, hold.server_token)
    what = f"the cleanup of lost lock {hold.bound.name!r}"
    state.end_later(hold.claim, what, action, state.expires_at(hold))


def report_step_down(state: ClientState, hold: Hold) -> None:
    """Ask the leader of an election to stop, because its lease is about to end."""
    now = now_seconds()
    if now >= hold.deadline:  # the process stood still, and it is too late for a notice
        report_deadline_passed(state, hold, now)
        return
    reason = HELD_TOO_LONG_REASON if hold.is_in_last_lease(now) else STEP_DOWN_REASON
    if ask_to_step_down(state, hold, reason):
        text = "the leader of election %r must stop within %.1f s: %s"
        logger.warning(text, hold.bound.name, hold.deadline - now, why_lost(hold))


def ask_to_step_down(state: ClientState, hold: Hold, reason: str) -> bool:
    """Set a leader's ``lost`` event and queue ``on_lost``. Return False if that was done before."""
    on_lost = _on_lost(state, hold)
    cause = _cause_of(state, hold, reason)
    with STATE_MUTEX:
        if not hold.ask_to_step_down(reason, cause):
            return False
        if on_lost is not None:
            _queue_on_lost(state, hold, reason, partial(on_lost, why_lost(hold)))
    return True


# --- the cause of a loss


def record_renewal_error(hold: Hold, error: Exception) -> None:
    """Remember what a failed renewal says about the server. A stall is looked up at the loss."""
    heading = "a renewal failed: "
    # The last retries get so little time that their timeouts say less than an earlier error.
    says_less = is_timeout(error) and hold.trouble.startswith(heading)
    if not (says_less or has_reason(error, "stall")):
        hold.had_trouble(heading + str(error).partition(SUSPICION)[0].rstrip("."))


def _cause_of(state: ClientState, hold: Hold, reason: str) -> str:
    """Return what the client has observed about a loss, or nothing if the reason says it all."""
    if reason in (EXPIRED_REASON, STEP_DOWN_REASON):
        return why_not_renewed(state, hold)
    if not reason.endswith(NOT_OURS_REASON):
        return ""
    if now_seconds() >= hold.deadline:  # The lease has ended while a release was on its way.
        return why_not_renewed(state, hold)
    seen = hold.failover or hold.trouble
    return seen and f"shortly before, {seen}"


def why_not_renewed(state: ClientState, hold: Hold) -> str:
    """Name everything that has kept a lease from being renewed."""
    interval = hold.renewal_interval_seconds
    due_at = hold.deadline - hold.lease_seconds + interval
    seen = [hold.trouble, hold.failover, state.stalls.describe(due_at, interval)]
    # A silent server would have made a renewal time out long before the end of the lease.
    unseen = "no server error was seen, so this process may have been frozen or overloaded"
    return "; also, ".join(filter(None, seen)) or f"{unseen}. {CAUSES_OF_FREEZES}"


# --- at risk, and safe again


def renewal_failed(state: ClientState, hold: Hold) -> None:
    """Record a failed renewal. The first failure in a row calls ``on_at_risk``."""
    if state.statistics is not None:
        state.statistics.count("renewal_failures", hold.bound.name)
    on_at_risk = None if hold.reported_at_risk else _bound(hold, state.callbacks.on_at_risk)
    with STATE_MUTEX:
        hold.happened(LeaseEvent.RENEWAL_FAILED)
        if on_at_risk is None or hold.must_step_down or hold.reported_at_risk:
            return
        if hold.state is LeaseState.UNKNOWN:
            state.callback_threads.add(
                "on_at_risk",
                hold.bound.name,
                "its renewals are failing",
                lambda: on_at_risk(hold.remaining(now_seconds())),
            )
            hold.risk_reported()


def renewal_succeeded(state: ClientState, hold: Hold, response: Renewed, operation: int) -> None:
    """Record a successful renewal. For ``operation``, see ``Hold.extend``."""
    hold.extend(response.deadline, operation)
    if state.statistics is not None:
        state.statistics.count("renewals", hold.bound.name)
    if hold.reported_at_risk:
        report_safe(state, hold)


def report_safe(state: ClientState, hold: Hold) -> None:
    """Call ``on_safe`` if a hold that was reported to be at risk has been renewed or released."""
    on_safe = _bound(hold, state.callbacks.on_safe)
    with STATE_MUTEX:
        if hold.reported_at_risk and hold.state in (LeaseState.HELD, LeaseState.RELEASED):
            if on_safe is not None:
                what = "its renewals succeed again"
                state.callback_threads.add("on_safe", hold.bound.name, what, on_safe)
            hold.safety_reported()


def lock_for_on_lost(state: ClientState, hold: Hold) -> object:
    """Return the lock object of a hold if ``on_lost`` would need it, or else None.

    A release that outlasts its caller keeps this object, because the program may drop the lock.
    """
    handle: CallbackSource | None = hold.handle()
    if handle is None or not (handle.on_lost or state.callbacks.on_lost):
        return None
    return handle.lock()


def _on_lost(state: ClientState, hold: Hold) -> Callable[..., object] | None:
    """Return the lock's or else the client's ``on_lost``, bound to the lock, or None."""
    handle: CallbackSource | None = hold.handle()
    own = None if handle is None else handle.on_lost
    return _bound(hold, own or state.callbacks.on_lost)


def _bound(hold: Hold, callback: Callable[..., object] | None) -> Callable[..., object] | None:
    """Return a function that calls ``callback`` with the lock object of a hold, or None."""
    if callback is None:
        return None
    handle: CallbackSource | None = hold.handle()
    bound = None if handle is None else handle.bind_callback(callback, hold)
    return bound or bind_in_thread(CollectedLock(hold.bound.name), callback, hold, is_own=False)
