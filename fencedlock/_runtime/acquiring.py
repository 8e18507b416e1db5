"""The parts of an acquisition that are the same for threads and tasks.

``blocking.py`` has the loop for threads, and ``asyncio/_operations.py`` has the loop for tasks.
Both use an :class:`Acquisition` for their decisions, and :func:`enter` to turn a grant into a hold.
"""

from __future__ import annotations

import math
import weakref
from functools import partial
from typing import TYPE_CHECKING, TypeGuard

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.failures import add_context, is_final, is_kind_conflict, was_sent
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.owners import Owner
from fencedlock._core.responses import Busy, ClaimResponse, Grant
from fencedlock._core.shared_locks import READ, PermitRequest
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime import nesting
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import forget
from fencedlock._runtime.loss import report_owner_ended
from fencedlock._runtime.owners import TaskOwner, current_owner, new_claim_id
from fencedlock._runtime.reporting import log_long_wait
from fencedlock._runtime.takeover import holder_has_ended
from fencedlock._runtime.windows import Window, Windows
from fencedlock.errors import (
    AcquireCancelledError,
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    FencedLockError,
    NotOwnedError,
)

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

BRIEF_RENEWAL_SECONDS = 0.05
"""The delay before the short first lease of a grant by notification is renewed.

A hold that ends sooner saves this request.
"""

LISTENING_SECONDS = 1.0
"""How long the first waiter of a client waits for its subscription to notifications.

After that it goes on without notifications, and polls the server more often.
"""


class Acquisition:
    """One call of ``acquire``, which may need several claims, one after another.

    A new claim is needed if the previous one has lost its place in the queue, if its grant expired
    on the way, or if the lock has just been taken from a process that has ended. Only the calling
    thread or task uses this object.

    Args:
        settings: The lock.
        timeout_seconds: How long to wait. 0 means a single attempt.
        detached: The server's name for the detached hold to attach, or empty.
    """

    _claim: Claim | None = None
    _previous: Claim | None = None
    _ended_holder_id = ""
    """The holder whose process was found to have ended. The lock is taken from it only once."""
    _has_retried_conflict = False

    def __init__(self, settings: HandleSettings, timeout_seconds: float, detached: str) -> None:
        self._settings = settings
        self._detached = detached
        self._blocking = timeout_seconds > 0
        self._began_at = 0.0 if settings.state.statistics is None else now_seconds()
        self.deadline: float = (
            math.inf if timeout_seconds == math.inf else now_seconds() + timeout_seconds
        )

    def new_claim(
        self, owner: Owner, client_id: str, loop: weakref.ref[AbstractEventLoop] | None = None
    ) -> Claim:
        """Return the next claim."""
        settings = self._settings
        claim = Claim(
            new_claim_id(client_id, owner.id),
            settings.entry.bound,
            owner,
            settings.lease_seconds,
            settings.fair,
            self._blocking,
            self.deadline if self._blocking else math.inf,
            self._began_at,
            loop,
            self._detached,
        )
        self._previous = self._claim
        self._claim = claim
        return claim

    def request_permits(self, claim: Claim, request: PermitRequest) -> Busy | None:
        """Make this a claim on a shared lock. Return ``Busy`` if its limit keeps it from asking.

        Raises:
            ConfigurationError: It asks for more permits than the limit. That is allowed while the
                limit is 0, or is being raised from 0.
        """
        entry = self._settings.entry
        if request.permits > request.limit.value > 0 and self._previous is None:
            raise ConfigurationError(
                f"you requested {request.permits} permits, but semaphore {entry.name!r} has a "
                f"limit of {request.limit.value}: request fewer permits",
                lock=entry.name,
            )
        shared = claim.request_permits(request)
        if request.permits == READ and (sponsor := nesting.find_sponsor(entry, claim)):
            shared.sponsor_by(sponsor)
        return Busy() if claim.is_paused else None

    def join_window(self, claim: Claim, windows: Windows) -> Window | None:
        """Add the claim to its window if it needs one. Return the window if the claim must wait."""
        # The followers of a cohort get here only when they all leave it, as they do in an outage.
        is_head = claim.cohort is not None and claim.cohort.is_head(claim)
        if is_head or claim.detached or not claim.blocking:
            return None
        had_place = self._previous is not None and self._previous.issued is not None
        return windows.add(claim, self._settings.state.backend.window_size, had_place=had_place)

    def first_request_seconds(self, claim: Claim) -> float:
        """Return the timeout for the first request of a claim."""
        if claim.give_up_at == math.inf:
            return self._settings.request_seconds
        return self._settings.state.seconds_for_claim(claim, self.deadline)

    def is_over(self, claim: Claim) -> bool:
        """Return True if a claim that got no grant should not be replaced by a new one."""
        return bool(self._detached) or not claim.spent or now_seconds() >= self.deadline

    def retries_after_error(self, claim: Claim, error: BaseException) -> bool:
        """Return True if the caller should take over the lock and retry, instead of raising.

        A deploy may have killed the last process that used the name as another kind of lock.
        """
        state = self._settings.state
        may_retry = state.takes_over and not self._has_retried_conflict
        if may_retry and is_kind_conflict(error):
            self._has_retried_conflict = True
            return True
        if state.statistics is not None:
            state.statistics.failed(claim, error)
        return False

    def retries_after_timeout(self, claim: Claim) -> bool:
        """Return True if the holder's process has ended, so that one more attempt is worthwhile.

        The caller takes over the lock first. The remaining attempt does not wait.
        """
        state = self._settings.state
        if claim.holder_id != self._ended_holder_id and holder_has_ended(state, claim):
            self._ended_holder_id = claim.holder_id
            self._blocking = False
            return True
        if state.statistics is not None:
            state.statistics.failed(claim, None)
        return False


