"""What an owner does with its hold before it releases it: nest it, and renew it.

Threads and tasks share this code.
"""

from __future__ import annotations

import math

from fencedlock._core.claims import Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Renewed
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.waits import sleep
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.handle_record import HandleRecord
from fencedlock._runtime.loss import (
    is_lost,
    lost_error,
    raise_if_lost,
    renewal_succeeded,
    report_not_renewed,
)
from fencedlock._transport.failures import add_context, record_deadline
from fencedlock._transport.retries import pause_seconds
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    LockLostError,
    NotOwnedError,
)

# Interrupts: no call. Looking up a member of an enum is also slow.
_HELD = LeaseState.HELD
_RELEASED = LeaseState.RELEASED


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
        if hold.limit_at != math.inf and hold.show_progress(now_seconds()):
            state.scheduler.add(hold, 0.0)
    except BaseException:  # Interrupts: finish later.
        try:
            del hold.levels[1]
            hold.innermost = hold.innermost.below
        except IndexError:  # the heartbeat has just removed the outer level
            hold.state = _RELEASED
            state.scheduler.dropped(hold)
        raise
    return True


def released_nested(record: HandleRecord, hold: Hold) -> LockLostError | None:
    """Complete a release that has removed one of several levels, and return its error. No I/O."""
    is_doubtful = hold.state is not _HELD or now_seconds() >= hold.deadline
    if is_doubtful and is_lost(record.state, hold):
        return record.error_of_release(hold)
    record.state.scheduler.sync_soon(hold)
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
            add_context(error, lock=hold.bound.name, token=token, acquisition_id=hold.claim_id)
        raise
    state.scheduler.add(hold, hold.renewal_interval_seconds)


def _raise_if_forked(state: ClientState, hold: Hold) -> None:
    """Raise LockLostError in a child that was forked while the caller was waiting."""
    if state.is_from_parent(hold.claim):
        raise lost_error(hold)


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
        _raise_if_forked(state, hold)
        due_at = now_seconds() + timeout_seconds
        (response,) = state.backend.renew([hold], timeout_seconds, exact=manual)
        _raise_if_forked(state, hold)
        attempts += 1
        if not isinstance(response, BackendUnavailableError):
            break
        record_deadline(response, due_at)  # Otherwise a retry would look like a stall.
        if now_seconds() >= min(deadline, began_at + state.silence_seconds):
            break
        if deadline != math.inf:
            timeout_seconds = min(timeout_seconds, state.seconds_for_claim(hold.claim, deadline))
        if attempts == 1:
            continue
        left = give_up_at - now_seconds()
        if left <= 0 or not manual:
            break
        sleep(min(left, pause_seconds(attempts)))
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
