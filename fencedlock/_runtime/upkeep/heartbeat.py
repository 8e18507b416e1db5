"""The background thread of a client, which renews leases and keeps waiting claims in their queues.

The thread also retries releases and withdrawals that got no response, and lets the backend do its
maintenance. What is due, and when, is recorded in ``scheduler.py``.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import ClaimResponse, Renewed
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger
from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.threads import Worker
from fencedlock._runtime.claims.withdrawing import displace, give_up
from fencedlock._runtime.holds.loss import (
    record_renewal_error,
    renewal_failed,
    renewal_succeeded,
    report_deadline_passed,
    report_not_renewed,
    report_owner_ended,
)
from fencedlock._runtime.holds.releasing import release_dropped, release_interrupted
from fencedlock._runtime.state.cleanups import MIN_REQUEST_SECONDS, Renew
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._runtime.state.local_queues import inherited_grant
from fencedlock._runtime.state.scheduler import (
    CONNECTION_CHECK_SECONDS,
    CloseClient,
    Mail,
    Scheduler,
)
from fencedlock._runtime.upkeep.overdue import Overdue
from fencedlock._transport.stalls import Attempt
from fencedlock.errors import BackendUnavailableError, FencedLockError

MAX_SETTINGS_SECONDS = 4.0
"""The timeout for the one check of the server's settings, during which no lease is renewed."""

MAX_RETRY_SECONDS = 1.0
"""The longest pause before a failed renewal is retried."""

CLEANUP_SLICE_SECONDS = 0.05
"""The longest time that cleanups may take in one round, so that they do not delay renewals."""

UNUSED_GRANTS_SECONDS = 1.0
"""The shortest interval between two searches for grants that no caller has picked up."""

CLOSING_FRACTION_OF_LEASE = 1 / 3
"""The part of what is left of the most urgent lease that a request of a closing client may take."""


