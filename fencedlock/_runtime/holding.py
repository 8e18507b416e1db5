"""What an owner does with its hold: release it, nest it, and renew it.

Threads and tasks share this code. A release has three steps: :func:`begin_release`, a request, and
:func:`finish_release`. Only the request differs, and is sent by ``thread_driver.py`` or by
``task_driver.py``. ``loss.py`` handles holds that end in other ways.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import partial

from fencedlock._core.claims import Hold
from fencedlock._core.failures import add_context
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.responses import RELEASED, NotOurs, ReleaseResponse, Renewed
from fencedlock._core.retries import pause_seconds
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.loss import (
    lost_error,
    raise_if_lost,
    renewal_succeeded,
    report_lost,
    report_not_renewed,
    report_safe,
)
from fencedlock._runtime.owners import TaskOwner
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    LockLostError,
    NotOwnedError,
)

logger: logging.Logger = logging.getLogger("fencedlock")

# Interrupts: no call. Looking up a member of an enum is also slow.
_HELD = LeaseState.HELD
_RELEASED = LeaseState.RELEASED


def begin_release(state: ClientState, hold: Hold) -> bool:
    """End a hold in this process. Return True if the caller has to send the release."""
    if not end_here(state, hold):
        return False  # it was lost, or a thread that closes the client is releasing it
    if state.queues.pass_on(hold):
        state.scheduler.discard(hold)
        return False
    return True


def finish_release(
    state: ClientState, hold: Hold, outcome: ReleaseResponse | BaseException | None
) -> bool:
    """Record the outcome of a release. Return True if it shows that the lock had been lost.

    If the request has failed, or if there was no time to send it, the heartbeat takes over.
    """
    if outcome is None or isinstance(outcome, BaseException):
        release_in_background(state, hold)
        if isinstance(outcome, FencedLockError) and not hold.is_settled:
            text = "the release of lock %r was not confirmed; retrying until its lease expires: %s"
            logger.warning(text, hold.bound.name, outcome)
        return False
    # This comes after the request, because a thread that closes the client waits for it.
    state.scheduler.discard(hold)
    is_confirmed = outcome is RELEASED or hold.is_settled
    if not is_confirmed and error_of_response(state, hold, outcome) is not None:
        return True
    if hold.reported_at_risk:
        report_safe(state, hold)
    return False


def end_here(state: ClientState, hold: Hold) -> bool:
    """End a hold in this process, but not on the server. Return False if another thread has."""
    is_first = hold.take_from_owner()
    owner = hold.claim.owner
    if type(owner) is TaskOwner:
        owner.forget(hold)
    if is_first and state.statistics is not None:
        state.statistics.released(hold)
    return is_first


def forget(state: ClientState, hold: Hold) -> None:
    """Remove every trace of a hold from this process, however it has ended. Safe to repeat."""
    if hold.is_with_owner():
        end_here(state, hold)
    hold.happened(LeaseEvent.RELEASED)
    state.scheduler.discard(hold)
    if hold.reported_at_risk:
        report_safe(state, hold)


# --- the errors of a release


def error_of_response(
    state: ClientState, hold: Hold, response: ReleaseResponse
) -> LockLostError | None:
    """Return the error that the response to a release implies, or None if all went well.

    ``NotOurs`` means that the lock had been taken from us, unless an earlier attempt or the closing
    of the client has ended the hold. Only the server's record of that release shows this. What
    later holders have done shows nothing, because the server may have lost its data (decision 45).
    """
    if response is RELEASED:
        return None
    assert isinstance(response, NotOurs)
    if response.was_released and (response.replayed or state.closed):
        return None
    report_lost(state, hold, LeaseEvent.RELEASE_REFUSED, NOT_OURS_REASON)
    return lost_error(hold)


def release_lost(state: ClientState, hold: Hold) -> bool:
    """If the lease has ended, forget the hold and return True. No I/O.

    Raises:
        NotOwnedError: The hold has already been released.
    """
    if not _is_lost(state, hold):
        return False
    forget(state, hold)
    if hold.claim.backend_state.unanswered:  # an old request may still be in flight
        release_later(state, hold)
    elif now_seconds() < hold.lasts_until or hold.reason != NOT_OURS_REASON:
        # The server may have missed a request to shorten the lease, or may have executed renewals
        # whose responses were lost.
        clean_up(state, hold, partial(hold.bound.force_release, hold.server_token))
    return True


def _is_lost(state: ClientState, hold: Hold) -> bool:
    """Return True if the lease has ended. Raises NotOwnedError if the hold has been released."""
    try:
        raise_if_lost(state, hold)
    except LockLostError:
        return True
    return False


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
    forget(state, hold)
    if hold.is_detached:
        # In a batch, the server knows the hold by the first token until it has been detached.
        for token in sorted({hold.server_token, hold.token}):
            clean_up(state, hold, partial(hold.bound.force_release, token))
        logger.warning("lock %r could not be detached, and is being released", hold.bound.name)
    elif not hold.is_settled:
        release_later(state, hold)


def release_later(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat send the release of a hold that has ended in this process."""
    clean_up(state, hold, partial(hold.bound.release, hold))


