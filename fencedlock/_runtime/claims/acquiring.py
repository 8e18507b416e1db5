"""The acquire loop, which threads and tasks share.

The loop is a coroutine, :meth:`Acquisition.run`. Whenever it has to send a request or to sleep, it
calls a method of its *driver*, which is a subclass. The driver for tasks, in
``task_driver.py``, suspends the task. The driver for threads, in ``thread_driver.py``, blocks
instead, so a thread runs the whole coroutine in one step and needs no event loop.
"""

import math
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from fencedlock._core.claims import MAX_WAITER_TTL_SECONDS, Claim, Hold, Owner
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.labels import extended_label
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, Waiting
from fencedlock._core.shared_locks import READ, PermitRequest
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.callers.owners import new_claim_id, running_loop
from fencedlock._runtime.claims.cancellation import Cancellation
from fencedlock._runtime.claims.deadlocks import raise_if_awaited
from fencedlock._runtime.claims.patient_tries import PATIENT_POLL_SECONDS, PatientTry
from fencedlock._runtime.claims.shutdown import must_stop_at_exit, raise_if_client_closed
from fencedlock._runtime.claims.sponsors import find_sponsor
from fencedlock._runtime.claims.takeover import (
    MAX_POLLS_PER_SECOND,
    POLL_SECONDS,
    holder_has_ended,
    take_over,
)
from fencedlock._runtime.claims.task_attempts import TaskCall
from fencedlock._runtime.holds.context_holds import Slot, holds_of_context
from fencedlock._runtime.holds.handle_record import HandleRecord
from fencedlock._runtime.holds.holding import make_hold
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._runtime.state.local_queues import LocalQueue, inherited_grant
from fencedlock._runtime.state.reporting import LoggedWait, log_long_wait
from fencedlock._transport.failures import (
    add_context,
    began_at,
    is_final,
    is_kind_conflict,
    record_attempt,
    was_sent,
    with_reason,
)
from fencedlock._transport.retries import MIN_REQUEST_SECONDS, SLOW_SECONDS, Retries, seconds_until
from fencedlock._transport.stalls import Attempt
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    FencedLockError,
    NotOwnedError,
)

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

LISTENING_SECONDS = 1.0
"""How long the first waiter of a client waits for its subscription to notifications.

After that it goes on without notifications, and polls the server more often.
"""

POLL_SECONDS_PER_CLAIM = 0.01
"""Keeps the polls with which a client's waiters look for an outage below 100 per second."""

MIN_PAUSE_SECONDS = 0.001
"""The first interval at which a caller checks whether its client's earlier release has ended."""


