"""Reports that a lease is lost, at risk, or safe again."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from fencedlock._core.claims import LOST, Hold
from fencedlock._core.leases import (
    HELD_TOO_LONG_REASON,
    NOT_OURS_REASON,
    NOTICE_REASON,
    LeaseEvent,
    LeaseState,
)
from fencedlock._core.responses import Renewed
from fencedlock._errors import (
    LockLostError,
    NotOwnedError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.reporting import logger


def lost_event(hold: Hold) -> Event:
    """Return the event that is set when the lease of the hold is lost, always the same one."""
    with hold.changing:
        event = hold.lost_signal
        if event is None:
            event = hold.lost_signal = Event()
        if hold.state is LeaseState.LOST:
            event.set()
        return event


def raise_if_lost(state: ClientState, hold: Hold) -> None:
    """Raise LockLostError if the lease has ended, by the local clock or by the server's answer.

    Raises NotOwnedError if the hold was released. No I/O.
    """
    now = now_seconds()
    if hold.state is not LeaseState.LOST and now >= hold.deadline:
        report_deadline_passed(state, hold, now)
    if hold.state is LeaseState.LOST:
        raise lost_error(hold)
    if hold.state is LeaseState.RELEASED:
        raise NotOwnedError(
            f"cannot release un-acquired lock ({hold.bound.name!r})", lock=hold.bound.name
        )


def lost_error(hold: Hold) -> LockLostError:
    """Return the error for a lost hold."""
    reason, likely, causes = hold.reason.partition(". Likely causes")
    token = hold.fencing_tokens[0]
    return LockLostError(
        f"lock {hold.bound.name!r} was lost while held (token {token.value}): {reason}. Review "
        "writes that did not check the token; what was committed after a check of this token "
        f"stands: do not repeat it{likely}{causes}",
        lock=hold.bound.name,
        token=token,
        owner=hold.claim_id,
    )


def report_lost(state: ClientState, hold: Hold, event: LeaseEvent, reason: str) -> None:
    """Record that the lease has ended without a release, and tell the log and ``on_lost``."""
    if not _tell_lost(state, hold, event, reason):
        return
    state.heartbeat.discard(hold)
    if hold.claim.lines is not None:
        hold.claim.lines.leave(hold.claim)
    if state.statistics is not None:
        state.statistics._lost(hold)
    logger.warning("lock %r was lost: %s", hold.bound.name, hold.reason)
    if reason == NOT_OURS_REASON and hold.unconfirmed is not None:
        _report_batch(state, hold)
    if event is LeaseEvent.OWNER_DIED:
        hold.siblings.pop(hold.owner.id, None)
    if event in (LeaseEvent.OWNER_DIED, LeaseEvent.DEADLINE_PASSED):
        # On the server, the lease may have been renewed by a beat whose answer was lost, or go on
        # for other holds.
        end: Callable[[float], object] = partial(hold.bound.force_release, hold.granted)
        if state.backend.lock_delay_seconds:
            hold.leave_to(LOST, state.backend.lock_delay_seconds, now_seconds())
            end = partial(hold.bound.release, hold)
        state.heartbeat.clean_up(
            f"the end of lost lock {hold.bound.name!r}", end, state.expires_at(hold), hold.bound
        )


def _tell_lost(state: ClientState, hold: Hold, event: LeaseEvent, reason: str) -> bool:
    """Set ``lost`` and call ``on_lost``. Return False if the event changes nothing."""
    call = _callback(state, hold, "on_lost")
    with hold.changing:
        if not hold.happened(event, reason):
            return False
        state.losses += 1
        hold.reported_at_risk = False
        if call is not None and not hold.has_notice:
            what = f"the lock was lost: {reason}"
            state.calls.add("on_lost", hold.bound.name, what, lambda: call(reason))
    return True


def report_notice(state: ClientState, hold: Hold) -> None:
    """Tell a leader, its ``on_lost`` and the log that the lease is about to end."""
    now = now_seconds()
    if now >= hold.deadline:  # the process stood still
        report_deadline_passed(state, hold, now)
        return
    reason = HELD_TOO_LONG_REASON if now > hold.renew_until else NOTICE_REASON
    call = _callback(state, hold, "on_lost")
    with hold.changing:
        if not hold.give_notice(reason):
            return
        if call is not None:
            state.calls.add("on_lost", hold.bound.name, reason, partial(call, reason))
    text = "the leader of election %r has to stop within %.1f s: %s"
    logger.warning(text, hold.bound.name, hold.deadline - now, reason)


def _report_batch(state: ClientState, last: Hold) -> None:
    """Tell of the holds before a lost one, which were released without asking the server."""
    tokens, hold = [last.token], last.unconfirmed
    while hold is not None:
        reason = f"token {hold.token} may have been lost before its release: {NOT_OURS_REASON}"
        _tell_lost(state, hold, LeaseEvent.RELEASE_REFUSED, reason)
        tokens, hold = [hold.token, *tokens], hold.unconfirmed
    text = "lock %r may have had another holder beside each of these tokens of one batch: %s"
    logger.warning(text, last.bound.name, ", ".join(map(str, tokens)))


def report_owner_ended(state: ClientState, hold: Hold) -> None:
    """Record that the thread or task of a hold has ended, which makes the hold lost."""
    kind = hold.owner.kind
    advice = "" if kind == "handle" else f" (a Lock belongs to its handle, and outlives a {kind})"
    report_lost(state, hold, LeaseEvent.OWNER_DIED, f"its {kind} ended without a release{advice}")


def renewal_failed(state: ClientState, hold: Hold) -> None:
    """Record that a beat was not answered or refused, and tell ``on_at_risk`` of the first one."""
    if state.statistics is not None:
        state.statistics._count("renewal_failures", hold.bound.name)
    call = None if hold.reported_at_risk else _callback(state, hold, "on_at_risk")
    with hold.changing:
        hold.happened(LeaseEvent.RENEWAL_FAILED)
        if hold.has_notice:
            return
        if call is not None and hold.state is LeaseState.UNKNOWN and not hold.reported_at_risk:
            what = "its beats are not answered"
            state.calls.add(
                "on_at_risk", hold.bound.name, what, lambda: call(hold.remaining(now_seconds()))
            )
            hold.reported_at_risk = True


def beat_answered(state: ClientState, hold: Hold, response: Renewed, operation: int) -> None:
    """Record an answer to a beat or a nested operation, and tell ``on_safe`` if one had failed."""
    hold.extend(response.deadline, operation)
    if state.statistics is not None:
        state.statistics._count("renewals", hold.bound.name)
    if hold.reported_at_risk:
        report_safe(state, hold)


def report_safe(state: ClientState, hold: Hold) -> None:
    """Tell ``on_safe`` that a hold of which ``on_at_risk`` was told is safe again, or released."""
    call = _callback(state, hold, "on_safe")
    with hold.changing:
        if hold.reported_at_risk and hold.state in (LeaseState.HELD, LeaseState.RELEASED):
            if call is not None:
                state.calls.add("on_safe", hold.bound.name, "its beats are answered again", call)
            hold.reported_at_risk = False


def _callback(state: ClientState, hold: Hold, kind: str) -> Callable[..., object] | None:
    """Return the callback of this kind, of the handle or else of the client, with the lock.

    Return None if there is none. The caller must not have the mutex in which the state changes.
    """
    handle = hold.handle()
    callback = getattr(handle and handle._callbacks, kind, None) or getattr(state.callbacks, kind)
    if callback is None:
        return None
    if handle is None and not state.closed:
        # The handle that took the lock is gone, and another one keeps the lock alive.
        make_handle = state.make_handle()
        handle = make_handle and make_handle(hold.bound.name)
    return None if handle is None else handle._caller(callback, hold)


def report_deadline_passed(state: ClientState, hold: Hold, now: float) -> None:
    """Record that the deadline of the lease has passed, which makes the hold lost."""
    state.heartbeat.log_standstill()
    too_long = now > hold.renew_until
    reason = HELD_TOO_LONG_REASON if too_long else "its lease ended before a beat was answered"
    report_lost(state, hold, LeaseEvent.DEADLINE_PASSED, reason)