def release_unused(state: ClientState, hold: Hold) -> None:
    """Have the heartbeat release a hold that was passed to an heir which has given up."""

    def send(timeout_seconds: float) -> None:
        response = hold.bound.release(hold, timeout_seconds)
        if isinstance(response, NotOurs):  # the claimant and the heartbeat may both have given up
            error_of_response(state, hold, response._replace(replayed=True))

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
    if not hold.is_with_owner():
        first = hold.replaces or hold
        hold = next((each for each in state.scheduler.holds() if each.replaces is first), hold)
    if hold.state is _RELEASED or not hold.is_with_owner():
        return
    if hold.state is LeaseState.LOST and hold.depth == 1:
        release_lost(state, hold)  # or else the owner could never acquire the lock again
        return
    text = "a 'with' statement has ended without releasing lock %r, so it is being released now"
    logger.warning(text, hold.bound.name)
    hold.drop_level()
    if hold.state is _RELEASED:
        release_in_background(state, hold)
    elif hold.is_active():
        state.scheduler.sync_soon(hold)


def release_interrupted(state: ClientState, hold: Hold) -> None:
    """Release a hold that a call has left behind when it ended with an exception."""
    is_unreleased = hold.is_with_owner()
    release_in_background(state, hold)
    if is_unreleased:
        logger.warning("lock %r is being released, because a call was interrupted", hold.bound.name)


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


def acquire_nested(state: ClientState, hold: Hold) -> bool:
    """Add one level to a hold. No I/O is needed, because the lease is valid by the local clock.

    Return False if the hold has just been released, so that the caller needs a new one.

    Raises:
        LockLostError: The lease has ended.
    """
    try:
        raise_if_lost(state, hold)
    except LockLostError as error:
        error.add_note("call release() before you acquire the lock again")
        raise
    except NotOwnedError:
        return False
    if not hold.add_level():
        return False
    try:
        state.scheduler.sync_soon(hold)
        if hold.renew_until != math.inf and hold.show_progress(now_seconds()):
            state.scheduler.add(hold, 0.0)
    except BaseException:  # Interrupts: finish later.
        try:
            del hold.levels[1]
        except IndexError:  # the heartbeat has just removed the outer level
            hold.state = _RELEASED
            state.scheduler.dropped(hold)
        raise
    return True


def released_nested(settings: HandleSettings, hold: Hold) -> LockLostError | None:
    """Complete a release that has removed one of several levels, and return its error. No I/O."""
    is_doubtful = hold.state is not _HELD or now_seconds() >= hold.deadline
    if is_doubtful and _is_lost(settings.state, hold):
        return settings.error_of_release(hold)
    settings.state.scheduler.sync_soon(hold)
    return None


def sync_depth(state: ClientState, hold: Hold) -> None:
    """Send the depth of a hold to the server now, unless the server is known to have it."""
    if not hold.is_acknowledged and hold.state is LeaseState.HELD:
        try:
            _send_renewal(state, hold, state.release_seconds(hold.lease_seconds))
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

    def send(limit_seconds: float) -> None:
        _send_renewal(state, hold, min(timeout_seconds, limit_seconds), deadline, manual=True)

    try:
        hold.change_lease(lease_seconds, now_seconds())
        state.ask(hold.bound, send)
    except LockLostError:
        raise
    except BaseException as error:
        state.scheduler.add(hold, 0.0)
        if isinstance(error, BackendError):
            token = hold.fencing_tokens[0]
            add_context(error, lock=hold.bound.name, token=token, owner=hold.claim_id)
        raise
    state.scheduler.add(hold, hold.renewal_interval_seconds)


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
    because the heartbeat will send the same data. Nothing is retried after ``deadline``, or after
    the outage timeout.
    """
    operation = hold.next_update().operation
    began_at = now_seconds()
    give_up_at = began_at + timeout_seconds
    attempts = 0
    while True:
        (response,) = state.backend.renew([hold], timeout_seconds, exact=manual)
        attempts += 1
        if not isinstance(response, BackendUnavailableError) or now_seconds() >= deadline:
            break
        if now_seconds() >= began_at + state.silence_seconds:
            break
        if deadline != math.inf:
            timeout_seconds = min(timeout_seconds, state.seconds_for_claim(hold.claim, deadline))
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
        report_not_renewed(state, hold)
        raise lost_error(hold)
