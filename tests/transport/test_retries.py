"""The backoff, when retries stop, which error is raised, and when a queued request leaves."""

import math

import pytest

from fencedlock._transport.progress import Progress
from fencedlock._transport.retries import (
    FIRST_PAUSE_SECONDS,
    GRACE_SECONDS,
    MAX_PAUSE_SECONDS,
    Patience,
    Retries,
    TimeRule,
)
from fencedlock._transport.stalls import TURNS_PER_REQUEST, Attempt, Stalls
from fencedlock.errors import BackendUnavailableError

OUTAGE_SECONDS = 5.0


@pytest.fixture(autouse=True)
def _longest_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("random.uniform", max)


def retries_until(deadline: float) -> Retries:
    return Retries(TimeRule(Stalls(), OUTAGE_SECONDS), deadline, usual_seconds=OUTAGE_SECONDS)


def fail(retries: Retries, now: float, text: str = "gone") -> None:
    retries.failed(BackendUnavailableError(text), now)


def test_the_pause_doubles_up_to_a_limit() -> None:
    retries = retries_until(100.0)
    pauses = []
    for _ in range(2000):
        fail(retries, 0.0)
        pauses.append(retries.retry_at)
    assert pauses[:3] == [factor * FIRST_PAUSE_SECONDS for factor in (2, 4, 8)]
    assert max(pauses) == pauses[-1] == MAX_PAUSE_SECONDS


@pytest.mark.parametrize(
    ("deadline", "give_up_at"),
    [(2.0, 2.0), (100.0, 1 + OUTAGE_SECONDS), (math.inf, 1 + OUTAGE_SECONDS)],
)
def test_retries_end_at_the_deadline_or_the_outage_timeout(
    deadline: float, give_up_at: float
) -> None:
    retries = retries_until(deadline)
    fail(retries, 1.0)
    assert not retries.are_exhausted
    fail(retries, give_up_at - 0.01)
    assert (retries.retry_at, retries.are_exhausted) == (give_up_at, True)


def test_the_outage_counts_from_the_beginning_of_the_failed_call() -> None:
    retries = retries_until(math.inf)
    error = BackendUnavailableError("gone")
    error._asked_at = 1.0
    retries.failed(error, 3.0)
    assert retries.next_seconds(3.0) == 1 + OUTAGE_SECONDS - 3


def test_the_error_of_a_retry_cut_short_by_the_deadline_is_dropped() -> None:
    retries = retries_until(1.0)
    fail(retries, 0.0, "refused")
    fail(retries, 0.8, "loading")
    fail(retries, 1.0, "late")
    assert retries.take_error().args == ("loading",)


def test_the_first_error_is_kept_even_with_a_very_short_timeout() -> None:
    retries = retries_until(0.01)
    fail(retries, 0.0, "refused")
    assert retries.take_error().args == ("refused",)


class Waiter:
    """A request with a timeout of 1 s that joins a queue at the time 0, on a fake clock."""

    give_up_at = 1.0
    closed = False

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, is_busy: bool) -> None:
        self.now = 0.0
        self.responded_at = 0.0
        monkeypatch.setattr("fencedlock._transport.retries.now_seconds", lambda: self.now)
        monkeypatch.setattr(Stalls, "is_busy", lambda _self: is_busy)
        self.time_rule = TimeRule(Stalls(), OUTAGE_SECONDS)
        self.patience = Patience(1.0, lambda: self.responded_at, self)

    def wait(self, silent_from: float, turn_seconds: float = 0.0) -> float:
        """Return when the wait ends, if each sleep lasts at least one turn."""
        while seconds := self.patience.next_sleep():
            self.now += max(seconds, turn_seconds)
            self.responded_at = min(self.now, silent_from)
        return self.now


@pytest.mark.parametrize(
    ("is_busy", "silent_from", "ends_at"),
    [
        (False, 0, 1),
        (True, 0, 1),
        (False, 0.5, 1.5),
        (False, math.inf, 1 + GRACE_SECONDS),
        (True, 3, 4),
        (True, math.inf, 1 + OUTAGE_SECONDS),
    ],
)
def test_a_queued_request_leaves_after_a_silence_or_at_its_limit(
    is_busy: bool, silent_from: float, ends_at: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiter = Waiter(monkeypatch, is_busy=is_busy)
    assert waiter.wait(silent_from) == pytest.approx(ends_at, abs=0.02)


def test_a_busy_process_believes_a_silence_only_after_further_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waiter = Waiter(monkeypatch, is_busy=True)
    assert waiter.wait(0, turn_seconds=0.2) == pytest.approx(1 + 0.2 * TURNS_PER_REQUEST)


def test_connections_that_only_the_kernel_accepts_do_not_hide_an_outage() -> None:
    progress = Progress()
    for _ in range(2):
        progress.responded()
        before = progress.responded_at
        progress.connected(began_at=-math.inf)
        first = progress.responded_at
        progress.connected(began_at=-math.inf)
        assert before < first == progress.responded_at


@pytest.mark.parametrize("timeout_seconds", [0.01, 0.24, 5])
def test_an_immediate_refusal_is_not_repeated_without_a_pause(
    timeout_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stalls, "is_busy", lambda _self: True)
    attempt = Attempt(asked_at=1.0, timeout_seconds=timeout_seconds, ended_at=1.001)
    assert not retries_until(100).excuse(BackendUnavailableError("refused"), attempt, 1.001)
