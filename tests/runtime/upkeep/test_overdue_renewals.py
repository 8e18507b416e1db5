"""A heartbeat that is behind serves the most urgent leases first, and does not get slower."""

import math
import sys
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._core.claims import Hold
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.upkeep.heartbeat import Heartbeat
from fencedlock._runtime.upkeep.overdue import Overdue
from tests.support.fixture_types import Connect


def test_targets_are_taken_once_each_in_the_order_of_their_earliest_expiry() -> None:
    overdue: Overdue[Any] = Overdue()
    for target, expires_at in [("shortened", 9), ("last", 3), ("second", 2), ("shortened", 1)]:
        overdue.add(target, expires_at)
    assert overdue.take(2) == ["shortened", "second"]
    assert overdue.take() == ["last"]
    assert not overdue


def due_locks(client: fencedlock.Client, name: str, count: int) -> list[fencedlock.RLock]:
    """Return held locks that are due for a renewal. The test takes the place of the heartbeat."""
    scheduler: Any = client._state.scheduler
    scheduler.start = lambda: None
    locks = [fencedlock.RLock(f"{name}/{number}", client=client) for number in range(count)]
    for lock in locks:
        lock.acquire()
    for hold in scheduler.holds():
        hold.deadline = now_seconds() + 600
        scheduler._due_times.plan(hold, 200, due=0.0)
    return locks


def count_calls(function: Callable[[], object]) -> int:
    events: list[str] = []
    before = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(before)
    return events.count("call") + events.count("c_call")


def test_the_work_for_a_batch_does_not_grow_with_the_overdue_holds(
    connect: Connect, name: str
) -> None:
    def calls_for_batch(holds: int) -> int:
        with connect("memory://", ttl=600) as client:
            state = client._state
            state.backend.renewals_per_round_trip = 10
            locks = due_locks(client, name, holds)
            heartbeat = Heartbeat(state, state.scheduler, lambda *_: None, lambda: None)
            # The first round takes all holds from the scheduler.
            calls = min(count_calls(heartbeat._do_what_is_due) for _ in range(4))
            for lock in locks:
                lock.release()
            return calls

    assert 100 < calls_for_batch(1000) < 1.5 * calls_for_batch(50)


def test_nested_holds_are_not_searched_for_among_the_due_holds(
    connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect("memory://", ttl=600) as client:
        locks = due_locks(client, name, 100)
        for lock in locks:
            lock.acquire()
        comparisons: list[object] = []
        with monkeypatch.context() as patch:
            patch.setattr(Hold, "__eq__", lambda _hold, other: comparisons.append(other))
            assert len(client._state.scheduler.take_due(math.inf)) == len(locks)
        assert not comparisons
