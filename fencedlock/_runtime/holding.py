"""What an owner does with its hold: release it, nest it, and renew it.

An uncontended lock needs only :func:`release`. ``loss.py`` handles holds that end in other ways.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import partial

from fencedlock._core.claims import KEPT, Hold
from fencedlock._core.failures import add_context
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.responses import RELEASED, NotOurs, ReleaseResponse, Renewed
from fencedlock._core.waiting import pause_seconds
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.loss import (
    lost_error,
    raise_if_lost,
    renewal_succeeded,
    report_lost,
    report_safe,
)
from fencedlock._runtime.owners import TaskOwner
from fencedlock.errors import BackendError, BackendUnavailableError, FencedLockError, LockLostError

logger: logging.Logger = logging.getLogger("fencedlock")

_HELD = LeaseState.HELD  # looking up a member of an enum is slow, and every release needs this one


def release(settings: HandleSettings, hold: Hold, keep_seconds: float = 0.0) -> None:  # noqa: C901
    """End a hold at its outermost release.

    If the server does not respond, the heartbeat retries the release and no error is raised.

    Args:
        settings: The lock.
        hold: The hold to end.
        keep_seconds: How long the lock stays closed to everybody afterwards.

    Raises:
        LockLostError: The lease had already ended.
    """
    state = settings.state
    if hold.state is not _HELD or now_seconds() >= hold.deadline:
        raise_unless_none(unless_checked(hold, release_lost(state, hold)))
    try:
        claim = hold.claim
        if not end_here(state, hold, keep_seconds):
            return  # it was lost, or a thread that closes the client is releasing it
        if claim.cohort is not None and claim.cohort.pass_on(hold):
            state.scheduler.discard(hold)
            return
        if hold.release_deadline is None:
            seconds = settings.request_seconds
            if hold.lease_seconds != settings.lease_seconds:  # renew(ttl) has changed the lease
                seconds = state.request_seconds(hold.lease_seconds)
            response = claim.bound.release(hold, seconds, 2)
        elif seconds := hold.release_deadline.left():
            response = claim.bound.release(hold, seconds, 1)
            hold.release_deadline.restart()
        else:
            release_in_background(state, hold, None)
            return
        # This comes after the request, because a waiter should not have to wait for it.
        state.scheduler.discard(hold)
    except BaseException as error:
        release_in_background(state, hold, error)
        if not isinstance(error, FencedLockError):
            raise
        return
    if response is not RELEASED:
        raise_unless_none(unless_checked(hold, error_of_response(state, hold, response)))
    if hold.reported_at_risk:
        report_safe(state, hold)


def end_here(state: ClientState, hold: Hold, keep_seconds: float = 0.0) -> bool:
    """End a hold in this process, but not on the server. Return False if another thread has."""
    is_first = hold.take_from_owner()
    owner = hold.claim.owner
    if type(owner) is TaskOwner:
        owner.forget(hold)
    if not is_first:
        return False
    if state.statistics is not None:
        state.statistics.released(hold)
    if keep_seconds:
        hold.leave_to(KEPT, keep_seconds, now_seconds())
    return True


def forget(state: ClientState, hold: Hold) -> None:
    """Remove every trace of a hold from this process, however it has ended. Safe to repeat."""
    if hold.is_with_owner():
        end_here(state, hold)
    hold.happened(LeaseEvent.RELEASED)
    if hold.claim.cohort is not None:
        hold.claim.cohort.leave(hold.claim)
    state.scheduler.discard(hold)
    if hold.reported_at_risk:
        report_safe(state, hold)


# --- the errors of a release


def error_of_response(
    state: ClientState, hold: Hold, response: ReleaseResponse
) -> LockLostError | None:
    """Return the error that the response to a release implies, or None if all went well.

    ``NotOurs`` in response to the first attempt means that the lock had been taken from us. After a
    retry it can also mean that the first attempt succeeded, or that the lease expired during the
    retries. Both are harmless, because the protected work was already done. The same applies if a
    thread that closes the client has released the hold.
    """
    if response is RELEASED:
        return None
    assert isinstance(response, NotOurs)
    was_released = response.ended >= hold.granted
    has_expired = now_seconds() >= hold.deadline and not hold.successor
    if (response.replayed or state.closed) and (was_released or has_expired):
        return None
    report_lost(state, hold, LeaseEvent.RELEASE_REFUSED, NOT_OURS_REASON)
    return lost_error(hold)


def release_lost(state: ClientState, hold: Hold) -> LockLostError | None:
    """If the lease has ended, forget the hold and return the error for its release. No I/O.

    Raises:
        NotOwnedError: The hold has already been released.
    """
    try:
        raise_if_lost(state, hold)
    except LockLostError as error:
        forget(state, hold)
        if hold.claim.backend_state.unanswered:  # an old request may still be in flight
            release_later(state, hold)
        elif now_seconds() < hold.lasts_until or hold.reason != NOT_OURS_REASON:
            # The server may have missed a request to shorten the lease, or may have executed
            # renewals whose responses were lost.
            clean_up(state, hold, partial(hold.bound.force_release, hold.granted))
        return error
    return None


def unless_checked(hold: Hold, error: LockLostError | None) -> LockLostError | None:
    """Return the error of a release, but only log it if a fence has accepted the hold's token.

    In that case an error would suggest that the work had failed, and a retry would do it twice.
    """
    if error is None or not hold.checked:
        return error
    text = (
        "%s. Committed writes that a fence accepted are valid: do not repeat them. A write that "
        "raised StaleTokenError was not applied: to retry it, acquire the lock again"
    )
    logger.warning(text, error)
    return None


def raise_unless_none(error: LockLostError | None) -> None:
    """Raise the error, if there is one."""
    try:
        if error is not None:
            raise error
    finally:
        del error  # avoids a reference cycle through the traceback


# --- releases by the heartbeat


def release_in_background(state: ClientState, hold: Hold, error: BaseException | None) -> None:
    """Have the heartbeat complete a release that was cut short, by ``error`` if there is one."""
    forget(state, hold)
    cohort = hold.claim.cohort
    if cohort is None or not cohort.passed_to:
        release_later(state, hold)
    elif (follower := state.claims.get(cohort.passed_to)) is not None:
        follower.wake()
    if isinstance(error, FencedLockError):
        text = "the release of lock %r was not confirmed; retrying until its lease expires: %s"
        logger.warning(text, hold.bound.name, error)


def release_later(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat send the release of a hold that has ended in this process."""
    clean_up(state, hold, partial(hold.bound.release, hold))