class Acquisition(ABC):
    """One call of ``acquire``, which may need several claims, one after another.

    A new claim is needed if the previous one has lost its place in the queue, if its grant expired
    on the way, if somebody else has closed it, or if a process that has ended used the name as
    another kind of lock. Only the calling thread or task uses this object.

    Args:
        record: The lock.
        owner: Who gets the hold. It must not hold the lock yet.
        timeout_seconds: How long to wait. 0 means a single attempt.
        detached: The server's name for the detached hold to attach, or empty.
    """

    blocks_thread: bool = True
    """False for the driver of tasks, whose event loop runs while it waits."""
    claim: Claim | None = None
    """The current claim."""
    session_id: str = ""
    """The prefix of the ids of a task's claims. A thread uses the id of its client."""
    loop: weakref.ref[AbstractEventLoop] | None = None
    """The event loop of a task."""
    slot: Slot | None = None
    """Where the record of a task's context expects the hold."""
    cancel: Cancellation | None = None
    """What may cancel the acquisition of a thread."""
    is_nested: bool = False
    """True for a handler or finalizer that is known to have interrupted one of our calls."""
    _closings: int | None = None
    """How often the client had been closed when the call began, if it was. See :meth:`_admit`."""
    _previous: Claim | None = None
    _kept_alive: Claim | None = None
    """The latest claim for which keepalives were started."""
    _log_at = 0.0
    """When to log who holds the lock. It is 0 until the first ``Waiting`` response."""
    _logged_wait: LoggedWait | None = None
    """The long wait of the previous claim, which the next claim continues."""
    _has_retried_conflict = False
    _ending: frozenset[Claim] = frozenset()
    """The client's claims on this lock that were being ended when the call began."""
    _had_time_for_endings = False
    """True if the call's timeout is long enough for them, so that it gets no further time."""
    _has_outwaited = False
    _patience: PatientTry | None = None
    _task_call: TaskCall | None = None

    def __init__(
        self, record: HandleRecord, owner: Owner, timeout_seconds: float, detached: str
    ) -> None:
        self.record: HandleRecord = record
        self.state: ClientState = record.state
        owner.update_holder()
        self._owner = owner
        if record.state.closed:
            self._admit()
        self._detached = detached
        if timeout_seconds != math.inf and record.entry.name in record.state.endings.by_name:
            self._ending = self._claims_being_ended()
            self._had_time_for_endings = timeout_seconds >= MIN_REQUEST_SECONDS
        if timeout_seconds != math.inf and (handle := record.handle()):
            self._patience = handle.patience
            self._task_call = handle.task_call
        self._blocking = timeout_seconds > 0
        self._began_at = 0.0 if record.state.statistics is None else now_seconds()
        self._deadline = (
            math.inf if timeout_seconds == math.inf else now_seconds() + timeout_seconds
        )

    def _admit(self) -> None:
        """Raise an error unless the closed client still serves this caller.

        A name that is in use stays with a closed default client, so its other callers have to wait
        there. If that client has ended since the caller chose it, closing has cancelled the call.
        """
        state = self.state
        pins = self.record.pins
        name = self.record.entry.name
        self._closings = state.closings
        if pins is not None and not state.stay_for(name, pins):
            raise_if_client_closed(state, name)
        if pins is None and not self._holds_write_lock():
            state.raise_if_closed()

    def _holds_write_lock(self) -> bool:
        """Return True for a writer that requests the read lock, to nest it or to downgrade."""
        hold = self.state.write_hold_of(self.record.entry.name, self._owner)
        return hold is not None and hold.is_active()

    # --- the loop

    async def run(self) -> bool:
        """Acquire the lock. Return False if the time runs out.

        Interrupts: no call. Nothing is called or awaited after the owner has got its hold, so a
        cancelled acquisition leaves no hold behind either.
        """
        while True:
            claim = self._new_claim()
            self.claim = claim
            try:
                grant = await self._get_grant(claim)
                if self.state.closed:
                    self.raise_if_closed()
                if grant is not None and make_hold(self.record, claim, grant, self.slot):
                    return True
                starts_over = grant is not None or await self._wants_new_claim(claim)
                if starts_over:
                    self._logged_wait = self.state.long_waits.take(claim)
                await self.withdraw(claim)
                starts_over = starts_over or await self._outwaits_endings(claim)
            except BaseException as error:
                try:
                    self.withdraw_after_error(claim, error)
                except BaseException:  # Interrupts: finish later.
                    self.state.scheduler.dropped(claim)
                    raise
                if not self._retries_after_error(claim, error):
                    raise
                await self.call(take_over, claim)
                continue
            if not starts_over:
                if self.state.statistics is not None:
                    self.state.statistics.failed(claim, None)
                return False
            self.raise_if_ended()
            self._raise_if_forked(claim)
            self._previous = claim

    def _new_claim(self) -> Claim:
        record = self.record
        claim = Claim(
            new_claim_id(self.session_id or self.state.client_id, self._owner.id),
            record.entry.bound,
            self._owner,
            record.lease_seconds,
            record.fair,
            self._blocking,
            self._deadline if self._blocking else math.inf,
            self._began_at,
            self.loop,
            self._detached,
            self.state.time_rule,
        )
        if self._task_call is not None:
            claim.label = extended_label(record.label, self._task_call.attempt.mark)
        elif record.label:
            claim.label = record.label
        if self._logged_wait is not None:
            self.state.long_waits.resume(claim, self._logged_wait)
        return claim

    async def _get_grant(self, claim: Claim) -> Grant | None:  # noqa: C901 - calls cost time
        """Wait inside the process if necessary, and then at the server. None if the claim ends."""
        state = self.state
        # A thread that cancels, exits or closes the client sets a flag and then looks for claims.
        # This code works in the opposite order, so one of the two always sees the other.
        state.register(claim)
        if state.closed or state.at_exit or self.cancel is not None:
            await self._stop_if_ended(claim)

        if self.record.permit_request is not None:
            self._request_permits(claim, self.record.permit_request)
            if claim.is_paused:
                await self._wait_for_higher_limit(claim)
                return None

        # A claim without rivals skips the local queue, so that a free lock does not pay for it.
        if self.record.entry.may_have_rivals(claim) and claim.blocking and not claim.detached:
            holds = self.record.entry.holds
            had_place = self._previous is not None and self._previous.has_queued
            # The members may depend on the interrupted call to read their notifications.
            queue = state.queues.join(claim, holds, skips_backlog=had_place or self.is_nested)
            if queue is not None and state.backend.may_be_awaited(claim):
                attempt = await self._request(claim, join=False)
                if isinstance(attempt, tuple):
                    return attempt
            if queue is not None and not await self._wait_in_backlog(claim, queue):
                return None
            if claim.inherited is not None:
                return inherited_grant(claim.inherited)

        if self._patience is None:
            response = await self._request(claim, claim.blocking and self.joins_at_once(claim))
        else:
            response = await self._try_patiently(claim, self._patience)
        if type(response) is tuple:
            return response
        return await self._wait_at_server(claim, response)

    async def _outwaits_endings(self, claim: Claim) -> bool:
        """Return True, once they have ended, if the client's own claims may have been in the way.

        Raises:
            BackendUnavailableError: The lock is still busy, and they have not ended in time.
        """
        if self._had_time_for_endings:
            self._ending &= self._claims_being_ended()
        if not (self._ending and claim.first_sent_at):  # Otherwise a caller here awaits the lock.
            return False
        if self._had_time_for_endings or self._has_outwaited:
            why = "this client's earlier release or withdrawal has not been confirmed: try again"
            _raise_if_no_service(claim, Busy(no_service=why))
        self._has_outwaited = True
        began_at = now_seconds()
        give_up_at = min(claim.give_up_at, began_at + self.state.outage_timeout)
        until = began_at + self.state.seconds_for_claim(claim, give_up_at)
        while True:
            self._ending &= self._claims_being_ended()
            now = now_seconds()
            if not self._ending or now >= until:
                return True
            await self.pause(min(until - now, MIN_PAUSE_SECONDS + (now - began_at) / 4))
            self.raise_if_ended()

    def _claims_being_ended(self) -> frozenset[Claim]:
        blocked_loop = running_loop() if self.blocks_thread else None
        return self.state.endings.claims_on(self.record.entry.name, blocked_loop)

    async def _stop_if_ended(self, claim: Claim) -> None:
        """Raise an error, or never return, if a new claim must not be sent."""
        if self.state.at_exit and must_stop_at_exit(self.record.entry.name):
            self.state.unregister(claim)
            await self.stop_at_exit()
        self.raise_if_ended()

    async def _wait_in_backlog(self, claim: Claim, queue: LocalQueue) -> bool:
        """Wait until the claim is a member of its local queue. Return False if it ends first."""
        self._begin_waiting(claim)
        interval_seconds = queue.check_interval_seconds()
        check_at = now_seconds() + interval_seconds
        while queue.is_in_backlog(claim) and not claim.closed:
            if claim.take_poll_request() and not queue.suits(claim):
                return False
            now = now_seconds()
            give_up_at = queue.give_up_at(claim, self.state.outage_timeout)
            if now >= give_up_at:
                if queue.knows_lock_is_busy(claim):
                    return False
                queue.admit(claim)
            elif now >= check_at:
                check_at = now + interval_seconds
                queue.check_progress(claim)
            else:
                await self.sleep(claim, min(give_up_at, check_at) - now, at_server=False)
                if claim.inherited is not None:
                    break
                self.state.stalls.caller_woke(min(give_up_at, check_at), now_seconds())
        return not claim.closed

    async def _wait_at_server(self, claim: Claim, response: ClaimResponse) -> Grant | None:
        """Go on from the first response until the lock is granted. None if the claim ends first."""
        may_take_over = self.state.takes_over
        while not isinstance(response, tuple):
            self.raise_if_ended()
            if claim.closed:
                return None
            if isinstance(response, Gone):
                self._record_gone(claim)
                return None
            if isinstance(response, Busy):
                with self.state.mutex:
                    claim.busy()
            else:
                with self.state.mutex:
                    claim.waiting(response)
            if may_take_over and holder_has_ended(self.state, response.owner):
                may_take_over = False  # until the next poll
                await self.call(take_over, claim)
                response = await self._request(claim, join=isinstance(response, Waiting))
                continue
            may_take_over = self.state.takes_over
            if claim.blocking:
                self._begin_waiting(claim)
            if isinstance(response, Waiting):
                await self._sleep_in_queue(claim, response)
            if claim.grant is not None or claim.closed:
                return claim.grant
            if not claim.blocking or now_seconds() >= self._deadline:
                _raise_if_no_service(claim, response)
                return None
            response = await self._request(claim, join=True)
        return response

    async def _try_patiently(self, claim: Claim, patience: PatientTry) -> ClaimResponse:
        """Repeat a try that has failed because of the server. See ``patient_tries.py``."""
        claim.be_patient()
        try_once = partial(self._request, claim, join=False)
        finds_holder = partial(patience.finds_holder, self.record.entry, claim)
        give_up_at = math.inf
        while True:
            response = await self._repeat_in_outage(claim, try_once)
            if not (isinstance(response, (Busy, Waiting)) and response.no_service):
                return response
            if await self._ask(claim, finds_holder):
                return Busy()
            if not (patience.is_job or (isinstance(response, Waiting) and response.is_head_start)):
                return response
            now = now_seconds()
            give_up_at = min(give_up_at, now + self.state.outage_timeout)
            if response.is_pause:
                give_up_at = math.inf
            elif now >= give_up_at:
                return response
            await self._doze(claim, PATIENT_POLL_SECONDS)

    async def _wants_new_claim(self, claim: Claim) -> bool:
        """Return True if a claim that has ended without a grant should be replaced."""
        has_time = self._blocking and not self._detached and now_seconds() < self._deadline
        if claim.closed or has_time:
            return True
        return self._task_call is not None and await self._wait_for_attempt(claim, self._task_call)

    async def _wait_for_attempt(self, claim: Claim, call: TaskCall) -> bool:
        """Return True when a task should try again, or False. See ``task_attempts.py``."""
        ask = partial(self._ask, claim, partial(call.delay_of_next_try, self.state, claim))
        seconds = await self._repeat_in_outage(claim, ask)
        if seconds:
            await self._doze(claim, seconds)
        return seconds is not None

    async def _repeat_in_outage[T](self, claim: Claim, request: Callable[[], Awaitable[T]]) -> T:
        """Make a request. A job repeats it, even if the client has never reached the server."""
        is_job = self._patience is not None and self._patience.is_job
        give_up_at = now_seconds() + self.state.outage_timeout
        while True:
            try:
                return await request()
            except BackendUnavailableError as error:
                if not is_job or now_seconds() >= give_up_at:
                    raise
                self.state.outage.awaited(error, self.state.backend.server_of(claim.bound))
            await self._doze(claim, PATIENT_POLL_SECONDS)

    async def _ask[T](self, claim: Claim, function: Callable[[float], T]) -> T:
        """Call a blocking function with the timeout for its requests, and return its result."""
        seconds = min(self.record.request_seconds, self.state.silence_seconds)
        results: list[T] = []
        await self.call(lambda *_: results.append(function(seconds)), claim)
        return results[0]

    async def _doze(self, claim: Claim, seconds: float) -> None:
        self._begin_waiting(claim)
        await self.sleep(claim, seconds, at_server=False)
        self._raise_if_forked(claim)

    async def _sleep_in_queue(self, claim: Claim, response: Waiting) -> None:
        """Sleep until the claim is granted or closed, has to poll the server, or times out."""
        if not self._log_at:
            self._log_at = response.asked_at + SLOW_SECONDS
        wake_at = min(self._deadline, self._poll_at())
        while claim.grant is None and not claim.closed:
            now = now_seconds()
            poll_at = min(wake_at, claim.recheck_at)
            if now >= poll_at or claim.take_poll_request():
                return
            # Most claims are granted before their first keepalive, so it is scheduled late.
            keepalive_at = math.inf if self._kept_alive is claim else claim.first_keepalive_at
            if now >= keepalive_at:
                self._kept_alive = claim
                self.keep_alive(claim)
            elif now >= self._log_at:
                self._log_at = math.inf
                self.log_holder(claim, holds_of_context())
            else:
                until = min(poll_at, keepalive_at, self._log_at)
                await self.sleep(claim, until - now, at_server=True)
                self.state.stalls.caller_woke(until, now_seconds())

    async def _wait_for_higher_limit(self, claim: Claim) -> None:
        """Sleep for a while, because the claim requests more permits than its semaphore has."""
        if claim.blocking:
            self._begin_waiting(claim)
            if claim.is_paused:
                seconds = min(self._deadline - now_seconds(), SLOW_SECONDS)
                await self.sleep(claim, seconds, at_server=False)

    async def _request(self, claim: Claim, join: bool) -> ClaimResponse:
        """Request the lock until the server responds. With ``join``, join its queue if it is busy.

        ``_transport/retries.py`` has the rule for the time of each request, and for repeating it.

        Raises:
            BackendUnavailableError: The server has not responded in time.
        """
        state = self.state
        retries: Retries | None = None
        usual_seconds = self.record.request_seconds
        asked_at = now_seconds()
        give_up_at = min(claim.give_up_at, asked_at + state.outage_timeout)
        if claim.queue is not None:  # The part of an outage that it has spent in there counts too.
            give_up_at = min(give_up_at, claim.queue.give_up_at(claim, state.outage_timeout))
        seconds = seconds_until(give_up_at, asked_at, usual_seconds)
        least_seconds = MIN_REQUEST_SECONDS
        while True:
            existed_before = claim.may_exist
            try:
                must_listen = join and not self.is_listening()
                seconds_left = await self._listen(claim, seconds) if must_listen else seconds
                claim.sending(asked_at, least_seconds)
                # Whoever closes the claim reads may_exist afterwards, so one of us sees the other.
                if claim.closed:
                    claim.not_sent(existed_before=existed_before)
                    return Gone()
                response = await self.send(claim, join, seconds_left)
            except (BackendError, ConfigurationError) as error:
                self._raise_if_forked(claim)
                if not was_sent(error):
                    claim.not_sent(existed_before=existed_before)
                attempt = Attempt(asked_at, seconds, now_seconds())
                retries = retries or Retries(state.time_rule, claim.give_up_at, usual_seconds)
                if not _plan_retry(state, claim, retries, error, attempt):
                    raise
            else:
                if claim.queue or claim.shared or state.outage.since:
                    _record_response(state, claim, response)
                return response
            await self._pause_before_retry(claim, retries)
            if claim.grant is not None or claim.closed:
                return claim.grant or Gone()
            asked_at = now_seconds()
            seconds = retries.next_seconds(asked_at)
            least_seconds = retries.least_seconds(asked_at)

    async def _listen(self, claim: Claim, request_seconds: float) -> float:
        """Subscribe to notifications. Return how much of the request's timeout is left."""
        until = now_seconds() + request_seconds
        await self.listen(claim, min(request_seconds, LISTENING_SECONDS))
        self.raise_if_ended()
        return self.state.seconds_for_claim(claim, until)

    async def _pause_before_retry(self, claim: Claim, retries: Retries) -> None:
        """Sleep until the next retry, or raise the error if there is no time for one."""
        self.raise_if_ended()
        while claim.blocking and claim.grant is None and not claim.closed:
            seconds = retries.retry_at - now_seconds()
            if seconds <= 0:
                break
            self._begin_waiting(claim)
            await self.sleep(claim, seconds, at_server=False)
        is_over = retries.are_exhausted or (retries.failures > 0 and not claim.blocking)
        if is_over and claim.grant is None and not claim.closed:
            raise retries.take_error()

    # --- decisions of the loop

    def _poll_at(self) -> float:
        """Return when a waiter polls the server, to find a dead holder or an outage early."""
        state = self.state
        if state.takes_over:
            return now_seconds() + max(POLL_SECONDS, len(state.claims) / MAX_POLLS_PER_SECOND)
        if state.silence_seconds >= MAX_WAITER_TTL_SECONDS:
            return math.inf
        return now_seconds() + max(
            state.silence_seconds, len(state.claims) * POLL_SECONDS_PER_CLAIM
        )

    def _request_permits(self, claim: Claim, request: PermitRequest) -> None:
        """Make this a claim on a shared lock.

        Raises:
            ConfigurationError: It asks for more permits than the limit. That is allowed while the
                limit is 0, or is being raised from 0.
        """
        entry = self.record.entry
        if request.permits > request.limit.value > 0 and self._previous is None:
            raise ConfigurationError(
                f"you requested {request.permits} permits, but semaphore {entry.name!r} has a "
                f"limit of {request.limit.value}: request fewer permits",
                lock=entry.name,
            )
        shared = claim.request_permits(request)
        if request.permits == READ and (sponsor := find_sponsor(entry, claim)):
            shared.sponsor_by(sponsor)

    def _begin_waiting(self, claim: Claim) -> None:
        """Prepare a claim for its first sleep. Call it before reading what would end the sleep."""
        if claim.wakeup is None:
            raise_if_awaited(self.record.entry, claim)
            self.prepare_to_sleep(claim)

    def _record_gone(self, claim: Claim) -> None:
        if claim.issued is None and not claim.detached:
            if not claim.backend_state.unanswered:
                raise BackendError(
                    "the lock server unexpectedly reported this acquisition as cancelled: "
                    "try again",
                    lock=claim.bound.name,
                )
            # A request without a response has got a grant, which has expired since. The lock may
            # be free, so close the claim. Even a caller without time left then starts over.
            claim.close()
        claim.gone()

    def raise_if_closed(self) -> None:
        """Raise AcquireCancelledError if the client was closed during the acquisition."""
        state = self.state
        was_closed_meanwhile = state.closings != self._closings
        if state.is_ending or (was_closed_meanwhile and not self._holds_write_lock()):
            raise_if_client_closed(state, self.record.entry.name)

    def _raise_if_forked(self, claim: Claim) -> None:
        """Raise BackendError in a child that has continued an acquisition of its parent."""
        state = self.state
        if state.is_from_parent(claim) and not state.at_exit:  # The exit handler resets it too.
            raise BackendError(
                "this process was forked while its parent was acquiring lock "
                f"{claim.bound.name!r}: start greenlets and tasks after the fork, and do not fork "
                "in a signal handler",
                lock=claim.bound.name,
            ) from None

    def _retries_after_error(self, claim: Claim, error: BaseException) -> bool:
        """Return True if the loop should take over the lock and retry, instead of raising.

        A deploy may have killed the last process that used the name as another kind of lock.
        """
        state = self.state
        if state.takes_over and not self._has_retried_conflict and is_kind_conflict(error):
            self._has_retried_conflict = True
            return True
        if state.statistics is not None:
            state.statistics.failed(claim, error)
        return False

    # --- what a driver implements

    @abstractmethod
    def raise_if_ended(self) -> None:
        """Raise AcquireCancelledError if the acquisition was cancelled or the client was closed."""

    @abstractmethod
    def is_listening(self) -> bool:
        """Return True if the caller is subscribed to notifications."""

    @abstractmethod
    def joins_at_once(self, claim: Claim) -> bool:
        """Return True if the first request of a blocking claim joins the server's queue."""

    @abstractmethod
    async def listen(self, claim: Claim, timeout_seconds: float) -> None:
        """Subscribe to notifications."""

    @abstractmethod
    def send(self, claim: Claim, join: bool, timeout_seconds: float) -> Awaitable[ClaimResponse]:
        """Request the lock once. See ``BoundLock.acquire``."""

    @abstractmethod
    def prepare_to_sleep(self, claim: Claim) -> None:
        """Give the claim its wakeup, or raise WouldDeadlockError if the caller must not wait."""

    @abstractmethod
    async def sleep(self, claim: Claim, seconds: float, *, at_server: bool) -> None:
        """Sleep until the claim is woken, or for at most this long. Then :meth:`raise_if_ended`.

        ``at_server`` is True if the claim waits for a notification from the server.
        """

    @abstractmethod
    async def pause(self, seconds: float) -> None:
        """Sleep for this long, without a claim."""

    @abstractmethod
    async def stop_at_exit(self) -> None:
        """Raise an error, or never return. See :func:`must_stop_at_exit`."""

    @abstractmethod
    def keep_alive(self, claim: Claim) -> None:
        """Send a keepalive for the claim now, and regularly from then on."""

    @abstractmethod
    def log_holder(self, claim: Claim, inherited: list[Hold]) -> None:
        """Call :func:`log_holder`."""

    @abstractmethod
    async def call(self, function: Callable[..., object], claim: Claim) -> None:
        """Call a blocking function with the client and the lock of the claim."""

    @abstractmethod
    async def withdraw(self, claim: Claim) -> None:
        """Give up a claim, and wait briefly until the server has removed it."""

    @abstractmethod
    def withdraw_after_error(self, claim: Claim, error: BaseException) -> None:
        """Give up a claim whose acquisition is ending with this error."""


