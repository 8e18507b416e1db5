"""What becomes of a hold: its release, and before that nested calls, renewals and its loss.

A lock that nobody else wants needs only :func:`release`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from fencedlock._core.claims import KEPT, Hold
from fencedlock._core.leases import (
    NOT_OURS_REASON,
    LeaseEvent,
    LeaseState,
)
from fencedlock._core.responses import RELEASED, NotOurs, ReleaseResponse, Renewed
from fencedlock._core.waiting import pause_seconds
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    LockLostError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.process import in_child
from fencedlock._runtime.client_state import ClientState, HandleSettings
from fencedlock._runtime.loss import (
    beat_answered,
    lost_error,
    raise_if_lost,
    report_lost,
    report_safe,
)
from fencedlock._runtime.owners import TaskOwner
from fencedlock._runtime.reporting import logger
from fencedlock._runtime.statistics import add_time

_HELD, _LOST, _RELEASED = LeaseState.HELD, LeaseState.LOST, LeaseState.RELEASED
# Reentrant, because a destructor that the garbage collector runs inside may use a lock too.
_changing = make_mutex()
in_child("mutexes", _changing._at_fork_reinit)
_NEVER = float("inf")
Hold.changing = _changing


def release(settings: HandleSettings, hold: Hold, keep_seconds: float = 0.0) -> None:
    """End the hold, by its last release. Raises LockLostError if the lease had ended before.

    With ``keep_seconds``, nobody gets the lock before that time is over.
    """
    state = settings.state
    if hold.state is not _HELD or now_seconds() >= hold.deadline:
        raise_unless_none(unless_checked(hold, release_lost(state, hold)))
    try:
        claim = hold.claim
        if not end_here(hold, keep_seconds):
            return  # it was lost, or whoever closes the client has it, and releases it
        if claim.lines is not None and claim.lines.pass_on(hold):
            state.heartbeat.discard(hold)
            return
        if hold.patience is None:
            seconds = (
                settings.request_seconds
                if hold.lease_seconds == settings.lease_seconds
                else state.request_seconds(hold.lease_seconds)  # renew(ttl) has changed the lease
            )
            response = claim.bound.release(hold, seconds, 2)
        elif seconds := hold.patience.left():
            response = claim.bound.release(hold, seconds, 1)
            hold.patience.restart()
        else:
            release_in_background(state, hold, None)
            return
        # After the release, because somebody else waits for that.
        state.heartbeat.discard(hold)
    except BaseException as error:
        release_in_background(state, hold, error)
        if not isinstance(error, FencedLockError):
            raise
        return
    if response is not RELEASED:
        raise_unless_none(unless_checked(hold, error_of_response(state, hold, response)))
    if hold.reported_at_risk:
        report_safe(state, hold)


def end_here(hold: Hold, keep_seconds: float = 0.0) -> bool:
    """Take a hold from its owner, as released. Return False if another thread has done so."""
    siblings, owner = hold.siblings, hold.claim.owner
    if owner.thread is not None:
        taken = siblings.pop(owner.id, None)
        if type(owner) is TaskOwner:
            owner.forget(hold)
    else:
        # Another thread may have released it, and a third one may have the next hold.
        with hold.changing:
            taken = siblings.pop(owner.id, None) if siblings.get(owner.id) is hold else None
    if taken is not hold:
        return False
    if hold.state is not _LOST:  # twin of Hold.happened, because each release runs this
        hold.state = _RELEASED
    if hold.timed is not None:
        add_time(hold.timed[0], now_seconds() - hold.timed[1])
    if keep_seconds:
        hold.leave_to(KEPT, keep_seconds, now_seconds())
    return True


def unless_checked(hold: Hold, error: LockLostError | None) -> LockLostError | None:
    """Return the error of a release. If a fence has accepted the token, only log it.

    An error would look as if the work had failed, and a retry would do it twice.
    """
    if error is None or not hold.checked:
        return error
    logger.warning("%s", error)
    return None


def raise_unless_none(error: LockLostError | None) -> None:
    """Raise the error, if there is one."""
    try:
        if error is not None:
            raise error
    finally:
        # An error in a variable of a frame that it has passed keeps all frames alive.
        del error


def release_in_background(state: ClientState, hold: Hold, error: BaseException | None) -> None:
    """Have the background release a hold, after a release that ended with this error."""
    forget(state, hold)
    if not hold.passed_to:
        release_later(state, hold)
    elif (following := state.claims.get(hold.passed_to)) is not None:
        following.wake()
    if isinstance(error, FencedLockError):
        text = "the release of lock %r had no answer; trying again until its lease ends: %s"
        logger.warning(text, hold.bound.name, error)


def error_of_response(
    state: ClientState, hold: Hold, response: ReleaseResponse
) -> LockLostError | None:
    """Return the error of a release that the server has answered so. None if the hold is over.

    "Not ours" to the first copy of the request means that the hold was taken from us. To a later
    copy it may mean that the first one ended the hold, or that the lease ran out while we asked,
    which harms nobody because the body was done. Whoever closes the client may have released it.
    """
    if response is RELEASED:
        return None
    assert isinstance(response, NotOurs)
    is_over = response.ended >= hold.granted or (
        now_seconds() >= hold.deadline and not hold.successor
    )
    if (response.replayed or state.closed) and is_over:
        return None
    report_lost(state, hold, LeaseEvent.RELEASE_REFUSED, NOT_OURS_REASON)
    return lost_error(hold)


def release_lost(state: ClientState, hold: Hold) -> LockLostError | None:
    """Forget a hold that is to be released, if its lease has ended. Return the error for that.

    Raises NotOwnedError if the hold was released. No I/O.
    """
    try:
        raise_if_lost(state, hold)
    except LockLostError as error:
        forget(state, hold)
        if hold.claim.backend_state.unanswered:  # an old packet may still be under way
            release_later(state, hold)
        elif now_seconds() < hold.lasts_until or hold.reason != NOT_OURS_REASON:
            # The server may not know how short the lease was, or beats without an answer have
            # renewed it.
            _clean_up(state, hold, partial(hold.bound.force_release, hold.granted))
        return error
    return None


def release_later(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat release the hold."""
    _clean_up(state, hold, partial(hold.bound.release, hold))


