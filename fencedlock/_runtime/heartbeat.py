"""The heartbeat: one thread that sends the beats for all holds and waiters of a client.

It also repeats what could not be undone at once: releases and withdrawals that had no answer, and
the abandoning of lost holds.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import TypeVar

from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.leases import NOT_OURS_REASON, LeaseEvent, LeaseState
from fencedlock._core.responses import Renewed
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.threads import Worker, interpreter_ends
from fencedlock._runtime.cleanups import Cleanups, _Cleanup
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.holding import release_collected, release_dropped
from fencedlock._runtime.loss import (
    beat_answered,
    renewal_failed,
    report_deadline_passed,
    report_lost,
    report_owner_ended,
)
from fencedlock._runtime.owners import Dropped
from fencedlock._runtime.schedules import Schedules
from fencedlock._runtime.takeover import LOOK_SECONDS, Watch

logger: logging.Logger = logging.getLogger("fencedlock")

MAX_SETTINGS_SECONDS = 4.0
"""Limits the first look at the servers' settings. A silent one of several takes an eighth of it,
during which a new hold at another one gets no beat.
"""

MAX_RETRY_SECONDS = 1.0
MIN_SPARE_SECONDS = 0.02
MAX_SLEEP_SECONDS = 3600.0

STANDSTILL_SECONDS = 1.0

CONNECTION_CHECK_SECONDS = 0.2
"""The interval at which a client that has holds checks whether a connection has broken."""

TELL_SECONDS = 0.03
"""The time after which the server learns of a new depth. A nested call that ends sooner saves that.
"""

CLEANUP_SLICE_SECONDS = 0.05
"""The longest time, in seconds, that cleanups take in one round, so that beats are sent between
them.
"""


_Target = TypeVar("_Target", Hold, Claim)


class Heartbeat:
    """The thread that sends beats for the targets that were given to :meth:`add` or :meth:`begin`.

    The thread starts with the first target.
    """

    def __init__(
        self,
        state: ClientState,
        on_start: Callable[[], object],
        close_client: Callable[[Deadline], object],
    ) -> None:
        self._state = state
        self._on_start = on_start
        self._close_client = close_client
        self._mutex = state.mutex
        self._schedules = Schedules()
        self._untold: dict[Hold, float] = {}
        """The holds whose depth the server may have to learn, with the local time for that."""
        self._cleanups = Cleanups()
        self._sleeps_until = math.inf
        self._check_at: float | None = None
        """The local time of the next check of the connections. None while there are no holds."""
        self._watch = Watch(state)
        self._watch_at = float("inf")
        self._wake_at = float("inf")
        self._mailbox: SimpleQueue[list[Hold] | Deadline | Dropped | None] = SimpleQueue()
        self.dropped: Callable[[Dropped | list[Hold]], None] = (
            self._mailbox.put if state.backend.leases_expire else self._put_and_start
        )
        """Receives a reference to a ``with`` statement whose end was interrupted. It is C code, so
        it can't be interrupted itself.
        """
        self._worker = Worker(self._run, "fencedlock-heartbeat")
        self._stop_by: Deadline | None = None
        """The deadline for the end of the thread. None until the thread is to end."""

    @property
    def started(self) -> bool:
        """True once the thread runs, or is about to run."""
        return self._worker.started

    # --- called by other threads

    def add(self, target: Hold | Claim, delay_seconds: float) -> None:
        """Send a beat for the target after this delay, in place of what was planned for it."""
        due = now_seconds() + delay_seconds
        with self._mutex:
            if not target.is_active():
                self.discard(target)
                return
            self._schedules.plan(target, delay_seconds, due)
            self._expect(due)

    def begin(self, hold: Hold, delay_seconds: float, due: float) -> None:
        """Send beats for a new hold, which is among :meth:`holds` from then on."""
        self._schedules.newcomers[hold] = delay_seconds, due
        if (
            due < self._wake_at or self._check_at is None or not self._worker.running
        ) and hold.deadline != math.inf:
            check_at = self._check_at or now_seconds() + CONNECTION_CHECK_SECONDS
            self._expect(min(due, check_at))
            self._check_at = check_at  # last, so that the next hold makes up for an interrupt

    def sync_soon(self, hold: Hold) -> None:
        """Send a beat for the hold soon, unless the server need not learn anything by then."""
        if hold not in self._untold and hold.deadline != math.inf:
            due = self._untold[hold] = now_seconds() + TELL_SECONDS
            self._expect(due)

    def _take_untold(self, now: float) -> list[Hold]:
        """Return the holds of which the server has to learn something now."""
        due = [hold for hold, at in self._untold.copy().items() if at <= now]
        for hold in due:
            # This comes first, because the depth may change again just now.
            self._untold.pop(hold, None)
        return [hold for hold in due if not hold.is_synced]

    def discard(self, target: Hold | Claim) -> None:
        """Send no more beats for the target."""
        if self._schedules.newcomers.pop(target, None) is None and target.schedule is not None:
            with self._mutex:  # look again, because the thread may have moved it just now
                self._schedules.drop(target)

    def holds(self) -> list[Hold]:
        """Return all holds that get beats. The caller has the mutex of the client, or is alone."""
        return [target for target in self._schedules.targets() if isinstance(target, Hold)]

    def log_standstill(self) -> None:
        """Log once if the thread should have woken long ago, which means that nothing ran."""
        until, self._sleeps_until = self._sleeps_until, math.inf
        seconds = now_seconds() - until
        if seconds > STANDSTILL_SECONDS:
            logger.warning(
                "this process stood still for %.0f s or more, and renewed no lease meanwhile. "
                "Likely causes: SIGSTOP, a suspended or overloaded host, C code that kept the GIL",
                seconds,
            )

    def watch_soon(self) -> None:
        """Look soon whether the holders still live for which claims wait."""
        if self._watch_at == math.inf and self._state.takes_over:
            self._watch_at = at = now_seconds() + LOOK_SECONDS
            self.wake_by(at)

    def wake_by(self, at: float) -> None:
        """Be awake at this local time, because the backend has something to do."""
        if at >= self._wake_at:
            return
        with self._mutex:
            wake = at < self._wake_at
            if wake:
                self._wake_at = at
        if wake:
            self._mailbox.put(None)
        if not self._worker.running:
            with suppress(RuntimeError):  # no thread can be started any more
                self.start()

    def clean_up(
        self,
        what: str,
        action: Callable[[float], object],
        expires_at: Callable[[], float],
        bound: BoundLock | None = None,
    ) -> None:
        """Repeat an action in the background until it succeeds or the lease has ended by itself.

        ``what`` names the action in the log. The action receives the request timeout in seconds.
        """
        server = None if bound is None else self._state.backend.server_of(bound)
        self._cleanups.add(_Cleanup(what, action, expires_at), server)
        if not self._worker.running:
            self.start()
        self._mailbox.put(None)

    def collect(self, holds: list[Hold]) -> None:
        """Release holds whose last handle was collected.

        This is safe in a destructor, because it takes no mutex.
        """
        self.dropped(holds)

    def _put_and_start(self, mail: Dropped | list[Hold]) -> None:
        self._mailbox.put(mail)
        if getattr(mail, "hold", mail) and not self._state.at_exit:
            self.start()

    def close_client(self, deadline: Deadline) -> None:
        """Have the thread release everything and end.

        This is safe in a destructor, because it takes no mutex.
        """
        self._mailbox.put(deadline)

    def stop(self, deadline: Deadline) -> None:
        """End the thread, after one more try of each cleanup until the deadline.

        The calling thread makes these tries itself if it is that thread, or if that thread was
        never started.
        """
        self._stop_by = deadline
        if self._worker.started and not self._worker.is_current():
            self._mailbox.put(None)
            self.wait(deadline)
        else:
            self._finish_cleanups(deadline)

    def wait(self, deadline: Deadline) -> None:
        """Wait until the thread has ended, if it was started."""
        while not self._worker.wait(deadline.left()) and deadline.left():
            pass  # the deadline has moved, because releases are answered

    def _expect(self, due: float) -> None:
        """Make sure that the thread runs and is awake at this local time, for a beat."""
        if due < self._wake_at:
            self._wake_at = due
            self._mailbox.put(None)
        if not self._worker.running:
            self.start()

    def start(self) -> None:
        """Start the thread, unless it runs or is to end.

        Raises RuntimeError if no thread can be started, except in an exit handler.
        """
        if self._stop_by is None:
            self._on_start()
            try:
                self._worker.start()
            except RuntimeError:
                # An exit handler takes a lock. It has the lock until the first lease ends.
                if not interpreter_ends():
                    raise

    # --- the thread

    def _run(self) -> None:
        checked = False
        maintain_at: float | None = None
        while True:
            self._plan_to_wake(maintain_at)
            try:
                self._take_mail(self._wake_at - now_seconds())
                if self._stop_by is not None:
                    self._finish_cleanups(self._stop_by)
                    return
                self._verify_if_disconnected()
                now = now_seconds()
                with self._mutex:
                    due = self._schedules.take_due(now)
                due += [hold for hold in self._take_untold(now) if hold not in due]
                self._at_servers(self._renew, [hold for hold in due if isinstance(hold, Hold)])
                self._at_servers(self._beat, [claim for claim in due if isinstance(claim, Claim)])
                self._retry_cleanups()
                if not checked:
                    checked = True
                    self._warn_of_settings()
                self._state.close_ended_sessions()
                maintain_at = self._state.backend.maintain(now_seconds())
                if True in [each.take_back(now) for each in list(self._state.sessions.values())]:
                    maintain_at = min(maintain_at or math.inf, now + MAX_RETRY_SECONDS)
                if now >= self._watch_at:
                    self._watch_at = float("inf")  # first, because a claim may begin to wait now
                    look_at = self._watch.look(now_seconds(), self._spare_seconds)
                    self._watch_at = min(look_at, self._watch_at)
            except BaseException:
                # Signal handlers do not run in this thread, so even SystemExit is not meant for it.
                logger.exception("unexpected error in the heartbeat, which goes on")
                if self._stop_by is not None:
                    return

    def _verify_if_disconnected(self) -> None:
        """Renew the holds now if a connection has broken, because the server may have lost them."""
        now = now_seconds()
        if self._check_at is not None and now < self._check_at:
            return
        self._check_at = None  # first, because a hold may begin now
        with self._mutex:
            if not self._schedules.has_leases():
                return
        self._check_at = now + CONNECTION_CHECK_SECONDS
        if self._state.backend.was_disconnected():
            with self._mutex:
                for hold in self.holds():
                    if hold.state is LeaseState.HELD:  # the others are being retried already
                        self.add(hold, 0.0)

    def _plan_to_wake(self, maintain_at: float | None) -> None:
        with self._mutex:
            # While the next time to wake is not known, a thread that adds a newcomer has to wake
            # this one, because the move below may miss the newcomer.
            planned_at, self._wake_at = self._wake_at, float("inf")
            self._wake_at = self._next_due(maintain_at, planned_at)

    def _warn_of_settings(self) -> None:
        seconds = min(self._spare_seconds(), MAX_SETTINGS_SECONDS)
        try:
            for warning in self._state.backend.check_settings(seconds):
                logger.warning("the lock server endangers locks: %s", warning)
        except FencedLockError:
            pass  # the server does not answer, which the beats will report

    def _spare_seconds(self) -> float:
        """Return how many seconds something other than a beat may take."""
        return min(
            self._state.backend.request_timeout_seconds,
            max(MIN_SPARE_SECONDS, (self._next_beat_at() - now_seconds()) / 2),
        )

    def _next_beat_at(self) -> float:
        """Return the local time at which the next beat is due, infinity if none is planned."""
        with self._mutex:
            return self._schedules.next_due()

    def _next_due(self, maintain_at: float | None, planned_at: float) -> float:
        """Return the local time at which the thread has to wake."""
        untold_at = min(list(self._untold.values()), default=float("inf"))
        due = min(self._schedules.next_due(), self._cleanups.due, untold_at, self._watch_at)
        due = min(due, self._check_at or math.inf)
        if maintain_at is not None:
            due = min(due, maintain_at)
        if planned_at > now_seconds():
            # This time is kept even if the target that it was planned for is gone. Otherwise a lock
            # that is taken and released in a loop would wake this thread each time.
            due = min(due, planned_at)
        return due

    def _take_mail(self, timeout_seconds: float) -> None:
        seconds = min(MAX_SLEEP_SECONDS, max(0.0, timeout_seconds))
        self._sleeps_until = now_seconds() + seconds
        try:
            try:
                mail = self._mailbox.get(timeout=seconds)
            finally:
                self.log_standstill()
            while True:
                if isinstance(mail, Deadline):
                    self._close_client(mail)
                elif isinstance(mail, Dropped):
                    hold, mail.hold = mail.hold, None
                    if hold is not None:
                        release_dropped(self._state, hold)
                elif isinstance(mail, list):
                    for hold in mail:
                        release_collected(self._state, hold)
                mail = self._mailbox.get_nowait()
        except Empty:
            pass

    def _at_servers(self, beat: Callable[[list[_Target]], None], due: list[_Target]) -> None:
        """Send the beats, to each server by itself."""
        by_server = defaultdict(list)
        for target in due:
            by_server[self._state.backend.server_of(target.bound)].append(target)
        for server, targets in by_server.items():
            self._for_server(server, partial(self._guarded, beat, targets))

    def _for_server(self, server: Hashable, work: Callable[[], None]) -> None:
        """Do work that waits for a server. If there are others, they must not wait for it."""

        def work_and_wake() -> None:
            work()
            self._mailbox.put(None)

        if server is not None:
            with suppress(RuntimeError):  # no thread can be started
                Worker(work_and_wake, "fencedlock-heartbeat").start()
                return
        work()

    def _guarded(self, beat: Callable[[list[_Target]], None], due: list[_Target]) -> None:
        """Send the beats. Plan them again after any error, so that no target loses its beats."""
        try:
            beat(due)
        except BaseException:  # as in _run
            logger.exception("unexpected error while sending beats; trying again")
            for target in due:
                self.add(target, target.lease_seconds / 10)

    def _renew(self, due: list[Hold]) -> None:
        holds = self._standing(due)
        if not holds:
            return
        lease_seconds = min(hold.pace_seconds for hold in holds)
        operations = [hold.operation for hold in holds]
        responses = self._state.backend.renew(holds, self._patience_seconds(lease_seconds))
        now = now_seconds()
        for hold, response, operation in zip(holds, responses, operations, strict=True):
            if isinstance(response, Renewed):
                beat_answered(self._state, hold, response, operation)
                self._beat_every(hold, hold.next_renewal_seconds(now))
            elif isinstance(response, Exception):
                if isinstance(response, BackendUnavailableError):
                    self._state.outage.began(response, self._state.backend.server_of(hold.bound))
                elif hold.state is LeaseState.HELD:
                    text = "a beat for lock %r failed; trying again until its lease ends: %s"
                    logger.warning(text, hold.bound.name, response)
                renewal_failed(self._state, hold)
                retry_seconds = min(MAX_RETRY_SECONDS, hold.pace_seconds / 10)
                self.add(hold, min(retry_seconds, max(0.0, hold.deadline - now)))
            else:
                report_lost(self._state, hold, LeaseEvent.NOT_OURS, NOT_OURS_REASON)

    def _standing(self, due: list[Hold]) -> list[Hold]:
        """Return the holds whose owner lives and whose lease has not ended.

        Report the others as lost, except those that were released or reported before.
        """
        now = now_seconds()
        holds = []
        for hold in due:
            if not hold.is_active():
                self.discard(hold)
            elif not hold.owner.alive():
                report_owner_ended(self._state, hold)
            elif now >= hold.deadline:
                report_deadline_passed(self._state, hold, now)
            elif now > hold.renew_until or hold.is_muted:
                self.add(hold, hold.deadline - now)
            else:
                holds.append(hold)
        return holds

    def _beat(self, claims: list[Claim]) -> None:
        if not claims:
            return
        lease_seconds = min(claim.lease_seconds for claim in claims)
        responses = self._state.backend.beat(claims, self._patience_seconds(lease_seconds))
        for claim, response in zip(claims, responses, strict=True):
            if self._state.beat_answered(claim, response):
                self._beat_every(claim, claim.keepalive_interval_seconds)
            else:
                self.discard(claim)

    def _beat_every(self, target: Hold | Claim, delay_seconds: float) -> None:
        """Send beats with this delay from now on.

        If the target is in the schedule of that delay already, its next beat is planned already.
        """
        if target.schedule is None or target.schedule.delay_seconds != delay_seconds:
            self.add(target, delay_seconds)

    def _patience_seconds(self, lease_seconds: float) -> float:
        """Return how many seconds beats for a lease of this length may wait for the server.

        The beats of other leases have to wait for that time too. So it is at most half of what is
        left of the lease that ends first, among the next targets of all schedules.
        """
        now = now_seconds()
        with self._mutex:
            heads = [target for target, _ in self._schedules.next_ones()]
        ends = [head.deadline if isinstance(head, Hold) else head.alive_until for head in heads]
        least_left = min((end for end in ends if end > now), default=float("inf")) - now
        return min(
            self._state.request_seconds(lease_seconds), max(MIN_SPARE_SECONDS, least_left / 2)
        )

    def _retry_cleanups(self) -> None:
        """Try the cleanups that are due, for a short time, and only until a beat is due."""
        until = now_seconds() + CLEANUP_SLICE_SECONDS
        while self._cleanups.due <= now_seconds() < min(until, self._next_beat_at()):
            server, cleanup = self._cleanups.take_next()
            self._for_server(
                server, partial(self._cleanups.run, server, cleanup, self._spare_seconds())
            )

    def _finish_cleanups(self, deadline: Deadline) -> None:
        """Try each cleanup once more, as long as its server answers, and log what is left."""
        left: list[_Cleanup] = []
        for cleanups in self._cleanups.take_all():
            while cleanups:
                seconds = min(deadline.left() / 2, self._state.backend.request_timeout_seconds)
                error = cleanups[0].run(max(MIN_SPARE_SECONDS, seconds))
                if isinstance(error, BackendUnavailableError):
                    left += cleanups
                    break
                cleanup = cleanups.popleft()
                if error is not None:
                    left.append(cleanup)
                deadline.restart()
        if left:
            text = "the client is closed without %s, and %d more; their leases have to run out"
            logger.warning(text, left[0].what, len(left) - 1)
