"""Asks a leader to stop while a third of its lease is left, if the lease cannot be renewed."""

import math
from contextlib import suppress
from functools import cache, partial

from fencedlock._core.claims import STEP_DOWN_FRACTION, Hold
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event
from fencedlock._platform.process import in_child
from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.threads import Worker
from fencedlock._runtime.holds.loss import report_step_down
from fencedlock._runtime.state.client_state import ClientState

MAX_SLEEP_SECONDS = 0.25
"""The longest sleep, because ``renew`` may shorten the lease or the host may be suspended."""


class StepDownTimer:
    """Watches the lease of one term of an election.

    All timers share one thread, because the heartbeat may be stuck in a request to a silent server.
    """

    def __init__(self, state: ClientState, hold: Hold) -> None:
        self._state = state
        self._hold = hold
        self._timers = timers_of_process()

    def start(self) -> None:
        """Begin to watch, unless the lease has no end, as in ``memory://``."""
        if self._hold.deadline < math.inf:
            self._timers.running[self] = None
            wakeup = self._timers.wakeup
            if wakeup is None:
                self._timers.start_thread()
            elif self._hold.step_down_at() < now_seconds() + MAX_SLEEP_SECONDS:
                wakeup.set()
        self._hold.lost_event().add_sleeper(self)

    def release(self) -> None:
        """End the timer. The ``lost`` event calls this too, as the timer is its ``Sleeper``."""
        self._timers.running.pop(self, None)
        wakeup = self._timers.wakeup
        if wakeup is not None and not self._timers.running:
            wakeup.set()

    def check(self, soon: float) -> float:
        """Ask the leader to stop if it is time. Return when to check again, at most ``soon``."""
        hold = self._hold
        earliest = hold.deadline - STEP_DOWN_FRACTION * hold.claim.lease_seconds  # needs no mutex
        if earliest > soon and hold.is_active():
            return soon
        if hold.is_active() and (at := hold.step_down_at()) > now_seconds():
            return min(at, soon)
        self.release()
        if hold.is_active():
            report_step_down(self._state, hold)
        return soon


class Timers:
    """The timers that share one thread. Any thread changes the fields, in single operations."""

    def __init__(self) -> None:
        self.running: dict[StepDownTimer, None] = {}
        self.wakeup: Event | None = None
        """The event for which the thread waits, or None if no thread may be running.

        The thread unsets this before its last look at the timers, and a new timer is added before
        this is read. So a second thread may start, and then ends at once, but there is never none.
        """

    def start_thread(self) -> None:
        worker = Worker(partial(self._watch, Event()), "fencedlock-step-down")
        with suppress(RuntimeError):  # no thread can be started in an exit handler
            worker.start()

    @restart_after_errors
    def _watch(self, wakeup: Event) -> None:
        while self.running and self.wakeup in (None, wakeup):
            self.wakeup = wakeup
            wakeup.clear()
            until = now_seconds() + MAX_SLEEP_SECONDS
            for timer in list(self.running):
                until = timer.check(until)
            if self.running:
                wakeup.wait(until - now_seconds())
            if not self.running:
                self.wakeup = None


timers_of_process = cache(Timers)
in_child("owners", timers_of_process.cache_clear)