def release_unused(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat release a hold that was passed to a claim in vain, and tell of a loss."""

    def release(timeout_seconds: float) -> None:
        is_first, hold.is_returned = not hold.is_returned, True
        response = hold.bound.release(hold, timeout_seconds)
        if is_first:
            error_of_response(state, hold, response)

    _clean_up(state, hold, release)


def _clean_up(state: ClientState, hold: Hold, action: Callable[[float], object]) -> None:
    """Have the heartbeat release the hold by this action, until its lease has ended."""
    expires_at = state.expires_at(hold)
    state.heartbeat.clean_up(
        f"the release of lock {hold.bound.name!r}",
        action,
        lambda: max(expires_at(), hold.lasts_until, hold.closed_until),
        hold.bound,
    )


def forget(state: ClientState, hold: Hold) -> None:
    """Record that the owner is done with the hold, however it ended."""
    if hold.siblings.get(hold.owner.id) is hold:
        end_here(hold)  # another thread, which closes the client, may do the same
    hold.happened(LeaseEvent.RELEASED)
    if hold.claim.lines is not None:
        hold.claim.lines.leave(hold.claim)
    state.heartbeat.discard(hold)
    if hold.reported_at_risk:
        report_safe(state, hold)


def release_dropped(state: ClientState, hold: Hold) -> None:
    """Take away one level for a ``with`` statement whose end was interrupted before it began.

    The heartbeat calls this.
    """
    if not hold.is_active() or hold.siblings.get(hold.owner.id) is not hold:
        return
    if hold.depth > 1:
        set_depth(state, hold, hold.depth - 1)
    elif end_here(hold):
        forget(state, hold)
        release_later(state, hold)


def release_collected(state: ClientState, hold: Hold) -> None:
    """Release a hold whose last handle was collected. The heartbeat calls this."""
    if hold.is_active():
        text = "the last handle of held lock %r was collected; it is released"
        logger.warning(text, hold.bound.name)
        forget(state, hold)
        release_later(state, hold)


def acquire_nested(state: ClientState, hold: Hold) -> None:
    """Add one level for a nested acquire, without I/O. Raises LockLostError if the lease has ended.

    The lease is ours by the local clock, so the server need not be asked. It learns of the depth
    soon, if that lasts.
    """
    try:
        raise_if_lost(state, hold)
    except LockLostError as error:
        error.add_note("release() it, and then acquire it anew")
        raise
    depth = hold.depth
    try:
        set_depth(state, hold, depth + 1)
        if hold.renew_until != _NEVER:
            _prove_life(state, hold)
    except BaseException:  # an interrupt, so this acquire did not happen
        hold.change_depth(depth)
        raise


def _prove_life(state: ClientState, hold: Hold) -> None:
    """Have a lease extended that has reached its ``max_hold``, because its holder works."""
    now, third = now_seconds(), hold.lease_seconds / 3
    if hold.deadline - now < 2 * third:
        hold.renew_until = max(hold.renew_until, now + third)
        state.heartbeat.add(hold, 0.0)


def release_nested(state: ClientState, hold: Hold) -> None:
    """Take away one level for a nested release, without I/O.

    Raises LockLostError if the lease has ended, so that a loss is reported at once and not only at
    the last release. The level is taken away in this case too.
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
    """Set the depth, and have the server learn of it soon."""
    if hold.change_depth(depth):
        state.heartbeat.sync_soon(hold)


def sync_depth(state: ClientState, hold: Hold) -> None:
    """Have the server know the depth of the hold now, if it answers."""
    if not hold.is_synced and hold.state is LeaseState.HELD:
        try:
            _tell(state, hold, state.request_seconds(hold.lease_seconds))
        except FencedLockError:
            pass  # a beat tells it later


def renew(state: ClientState, hold: Hold, lease_seconds: float, deadline: float = _NEVER) -> None:
    """Extend the lease now, and give it this length from now on.

    If the renewal is part of an acquisition, ``deadline`` is the local time of its timeout.
    Raises LockLostError, and BackendError if the server refuses or does not answer.
    """
    state.raise_if_past_quarantine(lease_seconds)
    raise_if_lost(state, hold)
    timeout_seconds = state.request_seconds(min(hold.lease_seconds, lease_seconds))
    if deadline != _NEVER and hold.claim.blocking:
        timeout_seconds = state.seconds_for_claim(hold.claim, deadline)
    try:
        hold.change_lease(lease_seconds, now_seconds())
        _tell(state, hold, timeout_seconds, deadline, manual=True)
    except LockLostError:
        raise
    except BaseException as error:
        state.heartbeat.add(hold, 0.0)
        if isinstance(error, BackendError):
            error.lock, error.token, error.owner = (
                hold.bound.name,
                hold.fencing_tokens[0],
                hold.claim_id,
            )
        raise
    state.heartbeat.add(hold, hold.pace_seconds / 3)


def _tell(
    state: ClientState,
    hold: Hold,
    timeout_seconds: float,
    deadline: float = _NEVER,
    *,
    manual: bool = False,
) -> None:
    """Send the depth and the lease of a hold, and learn whether it stands.

    A manual renewal asks as often as there is time. Other operations ask twice, because the next
    beat tells the server. Nothing is repeated after ``deadline``. Raises LockLostError,
    BackendError.
    """
    operation, failures, give_up_at = hold.operation, 0, now_seconds() + timeout_seconds
    while True:
        (response,) = state.backend.renew([hold], timeout_seconds, exact=manual)
        failures += 1
        if not isinstance(response, BackendUnavailableError) or now_seconds() >= deadline:
            break
        if deadline != _NEVER:
            timeout_seconds = state.seconds_for_claim(hold.claim, deadline)
        if failures == 1:
            continue
        left = give_up_at - now_seconds()
        if left <= 0 or not manual:
            break
        time.sleep(min(left, pause_seconds(failures)))
    if isinstance(response, Renewed):
        beat_answered(state, hold, response, operation)
    elif isinstance(response, Exception):
        try:
            raise response
        finally:
            # An error in a variable of a frame that it has passed keeps all frames alive.
            del response
    else:
        report_lost(state, hold, LeaseEvent.NOT_OURS, NOT_OURS_REASON)
        raise lost_error(hold)