def _record_response(state: ClientState, claim: Claim, response: ClaimResponse) -> None:
    """Let the claim's local queue and the client know that the server has responded."""
    if claim.queue is not None:
        claim.queue.answered(claim, response)
    if claim.shared is not None and claim.shared.other_limit:
        state.warn_of_two_limits(claim)
    if state.outage.since:
        state.outage.answered(response, state.backend.server_of(claim.bound))


def _plan_retry(
    state: ClientState, claim: Claim, retries: Retries, error: FencedLockError, attempt: Attempt
) -> bool:
    """Record that a request has failed. Return False if no retry can succeed."""
    if not isinstance(error, BackendUnavailableError) or is_final(error):
        _record_failure(state, claim, error, attempt)
        return False
    # A claim that is closed leaves the queue for a connection, which shows no outage.
    if not (claim.closed or retries.excuse(error, attempt, state.responded_at(claim.bound))):
        _record_failure(state, claim, error, attempt)
        retries.failed(error, now_seconds())
    return True


def _record_failure(
    state: ClientState, claim: Claim, error: FencedLockError, attempt: Attempt
) -> None:
    """Record that a request has failed, and add the lock's name to a backend's error."""
    if isinstance(error, BackendUnavailableError) and began_at(error) is None:
        record_attempt(error, sent=was_sent(error), asked_at=attempt.asked_at)
    state.explain(error, claim.bound, attempt)
    if isinstance(error, BackendUnavailableError) and not state.closed:
        state.outage.began(error, state.backend.server_of(claim.bound))
    if isinstance(error, BackendError) and error.lock is None:
        add_context(error, lock=claim.bound.name, acquisition_id=claim.id)
        error.args = (f"lock {error.lock!r}: {error.args[0]}", *error.args[1:])
    if isinstance(error, BackendUnavailableError) and claim.queue and not is_final(error):
        claim.queue.failed(claim, error)


