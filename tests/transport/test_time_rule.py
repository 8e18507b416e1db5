"""The time rule as tables, on fake clocks: who counts as busy, and which repeats a call gets."""

import math
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from fencedlock import BackendUnavailableError
from fencedlock._transport.failures import has_reason, timed_out
from fencedlock._transport.retries import (
    GRACE_SECONDS,
    MIN_REQUEST_SECONDS,
    Patience,
    Retries,
    TimeRule,
)
from fencedlock._transport.stalls import Attempt, Server, Stalls

TIMEOUT_SECONDS = 1.0
OUTAGE_SECONDS = 30.0
USUAL_SECONDS = 5.0
POLL_SECONDS = 0.05


class Process(NamedTuple):
    """What happens in a process while one of its callers is queued."""

    own_cores: float = 0.0
    """The load of the caller's own thread, which other tasks or greenlets cause."""
    other_cores: float = 0.0
    lag_seconds: float = 0.0
    """By how much each sleep ends too late."""
    delay_seconds: float = 0.0
    """By how much one sleep ends too late, shortly before the grace is over."""


class Caller:
    """A caller in the queue of a server that keeps responding to other callers."""

    give_up_at = TIMEOUT_SECONDS
    closed = False

    def __init__(self, process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self._process = process
        cpu_clocks = SimpleNamespace(
            thread_time=lambda: self.now * process.own_cores,
            process_time=lambda: self.now * (process.own_cores + process.other_cores),
        )
        monkeypatch.setattr("fencedlock._transport.stalls.time", cpu_clocks)
        for module in ("retries", "stalls"):
            monkeypatch.setattr(f"fencedlock._transport.{module}.now_seconds", lambda: self.now)
        self.time_rule = TimeRule(Stalls(), OUTAGE_SECONDS)

    def wait(self) -> float:
        """Return by how much the caller outlasts its timeout."""
        delay_seconds = self._process.delay_seconds
        patience = Patience(TIMEOUT_SECONDS, lambda: self.now, self)
        while seconds := patience.next_sleep(POLL_SECONDS):
            self.now += seconds + self._process.lag_seconds
            if self.now > 1.5:
                self.now += delay_seconds
                delay_seconds = 0.0
        return self.now - TIMEOUT_SECONDS


PROCESSES = {
    "idle": (Process(), GRACE_SECONDS),
    "a thread computes without the GIL": (Process(other_cores=1), GRACE_SECONDS),
    "a thread computes with the GIL": (Process(other_cores=1, lag_seconds=0.005), GRACE_SECONDS),
    "other tasks leave CPU to spare": (Process(own_cores=0.5, other_cores=1), GRACE_SECONDS),
    "one short delay": (Process(delay_seconds=0.15), GRACE_SECONDS),
    "one short delay at full CPU": (Process(other_cores=1, delay_seconds=0.15), 2.7),
    "one shorter delay at full CPU": (Process(other_cores=1, delay_seconds=0.05), GRACE_SECONDS),
    "a stall": (Process(delay_seconds=2), 7.5),
    "a rush of tasks or greenlets": (Process(own_cores=1), OUTAGE_SECONDS),
    "a rush of threads": (Process(other_cores=1, lag_seconds=0.05), OUTAGE_SECONDS),
    "an overloaded host": (Process(other_cores=0.1, lag_seconds=0.05), OUTAGE_SECONDS),
}


@pytest.mark.parametrize(("process", "late_seconds"), PROCESSES.values(), ids=PROCESSES)
def test_a_queued_call_outlasts_the_grace_only_if_it_waits_for_the_cpu(
    process: Process, late_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Caller(process, monkeypatch).wait() == pytest.approx(late_seconds, abs=0.11)


@pytest.mark.parametrize(
    ("process", "is_blamed"), [(Process(other_cores=1), False), (Process(own_cores=1), True)]
)
def test_a_timeout_is_blamed_on_the_process_only_if_callers_wait_for_the_cpu(
    process: Process, is_blamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = Caller(process, monkeypatch)
    caller.wait()
    error = timed_out("no response")
    caller.time_rule.stalls.explain(error, Attempt(0, caller.now, caller.now), Server.RESPONDING)
    assert has_reason(error, "stall") is is_blamed


@pytest.mark.parametrize(
    ("timeout_seconds", "is_busy", "responds", "timeouts"),
    [
        (0.1, False, False, [0.5, GRACE_SECONDS]),
        (0.1, False, True, [0.5, 0.5, GRACE_SECONDS]),
        (0.1, True, False, [0.5, 1]),
        (0.1, True, True, [0.5, 1, 2]),
        (1, False, False, [1, GRACE_SECONDS]),
        (1, False, True, [1, GRACE_SECONDS, GRACE_SECONDS]),
        (1, True, False, [1, 1]),
        (1, True, True, [1, 1, 2]),
        (math.inf, False, False, [USUAL_SECONDS, 1]),
        (math.inf, True, True, [USUAL_SECONDS, 1]),
    ],
)
def test_the_requests_of_a_call_until_one_counts_as_a_failure(
    timeout_seconds: float,
    is_busy: bool,
    responds: bool,
    timeouts: list[float],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each request times out. ``responds`` says whether other requests get their responses."""
    monkeypatch.setattr(Stalls, "is_busy", lambda _self: is_busy)
    retries = Retries(TimeRule(Stalls(), OUTAGE_SECONDS), timeout_seconds, USUAL_SECONDS)
    now = 0.0
    found = []
    while True:
        seconds = retries.next_seconds(now)
        if now >= timeout_seconds:  # No wait in a queue shortens such a repeat.
            assert retries.least_seconds(now) == seconds >= MIN_REQUEST_SECONDS
        found.append(seconds)
        attempt = Attempt(now, seconds, now + seconds)
        now += seconds
        if not retries.excuse(timed_out("no response"), attempt, now if responds else -1.0):
            break
    assert found == timeouts


@pytest.mark.parametrize(("due_at", "is_only_slow"), [(0.5, True), (GRACE_SECONDS + 0.1, False)])
def test_the_time_by_which_a_caller_notices_its_timeout_late_does_not_count(
    due_at: float, is_only_slow: bool
) -> None:
    """A task on Redis is in no queue, so nothing else shows that its loop was busy."""
    retries = Retries(TimeRule(Stalls(), OUTAGE_SECONDS), 0.0, USUAL_SECONDS)
    attempt = Attempt(0.0, due_at, ended_at=1.3)
    assert retries.excuse(timed_out("no response"), attempt, responded_at=1.3)
    # Only a call whose server was merely slow still has the repeat for its first silence.
    assert retries.excuse(timed_out("no response"), Attempt(1.3, 1, 2.3), 0.0) is is_only_slow


@pytest.mark.parametrize("pause_seconds", [0.5, 0.55, 0.97, 1.25, 5, 1000])
def test_a_first_silence_is_checked_once_however_long_the_pause(pause_seconds: float) -> None:
    retries = Retries(TimeRule(Stalls(), OUTAGE_SECONDS), 0.2, USUAL_SECONDS)
    assert retries.excuse(timed_out("no response"), Attempt(0, 0.5, pause_seconds), -1.0)
    seconds = retries.next_seconds(pause_seconds)
    assert MIN_REQUEST_SECONDS <= seconds <= 1
    check = Attempt(pause_seconds, seconds, pause_seconds + seconds)
    assert not retries.excuse(timed_out("no response"), check, -1.0)


def test_a_quick_failure_is_no_silence() -> None:
    retries = Retries(TimeRule(Stalls(), OUTAGE_SECONDS), 0.2, USUAL_SECONDS)
    assert not retries.excuse(BackendUnavailableError("refused"), Attempt(0, 0.5, 0.01), -1.0)