def before_request(state: ClientState, claim: Claim) -> None:
    """Register a claim that is about to send a request.

    Raises:
        AcquireCancelledError: The client has been closed.
    """
    # A thread that closes the client sets the flag and then looks for claims. This function works
    # in the opposite order, so one of the two always sees the other.
    state.register(claim)
    if state.closed:
        raise_if_client_closed(state, claim.bound.name)
    claim.sending()


def record_response(state: ClientState, claim: Claim, response: ClaimResponse) -> None:
    """Let the claim's window and the client know that the server has responded."""
    if claim.window is not None:
        claim.window.answered(claim, response)
    if claim.shared is not None and claim.shared.other_limit:
        state.warn_of_two_limits(claim)
    if state.outage.since:
        state.outage.answered(response, state.backend.server_of(claim.bound))


def record_failure(
    error: BackendError, state: ClientState, claim: Claim, *, existed_before: bool
) -> TypeGuard[BackendUnavailableError]:
    """Add the lock's name to the error of a request. Return True if the request may be retried.

    ``existed_before`` is the value that ``claim.may_exist`` had before the request.
    """
    if not was_sent(error):
        claim.not_sent(existed_before=existed_before)
    if isinstance(error, BackendUnavailableError):
        if not state.closed:
            state.outage.began(error, state.backend.server_of(claim.bound))
        if claim.cohort is not None:
            # Without this, each follower would start its outage timeout only when it becomes head.
            claim.cohort.wake_followers(claim)
    if error.lock is None:
        add_context(error, lock=claim.bound.name, owner=claim.id)
        error.args = (f"lock {error.lock!r}: {error.args[0]}", *error.args[1:])
    if not isinstance(error, BackendUnavailableError) or is_final(error):
        return False
    if claim.window is not None:
        claim.window.failed(claim, error)
    return True


# Every acquisition runs this function, so it is not split into further calls.
def enter(settings: HandleSettings, owner: Owner, claim: Claim, grant: Grant) -> bool:  # noqa: C901, PLR0912
    """Turn a grant into a hold. Return False if the grant is no longer valid."""
    state = settings.state
    entry = settings.entry
    token, deadline, abandoned, is_brief = grant
    claim.entering()  # before the clock is read: see Session.take_back
    now = now_seconds()
    renew_after = claim.lease_seconds / 3
    if is_brief:
        if claim.may_exist:
            state.backend.saw(claim.bound.name, token, now)
        elif claim.cohort is None or claim.cohort.is_stale(now):
            return False
        renew_after = min(BRIEF_RENEWAL_SECONDS, (deadline - now) / 3)
    if deadline <= now:
        return False
    hold = Hold(claim, token, deadline, abandoned, settings.handle, entry.holds, now)
    if claim.shared is not None:
        if owner.thread is not None:  # a permit can be handed on, so only its statement encloses
            nesting.enclose(hold)
    elif claim.cohort is not None:
        claim.cohort.entered(hold, now)

    if owner.thread is owner:
        entry.entered.set((claim.id, 1))
    elif isinstance(owner, TaskOwner):
        owner.at_end(hold, partial(report_owner_ended, state))
    else:
        if owner.is_candidate:
            renew_after = min(renew_after, hold.next_renewal_seconds(now))
        acquirer = current_owner()
        hold.acquired_by(acquirer)
        settings.supersede(hold.siblings.get(owner.id), acquirer)
    if settings.max_hold_seconds is not None:
        hold.limit(settings.max_hold_seconds, now, renew_after if is_brief else 0.0)
        renew_after = min(renew_after, hold.next_renewal_seconds(now))

    hold.give_to_owner()
    state.scheduler.begin(hold, renew_after, now + renew_after)
    # As in before_request, either this thread sees the flag, or the closing thread sees the hold.
    if state.closed or claim.closed:
        forget(state, hold)
        return False
    state.unregister(claim)  # not earlier, so that a closing thread finds the claim or the hold
    if claim.window is not None:
        claim.window.leave(claim)
    if claim.wakeup is not None:  # the claim has waited
        state.scheduler.discard(claim)
        state.long_waits.ended(claim, "acquired")
    settings.acquired(hold)
    if state.statistics is not None:
        state.statistics.acquired(hold)
    return True


def undo_enter(settings: HandleSettings, claim: Claim) -> None:
    """Remove the hold of a claim, in case an exception has interrupted :func:`enter`."""
    for hold in list(settings.entry.holds.values()):
        if hold.claim is claim:
            forget(settings.state, hold)


def log_holder(state: ClientState, claim: Claim) -> None:
    """Ask the server who holds the lock that a claim has long been waiting for, and log it."""
    if not state.long_waits.should_log(claim):
        return
    info: LockInfo | FencedLockError
    try:
        seconds = state.seconds_for_claim(claim, claim.give_up_at)
        info = claim.bound.inspect(seconds, Detail.NO_LEASES)
    except FencedLockError as error:
        info = error
    log_long_wait(claim, info)


def raise_if_client_closed(state: ClientState, name: str) -> None:
    """Raise AcquireCancelledError if the client was closed during an acquisition."""
    if state.closed:
        raise AcquireCancelledError(
            f"the acquisition of lock {name!r} was cancelled because its client was closed",
            lock=name,
        )


def no_such_hold(settings: HandleSettings) -> NotOwnedError:
    """Return the error for a secret that belongs to no detached hold."""
    name = settings.entry.name
    return NotOwnedError(
        f"can't attach lock {name!r} with this secret. Either the secret was already used, it "
        "belongs to another lock, or the detached lock has expired",
        lock=name,
    )