def _raise_if_no_service(claim: Claim, response: Busy | Waiting) -> None:
    """Raise BackendUnavailableError if the servers have failed, rather than found the lock busy."""
    if response.no_service:
        name = claim.bound.name
        text = f"lock {name!r}: {response.no_service}"
        error = BackendUnavailableError(text, lock=name, acquisition_id=claim.id)
        raise with_reason(error, "pause") if response.is_pause else error


def log_holder(state: ClientState, claim: Claim, caller: Owner, inherited: list[Hold]) -> None:
    """Ask the server who holds the lock that a claim has long been waiting for, and log it."""
    # The caller may be a helper task of the owner, as in asyncio.gather(lock.acquire()).
    waiter = caller if claim.owner.kind == "handle" else claim.owner
    if not state.long_waits.should_log(claim, waiter):
        return
    info: LockInfo | FencedLockError
    try:
        seconds = state.seconds_for_claim(claim, claim.give_up_at)
        info = claim.bound.inspect(min(seconds, state.silence_seconds), Detail.NO_LEASES)
    except FencedLockError as error:
        info = error
    log_long_wait(claim, waiter, info, inherited)


def no_such_hold(record: HandleRecord) -> NotOwnedError:
    """Return the error for a secret that belongs to no detached hold."""
    name = record.entry.name
    return NotOwnedError(
        f"can't attach lock {name!r} with this secret. Either the secret was already used, it "
        "belongs to another lock, or the detached lock has expired",
        lock=name,
    )
