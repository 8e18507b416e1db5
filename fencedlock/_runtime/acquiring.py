"""How a thread acquires a lock that it does not hold: at once if it is free, or after a wait.

:func:`acquire` asks the server with :func:`ask`, and :func:`enter` makes its grant a hold. Only if
the lock is not free, a :class:`ThreadWait` waits for the grant.
"""

from __future__ import annotations

from functools import partial
from typing import TypeGuard

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.responses import Grant
from fencedlock._core.waiting import (
    SLOW_SECONDS,
)
from fencedlock._errors import (
    AcquireCancelledError,
    BackendError,
    BackendUnavailableError,
    FencedLockError,
    NotOwnedError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime import nesting
from fencedlock._runtime.client_state import (
    ClientState,
    HandleSettings,
)
from fencedlock._runtime.cohort import (
    BATCH_SECONDS,
    ENTRY_SECONDS,
)
from fencedlock._runtime.holding import forget
from fencedlock._runtime.loss import report_lost, report_owner_ended
from fencedlock._runtime.owners import Owner, TaskOwner, current_owner
from fencedlock._runtime.reporting import log_end_of_wait, log_long_wait

SOON_SECONDS = 0.05
"""The time after which the first lease of a grant by hand-off is extended, because it is short.

A hold that ends earlier saves this request.
"""

LISTENING_SECONDS = 1.0
"""How long the first waiter of a client waits for the channel by which grants arrive.

It goes on without the channel then, and asks the server more often.
"""


_NEVER = float("inf")
_RELEASED = LeaseState.RELEASED


def needs_window(claim: Claim) -> bool:
    """Return True for a claim that may wait at the server, unless it leads the line of an RLock.

    The other claims of such a line get here when they all leave it, as they do in an outage.
    """
    is_leader = claim.lines is not None and claim.lines.leaders.get(claim.bound.name) is claim
    return claim.blocking and not (is_leader or claim.detached)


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


def raise_if_client_closed(state: ClientState, name: str) -> None:
    """Raise AcquireCancelledError if the client was closed during this acquisition."""
    if state.closed:
        raise AcquireCancelledError(
            f"the acquisition of {name!r} ended because its client was closed", lock=name
        )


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