class Heartbeat:
    """The loop of the heartbeat thread. It keeps no state that other threads can see.

    Args:
        state: The client that the thread works for.
        scheduler: The source of the work. It is passed separately because the client gets a new
            scheduler when it is reset at exit, possibly while this thread is still running.
        close_client: Carries out a request to close the client, and renews leases meanwhile.
        end_client: Ends a closed client whose last hold has been released.
    """

    def __init__(
        self,
        state: ClientState,
        scheduler: Scheduler,
        close_client: Callable[[CloseClient, Renew], object],
        end_client: Callable[[], object],
    ) -> None:
        self._state = state
        self._scheduler = scheduler
        self._close_client = close_client
        self._end_client = end_client
        self._has_checked_settings = False
        self._maintain_at = math.inf
        self._check_grants_at = 0.0
        self._closing: CloseClient | None = None
        """The request that this thread is carrying out. No renewal may outlast its deadline."""
        # They go in separate requests, so that no waiter displaces a hold.
        self._overdue_holds: Overdue[Hold] = Overdue()
        self._overdue_claims: Overdue[Claim] = Overdue()

    @restart_after_errors
    def run(self) -> None:
        """Work until the scheduler is stopped."""
        scheduler = self._scheduler
        while True:
            is_urgent = self._is_behind() or scheduler.stop_by is not None
            scheduler.plan_wakeup(0.0 if is_urgent else self._maintain_at)
            scheduler.sleep(self._receive)
            if scheduler.stop_by is not None:
                break
            self._do_what_is_due()
        if not scheduler.is_from_parent:
            timeout_seconds = self._state.backend.request_timeout_seconds
            scheduler.cleanups.finish(scheduler.stop_by, timeout_seconds)

    def _receive(self, mail: Mail) -> None:
        if isinstance(mail, CloseClient):
            self._closing = mail
            try:
                self._close_client(mail, self._renew_while_closing)
            finally:
                self._closing = None
        elif isinstance(mail, Claim):
            give_up(self._state, mail, reachable=False)
        elif isinstance(mail, Hold):
            release_interrupted(self._state, mail)
        elif (hold := mail.take_hold()) is not None:
            release_dropped(self._state, hold)

    def _renew_while_closing(self) -> float:
        """See :data:`Renew`. A silent server must not use up the lease of a hold that stays."""
        self._send_most_urgent()
        left_seconds = _seconds_until_expiry(self._scheduler.next_holds())
        return max(MIN_REQUEST_SECONDS, CLOSING_FRACTION_OF_LEASE * left_seconds)

    def _do_what_is_due(self) -> None:
        self._verify_if_disconnected()
        now = now_seconds()
        self._send_most_urgent()
        self._retry_cleanups()
        if not self._has_checked_settings:
            self._has_checked_settings = True
            self._warn_of_settings()
        self._maintain()
        self._end_stalled_batches(now)
        self._end_unused_grants(now)
        if self._state.is_draining and self._state.closed:
            self._end_if_idle(now)

    def _end_if_idle(self, now: float) -> None:
        """End a closed client if its last release is complete, or else check again soon."""
        # The first check matters after a forced close, whose mail may not have arrived yet.
        is_busy = self._state.is_busy() or self._scheduler.cleanups.are_pending
        if not is_busy and self._state.try_ending():
            self._end_client()
        else:
            self._maintain_at = min(self._maintain_at, now + CONNECTION_CHECK_SECONDS)

    def _is_behind(self) -> bool:
        """Return True if targets are due that have not fitted into a round trip yet."""
        return bool(self._overdue_holds or self._overdue_claims)

    def _send_most_urgent(self) -> None:
        """Send the due renewals and keepalives that fit into one round trip, and keep the others.

        Otherwise a short lease would expire during the many round trips for thousands of long ones.
        """
        due = self._scheduler.take_due(now_seconds())
        holds = [each for each in due if isinstance(each, Hold)]
        claims = [each for each in due if isinstance(each, Claim)]
        most = self._state.backend.renewals_per_round_trip
        if most is not None:  # Such a backend's requests run in this thread.
            for hold in holds:
                self._overdue_holds.add(hold, hold.deadline)
            for claim in claims:
                self._overdue_claims.add(claim, claim.alive_until)
            holds = self._overdue_holds.take(most)
            claims = self._overdue_claims.take(most)
        self._send_by_group(self._renew, holds)
        self._send_by_group(self._keep_alive, claims)

    def _fail_overdue(self, responses: Sequence[object]) -> None:
        """If the server is down, give its error to the overdue targets, which would fare no better.

        Each further round trip would wait for a timeout, and delay the reports of losses.
        """
        error = responses[-1]
        if not isinstance(error, BackendUnavailableError):
            return
        for hold in self._renewable(self._overdue_holds.take()):
            self._retry_renewal(hold, error, now_seconds())
        for claim in self._overdue_claims.take():
            self._keepalive_answered(claim, error)

    def _verify_if_disconnected(self) -> None:
        """Renew all holds now if a connection has broken, because the server may have lost them."""
        scheduler = self._scheduler
        if not scheduler.take_connection_check(now_seconds()):
            return
        if self._state.backend.was_disconnected():
            with self._state.mutex:
                for hold in scheduler.holds():
                    if hold.state is LeaseState.HELD:  # the others are already being retried
                        hold.had_trouble("a connection to the server was interrupted")
                        scheduler.add(hold, 0.0)

    def _warn_of_settings(self) -> None:
        seconds = min(self._spare_seconds(), MAX_SETTINGS_SECONDS)
        with suppress(FencedLockError):  # if the server is unreachable, the renewals report that
            for warning in self._state.backend.check_settings(seconds):
                logger.warning("fencedlock has found that %s", warning)

    def _maintain(self) -> None:
        """Do the periodic work of the backend and of the event loops' sessions."""
        state = self._state
        state.close_ended_sessions()
        backend_at = state.backend.maintain(now_seconds())
        self._maintain_at = math.inf if backend_at is None else backend_at

    def _end_stalled_batches(self, now: float) -> None:
        """Send waiters to the server if the holder before them is slow, or its heir does not run.

        Nobody has to ask for this, because every hold leads to a check of the connection soon.
        """
        for queue in self._state.queues.in_batches():
            heir = queue.heir
            if heir and heir.inherited and inherited_grant(heir.inherited) is None:
                displace(self._state, heir, reachable=False)
            queue.fill()
            if queue.depends_on_batch():
                self._maintain_at = min(self._maintain_at, now + CONNECTION_CHECK_SECONDS)

    def _end_unused_grants(self, now: float) -> None:
        """Take a grant from a blocked caller if the renewals of other holds are keeping it."""
        state = self._state
        if now >= self._check_grants_at:
            self._check_grants_at = now + UNUSED_GRANTS_SECONDS
            for claim in state.backend.with_unused_grants(state.registered_claims(), now):
                displace(state, claim, reachable=False)

    def _retry_cleanups(self) -> None:
        """Try the cleanups that are due, but only briefly, and only until a renewal is due."""
        cleanups = self._scheduler.cleanups
        slice_ends_at = now_seconds() + CLEANUP_SLICE_SECONDS
        while cleanups.due <= now_seconds() < min(slice_ends_at, self._scheduler.next_due()):
            server, cleanup = cleanups.take_next()
            self._run_for(server, partial(cleanups.run, server, cleanup, self._spare_seconds()))

    # --- renewals and keepalives

    def _send_by_group[Target: (Hold, Claim)](
        self, send: Callable[[list[Target]], None], due: list[Target]
    ) -> None:
        """Call ``send`` once for each group of targets. See ``Backend.group_of``."""
        by_group: dict[Hashable, list[Target]] = defaultdict(list)
        for target in due:
            by_group[self._state.backend.group_of(target)].append(target)
        for group, targets in by_group.items():
            if group is not None:
                # The loop continues during the request. A target whose interval is zero would be
                # due in every round until the response arrives, and would start a thread each time.
                for target in targets:
                    self._scheduler.repeat(target, _next_round_seconds(target))
            self._run_for(group, partial(self._send_or_reschedule, send, targets))

    def _run_for(self, group: Hashable, work: Callable[[], None]) -> None:
        """Do work that waits for a server. Unless its group is None, it gets its own thread."""

        def work_and_wake() -> None:
            work()
            self._scheduler.wake()

        if group is not None:
            with suppress(RuntimeError):  # the system cannot start another thread
                Worker(work_and_wake, "fencedlock-heartbeat", is_heartbeat=True).start()
                return
        work()

    def _send_or_reschedule[Target: (Hold, Claim)](
        self, send: Callable[[list[Target]], None], targets: list[Target]
    ) -> None:
        if self._scheduler.is_from_parent:  # The process has forked since this round began.
            return
        try:
            send(targets)
        except BaseException:  # no error may leave a hold without renewals
            logger.exception("unexpected error while renewing leases; retrying")
            for target in targets:
                self._scheduler.add(target, target.lease_seconds / 10)

    def _renew(self, due: list[Hold]) -> None:
        state = self._state
        holds = self._renewable(due)
        if not holds:
            return
        lease_seconds = min(hold.pace_seconds for hold in holds)
        operations = [hold.next_update().operation for hold in holds]
        timeout_seconds = self._timeout_seconds(holds, lease_seconds)
        asked_at = now_seconds()
        responses = state.backend.renew(holds, timeout_seconds)
        if self._scheduler.is_from_parent:
            return
        now = now_seconds()
        for hold, response, operation in zip(holds, responses, operations, strict=True):
            if isinstance(response, Renewed):
                renewal_succeeded(state, hold, response, operation)
                seconds = _next_renewal_seconds(hold, response, now)
                self._scheduler.repeat(hold, min(seconds, state.backend.max_renewal_seconds))
            elif isinstance(response, Exception):
                state.explain(response, hold.bound, Attempt(asked_at, timeout_seconds, now))
                self._retry_renewal(hold, response, now)
            elif hold.state is LeaseState.RELEASED:  # Only the release can tell if it was lost.
                self._scheduler.add(hold, hold.deadline - now)
            else:
                report_not_renewed(state, hold)
        self._fail_overdue(responses)

    def _renewable(self, due: list[Hold]) -> list[Hold]:
        """Return the holds that should be renewed, and report those that turn out to be lost."""
        now = now_seconds()
        holds = []
        for hold in due:
            if not (hold.is_active() or self._is_being_released(hold, now)):
                self._scheduler.discard(hold)
            elif hold.is_active() and not hold.owner.alive():
                report_owner_ended(self._state, hold)
            elif now >= hold.deadline:
                report_deadline_passed(self._state, hold, now)
            elif now > hold.renew_until:
                self._scheduler.add(hold, hold.deadline - now)
            elif not hold.is_in_last_lease(now):
                holds.append(hold)
            elif self._may_outlast_pause(hold, now):
                hold.keep_deadline(now)
                holds.append(hold)
            else:
                self._scheduler.add(hold, hold.deadline - now)
        return holds

    def _may_outlast_pause(self, hold: Hold, now: float) -> bool:
        """Return True if a pause that began after the last renewal would end before the lease."""
        interval = self._state.backend.max_renewal_seconds
        return hold.lease_seconds / 3 > interval and hold.deadline - now > interval

    def _is_being_released(self, hold: Hold, now: float) -> bool:
        """Return True if a caller's release has not ended yet. It may wait behind many others."""
        is_released = hold.state is LeaseState.RELEASED
        return is_released and now < hold.deadline and self._scheduler.has(hold)

    def _retry_renewal(self, hold: Hold, error: Exception, now: float) -> None:
        state = self._state
        if isinstance(error, BackendUnavailableError):
            state.outage.began(error, state.backend.server_of(hold.bound))
        elif hold.state is LeaseState.HELD:
            text = "the renewal of lock %r failed; retrying until its lease expires: %s"
            logger.warning(text, hold.bound.name, error)
        record_renewal_error(hold, error)
        renewal_failed(state, hold)
        seconds_left = max(0.0, hold.deadline - now)
        self._scheduler.add(hold, min(MAX_RETRY_SECONDS, hold.pace_seconds / 10, seconds_left))

    def _keep_alive(self, claims: list[Claim]) -> None:
        lease_seconds = min(claim.lease_seconds for claim in claims)
        timeout_seconds = self._timeout_seconds(claims, lease_seconds)
        responses = self._state.backend.keep_alive(claims, timeout_seconds)
        for claim, response in zip(claims, responses, strict=True):
            self._keepalive_answered(claim, response)
        self._fail_overdue(responses)

    def _keepalive_answered(self, claim: Claim, response: ClaimResponse | Exception) -> None:
        if self._state.keepalive_answered(claim, response):
            self._scheduler.repeat(claim, claim.keepalive_interval_seconds)
        else:
            self._scheduler.discard(claim)

    # --- timeouts

    def _timeout_seconds(self, targets: Sequence[Hold | Claim], lease_seconds: float) -> float:
        """Return the timeout for renewing these targets, which are in one group.

        It is at most half of the time that is left of the most urgent hold that waits for the
        request. If this thread sends the request, all holds do. At exit it may have to, because no
        threads can start. Waiters never shorten a timeout, because a held lock matters more than a
        place in a queue. While the client is being closed, the timeout is also at most half of the
        time that is left for that.
        """
        if self._state.at_exit or self._state.backend.group_of(targets[0]) is None:
            holds = self._scheduler.next_holds()
        else:
            holds = [each for each in targets if isinstance(each, Hold)]
        left_seconds = _seconds_until_expiry(holds)
        if (closing := self._closing) is not None:
            left_seconds = min(left_seconds, closing.deadline.left())
        affordable = max(MIN_REQUEST_SECONDS, left_seconds / 2)
        return min(self._state.request_seconds(lease_seconds), affordable)

    def _spare_seconds(self) -> float:
        """Return how long a request may take that is less important than the next renewal."""
        affordable = max(MIN_REQUEST_SECONDS, (self._scheduler.next_due() - now_seconds()) / 2)
        return min(self._state.backend.request_timeout_seconds, affordable)


def _seconds_until_expiry(holds: list[Hold]) -> float:
    """Return what is left of the lease that ends first, or infinity."""
    now = now_seconds()
    return min([hold.deadline - now for hold in holds if hold.deadline > now], default=math.inf)


def _next_renewal_seconds(hold: Hold, response: Renewed, now: float) -> float:
    """Return the delay until the next renewal, which is shorter if the lease was not fresh.

    A process at full CPU needs the whole reserve: two thirds of the lease, and more for a leader.
    """
    seconds = hold.next_renewal_seconds(now)
    interval = hold.renewal_interval_seconds
    if response.age_seconds < interval / 10:
        return seconds
    until_reserve = response.deadline - (hold.lease_seconds - interval) - now
    return min(seconds, max(until_reserve, interval / 10))


def _next_round_seconds(target: Hold | Claim) -> float:
    """Return when to serve a target again, or report its loss, if its request has not ended."""
    if isinstance(target, Hold):
        seconds_left = target.deadline - now_seconds()
        if 0 < seconds_left < target.renewal_interval_seconds:
            return seconds_left
        return target.renewal_interval_seconds
    return target.keepalive_interval_seconds
