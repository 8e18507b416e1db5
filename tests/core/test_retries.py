"""``Retries``: the backoff, when retries stop, and which error the caller gets."""

from __future__ import annotations

import math

import pytest

from fencedlock._core.retries import FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS, Retries
from fencedlock.errors import BackendUnavailableError

OUTAGE_SECONDS = 5.0


@pytest.fixture(autouse=True)
def _longest_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("random.uniform", max)


def fail(retries: Retries, now: float, text: str = "gone") -> None:
    retries.failed(BackendUnavailableError(text), now)


def test_the_pause_doubles_up_to_a_limit() -> None:
    retries = Retries(100.0, OUTAGE_SECONDS)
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
    retries = Retries(deadline, OUTAGE_SECONDS)
    fail(retries, 1.0)
    assert not retries.are_exhausted
    fail(retries, give_up_at - 0.01)
    assert (retries.retry_at, retries.are_exhausted) == (give_up_at, True)


def test_the_outage_counts_from_the_beginning_of_the_failed_call() -> None:
    retries = Retries(math.inf, OUTAGE_SECONDS)
    error = BackendUnavailableError("gone")
    error._asked_at = 1.0
    retries.failed(error, 3.0)
    assert retries.give_up_at == 1 + OUTAGE_SECONDS


def test_the_error_of_a_retry_cut_short_by_the_deadline_is_dropped() -> None:
    retries = Retries(1.0, OUTAGE_SECONDS)
    fail(retries, 0.0, "refused")
    fail(retries, 0.8, "loading")
    fail(retries, 1.0, "late")
    assert retries.take_error().args == ("loading",)


def test_the_first_error_is_kept_even_with_a_very_short_timeout() -> None:
    retries = Retries(0.01, OUTAGE_SECONDS)
    fail(retries, 0.0, "refused")
    assert retries.take_error().args == ("refused",)