def release_unused(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat release a hold that was passed to a follower which has given up."""

    def send(timeout_seconds: float) -> None:
        assert hold.claim.cohort is not None
        is_first = hold.claim.cohort.begin_return()
        response = hold.bound.release(hold, timeout_seconds)
        if is_first:  # only the response to the first attempt proves a loss
            error_of_response(state, hold, response)

    clean_up(state, hold, send)


def clean_up(state: ClientState, hold: Hold, action: Callable[[float], object]) -> None:
    """Have the heartbeat retry an action that ends the hold, for as long as the hold may exist."""
    expires_at = state.expires_at(hold)
    state.scheduler.clean_up(
        f"the release of lock {hold.bound.name!r}",
        action,
        lambda: max(expires_at(), hold.lasts_until, hold.closed_until),
        hold.bound,
    )


def release_dropped(state: ClientState, hold: Hold) -> None:
    """Release one level on behalf of a ``with`` statement whose ``__exit__`` never ran."""
    if not (hold.is_active() and hold.is_with_owner()):
        return
    if hold.depth > 1:
        set_depth(state, hold, hold.depth - 1)
    elif end_here(state, hold):
        forget(state, hold)
        release_later(state, hold)


def release_collected(state: ClientState, hold: Hold) -> None:
    """Release a hold whose last handle has been garbage-collected."""
    if hold.is_active():
        text = (
            "lock %r was garbage-collected while held, and is being released: keep a reference to "
            "the lock until you release it"
        )
        logger.warning(text, hold.bound.name)
        forget(state, hold)
        release_later(state, hold)


# --- reentrancy


def acquire_nested(state: ClientState, hold: Hold) -> None:
    """Add one level to a hold. No I/O is needed, because the lease is valid by the local clock.

    Raises:
        LockLostError: The lease has ended.
    """
    try:
        raise_if_lost(state, hold)
    except LockLostError as error:
        error.add_note("call release() before you acquire the lock again")
        raise
    depth = hold.depth
    try:
        set_depth(state, hold, depth + 1)
        if hold.renew_until != math.inf and hold.show_progress(now_seconds()):
            state.scheduler.add(hold, 0.0)
    except BaseException:  # a signal handler has raised, so this acquisition does not count
        hold.change_depth(depth)
        raise


def release_nested(state: ClientState, hold: Hold) -> None:
    """Remove one level from a hold, without I/O.

    Raises:
        LockLostError: The lease has ended. The level is removed anyway.
    """
    depth = hold.depth - 1
    try:
        if not hold.checked:
            raise_if_lost(state, hold)
        set_depth(state, hold, depth)
    except BaseException:
        hold.change_depth(depth)
        raise


def set_depth(state: ClientState, hold: Hold, depth: int) -> None:
    """Set the depth of a hold, and have the heartbeat send it to the server soon."""
    if hold.change_depth(depth):
        state.scheduler.sync_soon(hold)


def sync_depth(state: ClientState, hold: Hold) -> None:
    """Send the depth of a hold to the server now, if it has changed."""
    if not hold.is_synced and hold.state is LeaseState.HELD:
        try:
            _send_renewal(state, hold, state.request_seconds(hold.lease_seconds))
        except FencedLockError:
            pass  # the next renewal carries the depth too


# --- renewal on request


def renew(state: ClientState, hold: Hold, lease_seconds: float, deadline: float = math.inf) -> None:
    """Renew the lease now, and use this lease length from now on.

    If the renewal is part of an acquisition, ``deadline`` is when that acquisition times out.

    Raises:
        LockLostError: The lease has ended.
        BackendError: The server has refused the request, or has not responded.
    """
    state.raise_if_past_quarantine(lease_seconds)
    raise_if_lost(state, hold)
    timeout_seconds = state.request_seconds(min(hold.lease_seconds, lease_seconds))
    if deadline != math.inf and hold.claim.blocking:
        timeout_seconds = state.seconds_for_claim(hold.claim, deadline)
    try:
        hold.change_lease(lease_seconds, now_seconds())
        _send_renewal(state, hold, timeout_seconds, deadline, manual=True)
    except LockLostError:
        raise
    except BaseException as error:
        state.scheduler.add(hold, 0.0)
        if isinstance(error, BackendError):
            token = hold.fencing_tokens[0]
            add_context(error, lock=hold.bound.name, token=token, owner=hold.claim_id)
        raise
    state.scheduler.add(hold, hold.pace_seconds / 3)


def _send_renewal(
    state: ClientState,
    hold: Hold,
    timeout_seconds: float,
    deadline: float = math.inf,
    *,
    manual: bool = False,
) -> None:
    """Renew a hold in the calling thread. Raises the same errors as :func:`renew`.

    A ``manual`` renewal is retried for as long as the timeout allows. Any other is retried once,
    because the heartbeat will send the same data. Nothing is retried after ``deadline``.
    """
    operation = hold.operation
    give_up_at = now_seconds() + timeout_seconds
    attempts = 0
    while True:
        (response,) = state.backend.renew([hold], timeout_seconds, exact=manual)
        attempts += 1
        if not isinstance(response, BackendUnavailableError) or now_seconds() >= deadline:
            break
        if deadline != math.inf:
            timeout_seconds = state.seconds_for_claim(hold.claim, deadline)
        if attempts == 1:
            continue
        left = give_up_at - now_seconds()
        if left <= 0 or not manual:
            break
        time.sleep(min(left, pause_seconds(attempts)))
    if isinstance(response, Renewed):
        renewal_succeeded(state, hold, response, operation)
    elif isinstance(response, Exception):
        try:
            raise response
        finally:
            del response  # avoids a reference cycle through the traceback
    else:
        report_lost(state, hold, LeaseEvent.NOT_OURS, NOT_OURS_REASON)
        raise lost_error(hold)
