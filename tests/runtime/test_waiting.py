"""The sleep that is on the way of each hand-off, and the general step that is its twin."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any, cast

import pytest

from fencedlock._core.claims import BoundLock, Claim
from fencedlock._core.owners import Owner
from fencedlock._core.responses import Grant, Waiting
from fencedlock._core.waiting import Sleep, Step, wait_for_grant
from fencedlock._platform.interrupts import make_mutex
from fencedlock._runtime import blocking
from fencedlock._runtime.blocking import MAX_SLEEP_SECONDS, ThreadWait
from fencedlock._runtime.client_state import LockEntry

NOW = 100.0
ASKED_AT = NOW - 0.01
LEASE_SECONDS = 0.15  # the heartbeat runs every 0.05 s
NOTIFICATIONS = (None, (5, False), (9, True))
"""None has come, an old one, and one that grants."""


def a_claim(notification: tuple[int, bool] | None, must_poll: bool) -> Claim:
    bound = SimpleNamespace(name="x", begin=lambda: SimpleNamespace(unanswered=False))
    owner = cast("Owner", SimpleNamespace(id=1, thread=None))
    claim = Claim("c/1/1", cast("BoundLock", bound), owner, LEASE_SECONDS, fair=True, blocking=True)
    if notification is not None:
        claim.notified(*notification, NOW)
    if must_poll:
        claim.request_poll()
    return claim


class Backend:
    """Records how long a thread sleeps, and grants meanwhile or does not."""

    def __init__(self, claim: Claim, grant: Grant | None) -> None:
        self.slept: list[float] = []
        self._claim = claim
        self._grant = grant

    def wait(self, _claim: object, _wakeup: object, seconds: float) -> None:
        self.slept.append(seconds)
        self._claim.grant = self._grant


def first_step(claim: Claim, answer: Waiting, deadline: float) -> Step | Grant | None:
    steps = wait_for_grant(claim, answer, deadline, 5.0, lambda: NOW, join=True)
    try:
        return steps.send(None)
    except StopIteration as stop:
        grant: Grant | None = stop.value
        return grant


@pytest.mark.parametrize(
    ("notification", "must_poll", "recheck_after", "deadline_after", "granted"),
    list(
        itertools.product(
            NOTIFICATIONS,
            (False, True),
            (0.01, 0.045, 60.0),
            (0.02, 0.6, float("inf")),
            (False, True),
        )
    ),
)
def test_the_first_sleep_is_as_long_as_its_step_says(
    notification: tuple[int, bool] | None,
    must_poll: bool,
    recheck_after: float,
    deadline_after: float,
    granted: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking, "now_seconds", lambda: NOW)
    answer, deadline = Waiting(ASKED_AT, 7, NOW + recheck_after), NOW + deadline_after
    step = first_step(a_claim(notification, must_poll), answer, deadline)

    claim = a_claim(notification, must_poll)
    backend = Backend(claim, (8, NOW + 1, False, True) if granted else None)
    state: Any = SimpleNamespace(
        mutex=make_mutex(),
        backend=backend,
        closed=False,
        at_exit=False,
        client_id="c",
        register=lambda _claim: None,
    )
    wait = ThreadWait(cast("LockEntry", SimpleNamespace(state=state)), claim, deadline, None)
    grant = wait._sleep_once(answer)

    if isinstance(step, Sleep):
        assert backend.slept == [pytest.approx(min(step.until - NOW, MAX_SLEEP_SECONDS))]
        assert grant is backend._grant
    else:
        assert backend.slept == []
        assert grant == (step if type(step) is tuple else None)


def test_a_sleep_without_a_grant_goes_on_by_the_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The steps begin with the same answer, which was recorded already, and end the wait."""
    clock = [NOW]
    monkeypatch.setattr(blocking, "now_seconds", lambda: clock[0])
    claim = a_claim(None, must_poll=False)
    deadline = NOW + 0.02

    def wait(_claim: object, _wakeup: object, seconds: float) -> None:
        clock[0] += seconds

    state: Any = SimpleNamespace(
        mutex=make_mutex(),
        backend=SimpleNamespace(wait=wait),
        closed=False,
        at_exit=False,
        client_id="c",
        register=lambda _claim: None,
        listening=True,
        outage_timeout=5.0,
    )
    grant = ThreadWait(
        cast("LockEntry", SimpleNamespace(state=state)), claim, deadline, None
    ).for_grant(Waiting(ASKED_AT, 7, NOW + 60.0))
    assert grant is None
    assert claim.closed
    assert clock[0] == pytest.approx(deadline)
