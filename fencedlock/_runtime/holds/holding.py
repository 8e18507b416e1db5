"""A hold before its release: it is made from a grant, nested, and renewed.

Threads and tasks share this code.
"""

import math
from functools import partial

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Grant, Renewed
from fencedlock._core.web_requests import current_request
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.waits import sleep
from fencedlock._runtime.callers.owners import TaskOwner, current_owner, this_thread
from fencedlock._runtime.callers.pool_jobs import running_job
from fencedlock._runtime.holds.context_holds import Slot, add_hold, note_entered
from fencedlock._runtime.holds.executor_jobs import task_ended, watch_jobs
from fencedlock._runtime.holds.handle_record import HandleRecord
from fencedlock._runtime.holds.loss import (
    is_lost,
    lost_error,
    raise_if_lost,
    renewal_succeeded,
    report_not_renewed,
)
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._transport.failures import (
    add_context,
    record_deadline,
)
from fencedlock._transport.retries import (
    pause_seconds,
)
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    LockLostError,
    NotOwnedError,
)

BRIEF_RENEWAL_SECONDS = 0.05
"""The delay before the short first lease of a grant by notification is renewed.

A hold that ends sooner saves this request.
"""


def make_hold(record: HandleRecord, claim: Claim, grant: Grant, slot: Slot | None) -> bool:  # noqa: C901, PLR0912, PLR0915
    """Turn a grant into a hold. Return False if the grant has expired or the claim is closed.

    The owner gets the hold in the very last step. Until then, giving up the claim undoes all steps.
    ``slot`` is the place for the hold in the record of the caller's context, if it has one yet.
    """
    state = record.state
    entry = record.entry
    owner = claim.owner
    token, deadline, abandoned, is_brief = grant
    now = now_seconds()
    if deadline <= now or claim.closed:
        return False
    claim.granted(grant)
    hold = Hold(claim, token, deadline, abandoned, record.handle, entry.holds, now)
    request = current_request.get()
    if request is not None:
        hold.origin.acquired_in(request)

    renew_after = record.renewal_seconds
    is_old = deadline - now < 1.5 * renew_after  # A slow log handler may have delayed the caller.
    if is_brief or is_old:
        renew_after = min(BRIEF_RENEWAL_SECONDS, (deadline - now) / 3)
    if claim.inherited is not None and not claim.may_exist:  # the lock was passed on locally
        hold.follow(claim.inherited)
    elif is_brief:
        state.backend.saw(claim.bound.name, token, now)
    if owner.is_candidate:
        renew_after = min(renew_after, hold.next_renewal_seconds(now))
    if record.max_hold_seconds is not None:
        hold.limit(record.max_hold_seconds, now)
        renew_after = min(renew_after, hold.next_renewal_seconds(now))
    state.scheduler.begin(hold, renew_after, now + renew_after)

    previous = entry.holds.get(owner.id)
    acquirer = owner
    if owner.thread is owner:
        note_entered(entry, hold)
    elif isinstance(owner, TaskOwner):
        owner.at_end(hold, partial(task_ended, state))
    else:
        acquirer = current_owner()
        hold.acquired_by(acquirer)
        if claim.closed:
            return False  # the grant has ended, so the previous hold may be a valid one
        record.supersede(previous, acquirer)
    if previous is not None and not previous.is_active():
        previous.take_from_owner()  # or a thread that is removing it could remove the new hold

    add_hold(hold, slot)
    if acquirer.kind == "task":
        watch_jobs()
    elif this_thread.owner.is_in_pool:
        hold.acquired_in(running_job())

    if claim.queue is not None:
        claim.queue.leave(claim, hold)
    if claim.wakeup is not None and claim.has_queued:
        state.scheduler.discard(claim)
    if state.long_waits.logged:
        state.long_waits.ended(claim, "acquired")
    if state.is_from_parent(claim):
        state.scheduler.discard(hold)  # or else the child would renew the lock of its parent
        return False
    if state.statistics is not None:
        state.statistics.acquired(hold)
    return record.give_to_owner(hold)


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
            hold.state = LeaseState.RELEASED
            state.scheduler.dropped(hold)
        raise
    return True


def released_nested(record: HandleRecord, hold: Hold) -> LockLostError | None:
    """Complete a release that has removed one of several levels, and return its error. No I/O."""
    is_doubtful = hold.state is not LeaseState.HELD or now_seconds() >= hold.deadline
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
    state.scheduler.add(hold, min(hold.renewal_interval_seconds, state.backend.max_renewal_seconds))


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
