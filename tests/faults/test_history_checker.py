"""The history checker's rules detect violations, and agree with their reference implementations.

Each ``tells_<rule>`` function builds a history that violates only that rule.
"""

import random
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.generated_inputs import examples
from tests.tools.faults import rules
from tests.tools.faults.history import FAIL, INVOKE, NOTE, OK, UNKNOWN, Activity, Fault, History
from tests.tools.faults.rules import RULES, Bounds, Windows
from tests.tools.faults.shared_locks import MULTI, PARTS
from tests.tools.faults.slow_rules import (
    BOUNDS,
    slow_deadlines,
    slow_overlaps,
    slow_read_modify_write,
    slow_rejections,
    slow_rising,
    slow_stalled_seconds,
    slow_unique,
)
from tests.tools.faults.stories import Story

LETTERS = "abcdef"
SLOW_LINKS = replace(BOUNDS, round_trip_seconds=0.3, has_ample_lease=True)
PLANNED = replace(BOUNDS, has_ample_lease=True, is_planned=True)


def broken(history: History, bounds: Bounds = BOUNDS) -> set[str]:
    return {violation.rule for violation in rules.violations(history, bounds)}


# --- a violation of each rule


def tells_unique_tokens(story: Story) -> None:
    story.hold("a/0", 1, 2, 3, token=7)
    story.hold("b/0", 2.5, 4, 5, token=7)


def tells_rising_tokens(story: Story) -> None:
    story.hold("a/0", 1, 2, 3, token=7)
    story.hold("b/0", 2.5, 4, 5, token=6)


def tells_rising_tokens_long_after_a_loss_of_data(story: Story) -> None:
    story.hold("a/0", 1, 2, 3, token=7)
    story.tell(4, "run", NOTE, "killed", process="a")
    story.fault("wipe-server", 5, 6, "*", breaks_exclusion=True)
    story.hold("b/0", 70, 71, 72, token=6)


def tells_reentry(story: Story) -> None:
    claim = story.acquire("a/0", 1, 2, token=7)
    story.operation(
        "a/0", "nest", 3, 4, {"depth": 2}, OK, {"depth": 2, "token": 8, "deadline": 1000}
    )
    story.release("a/0", 5, 6, claim)


def tells_counts(story: Story) -> None:
    claim = story.hold("a/0", 1, 2, 9, token=7)
    story.inspect(3, 4, owner=claim, token=7, count=2)


def tells_counts_of_a_hold_that_was_released(story: Story) -> None:
    claim = story.hold("a/0", 1, 2, 3, token=7)
    story.inspect(5, 6, owner=claim, token=7, count=1)


def tells_shared_locks(story: Story) -> None:
    for token in (1, 2):
        story.tell(
            token, "a/0", "note", "share", token=token, grant=token, permits=1, slots=[0], limit=2
        )
        story.tell(5, "a/0", "note", "share ends", grant=token, deadline=9)


def tells_shared_locks_long_after_a_loss_of_data(story: Story) -> None:
    story.fault("wipe-server", 5, 6, "*", breaks_exclusion=True)
    for at, token in ((1, 7), (70, 6)):
        about = {"token": token, "grant": token, "permits": 1, "slots": [0], "limit": 2}
        story.tell(at, "a/0", NOTE, "share", **about)
        story.tell(at + 1, "a/0", NOTE, "share ends", **about, deadline=1000, lost=None)


def tells_batches(story: Story) -> None:
    story.hold("a/0", 1, 2, 3, token=7)
    got = {"claim": "a/0@1", "token": 8, "deadline": 1000.0}
    story.operation("a/1", "acquire", 2, 3.5, {}, got=got)


def tells_exclusion(story: Story) -> None:
    story.release("a/0", 9, 9.1, story.acquire("a/0", 1, 2, token=7), answered=False)
    story.hold("b/0", 1, 3, 4, token=8)


def tells_passing(story: Story) -> None:
    claim = story.acquire("p0/0", 1, 2, 10)
    given = {"claim": claim, "token": 10, "deadline": 1000.0, "lease": 5.0}
    story.operation("p0/0", "detach", 3, 4, given, got={"digest": "d"})
    for number, at in enumerate((5, 7)):
        got = {"claim": f"c{number}", "token": 10, "deadline": 1000.0, "abandoned": False}
        story.operation(f"p{number}/0", "attach", at, at + 1, {"digest": "d"}, got=got)
        story.release(f"p{number}/0", at + 1.1, at + 1.2, f"c{number}")


def tells_passing_of_a_hold_that_nobody_could_attach(story: Story) -> None:
    claim = story.acquire("p0/0", 1, 2, 10)
    given = {"claim": claim, "token": 10, "deadline": 1000.0, "lease": 5.0}
    story.operation("p0/0", "detach", 3, 4, given, got={"digest": "d"})
    got = {"why": "NotOwnedError"}
    story.operation("p1/0", "attach", 5, 6, {"digest": "d"}, FAIL, got)


def tells_passing_of_a_hold_that_somebody_else_has_got(story: Story) -> None:
    claim = story.acquire("p0/0", 1, 2, 10)
    given = {"claim": claim, "token": 10, "deadline": 1000.0, "lease": 5.0}
    story.operation("p0/0", "detach", 3, 4, given, got={"digest": "d"})
    story.release("p2/0", 5.2, 5.3, story.acquire("p2/0", 5, 5.1, 11))
    got = {"claim": "c", "token": 10, "deadline": 1000.0, "abandoned": False}
    story.operation("p1/0", "attach", 5, 6, {"digest": "d"}, got=got)
    story.release("p1/0", 7, 7.1, "c")


def tells_deadlines(story: Story) -> None:
    claim = story.hold("a/0", 1, 2, 9, token=7, deadline=12)
    story.inspect(3, 4, owner=claim, token=7, remaining=7.9)


def tells_loss(story: Story) -> None:
    claim = story.acquire("a/0", 1, 2, token=7, deadline=5)
    story.tell(6, "a/0", NOTE, "held", asked_at=5.5, deadline=5.0)
    story.release("a/0", 7, 8, claim, deadline=5)


def tells_loss_that_nobody_was_told_of(story: Story) -> None:
    claim = story.acquire("a/0", 1, 2, token=7, deadline=5)
    story.release("a/0", 7, 8, claim, deadline=5, lost=True)
    story.inspect(20, 21)


def tells_silent_losses_after_a_restart(story: Story) -> None:
    story.hold("a/0", 1, 2, 5, token=7)
    story.fault("wipe-server", 3, 4, "*", breaks_exclusion=True)


def tells_silent_losses_after_a_failover(story: Story) -> None:
    story.hold("a/0", 1, 2, 5, token=7)
    story.fault("kill-master", 3, 9, "*", breaks_exclusion=True)
    story.hold("b/0", 1, 4, 4.5, token=8)


def tells_silent_losses_after_a_forced_release(story: Story) -> None:
    story.hold("a/0", 1, 2, 3.2, token=7)
    story.force(3, 3.1, token=7)


def unanswered_release(story: Story, *, deadline: float = 12.0, stays_until: float = 20.0) -> str:
    """Tell of a release from 3 to 4 that ends with a warning, and return its claim."""
    claim = story.acquire("a/0", 1, 2, token=7, deadline=deadline)
    story.release("a/0", 3, 4, claim, deadline=deadline, warned=True)
    story.inspect(stays_until - 0.1, stays_until, who="a/1")
    return claim


def tells_silent_losses_without_a_second_attempt(story: Story) -> None:
    claim = unanswered_release(story)
    story.force(2.5, 2.6, token=7)
    story.fault("break-and-stall", 2.5, 5, "a")
    story.tell(4.5, "a/0", NOTE, "lost after release", claim=claim, token=7)


def tells_silent_losses_after_an_unanswered_release(story: Story, **times: float) -> None:
    unanswered_release(story, **times)
    story.force(2.5, 2.6, token=7)
    story.fault("silence", 2.5, 5, "a")


def tells_false_losses_after_a_confirmed_release(story: Story) -> None:
    claim = story.hold("a/0", 1, 2, 3, token=7)
    story.tell(3.5, "a/0", NOTE, "lost after release", claim=claim, token=7)


def tells_false_losses_after_an_unanswered_release(story: Story) -> None:
    claim = story.acquire("a/0", 1, 2, token=7)
    story.release("a/0", 3, 3.2, claim, warned=True)
    story.tell(3.5, "a/0", NOTE, "lost after release", claim=claim, token=7)


def tells_write_order(story: Story) -> None:
    story.write("a/0", 1, 2, 8, "x", (0, ""))
    story.write("b/0", 1, 3, 7, "y", (1, "x"))


def tells_read_modify_write(story: Story) -> None:
    story.write("a/0", 1, 2, 7, "x", (0, ""))
    story.write("b/0", 1, 3, 8, "y", (0, ""))


def tells_rejections(story: Story) -> None:
    story.refused("a/0", 1, 2, token=7, stored=8)


def tells_fairness(story: Story) -> None:
    story.hold("a/0", 0, 1, 4, token=1)
    story.hold("b/0", 2, 9, 10, token=3)
    story.hold("c/0", 2, 5, 6, token=2)
    story.inspect(3, 3.5, token=1, queue=["b/0@2", "c/0@2"])


def tells_timeouts(story: Story) -> None:
    story.acquire("a/0", 1, 9, token=1, timeout=5)


def tells_progress(story: Story) -> None:
    story.hold("a/0", 1, 20, 21, token=1)


def tells_timeouts_of_a_shared_lock(story: Story) -> None:
    story.operation("a/0", "take", 1, 9, {"timeout": 0}, "fail")


def tells_progress_of_a_shared_lock(story: Story) -> None:
    story.operation("a/0", "take", 1, 20, {"timeout": None})


def tells_stable_reads(story: Story) -> None:
    story.operation("a/0", "read", 1, 4, {"token": 7}, OK, {"first": [0, ""], "second": [1, "b"]})


def tells_recovery(story: Story) -> None:
    story.tell(1, "run", NOTE, "unrecovered", text="left behind")


def tells_durability(story: Story) -> None:
    story.tell(1, "run", NOTE, "crash", lost=["late"])


def tells_failovers_that_lose_a_lock(story: Story) -> None:
    story.tell(1, "run", NOTE, "failover", has_found_primary=True, lost=["late"])


def tells_failovers_that_a_client_does_not_follow(story: Story) -> None:
    story.tell(1, "run", NOTE, "failover", has_found_primary=False, lost=[])


def tells_renewals(story: Story) -> None:
    story.force(3, 4, token=7)
    story.tell(5, "a", NOTE, "renewed", grant=7, asked_at=4.1)


def tells_forced_releases(story: Story) -> None:
    story.release("a/0", 11, 11.1, story.acquire("a/0", 1, 2, token=7), answered=False)
    story.force(3, 4, token=7)


def tells_needless_losses(story: Story) -> None:
    story.hold("a/0", 1, 2, 9, token=7)
    story.tell(8, "a/0", NOTE, "lost")


def tells_needless_losses_of_a_shared_lock(story: Story) -> None:
    story.tell(8, "a/0", NOTE, "share ends", token=7, grant=9, deadline=7, lost="expired")


def tells_planned_work_with_a_lost_lock(story: Story) -> None:
    story.fault("switchover", 5, 9, "*")
    tells_needless_losses(story)


def tells_planned_work_with_a_lost_shared_lock(story: Story) -> None:
    story.fault("switchover", 5, 9, "*")
    tells_needless_losses_of_a_shared_lock(story)


def tells_planned_work_with_a_shared_lock_lost_at_its_release(story: Story) -> None:
    story.tell(8, "a/0", NOTE, "share lost")


def tells_planned_work_with_an_overlap_that_other_runs_excuse(story: Story) -> None:
    story.fault("fail-over", 2.5, 2.6, "*", breaks_exclusion=True)
    tells_exclusion(story)


def tells_planned_work_with_a_failed_call(story: Story) -> None:
    story.fault("switchover", 1, 12, "*")
    got = {"why": "BackendUnavailableError"}
    story.operation("a/0", "acquire", 1, 11, {"timeout": 10}, FAIL, got)


def tells_planned_work_with_a_failed_call_for_a_shared_lock(story: Story) -> None:
    story.operation("a/0", "take", 1, 2, {"timeout": 10}, FAIL)


def tells_sessions(story: Story) -> None:
    story.tell(1, "run", NOTE, "sessions", count=rules.MAX_SESSIONS + 1)


def tells_contenders(story: Story) -> None:
    story.operation("a/0", "acquire", 1, 2, {"timeout": 1}, "fail", {"refused": "OOM"})


@pytest.mark.parametrize(
    "tell", [value for name, value in globals().items() if name.startswith("tells_")]
)
def test_a_rule_finds_its_violation(tell: Callable[[Story], None]) -> None:
    story = Story()
    tell(story)
    bounds = SLOW_LINKS if "needless" in tell.__name__ else BOUNDS
    (found,) = broken(story.history(), PLANNED if "planned" in tell.__name__ else bounds)
    assert tell.__name__.startswith(f"tells_{found.replace(' ', '_').replace('-', '_')}")


def test_every_rule_has_an_example_violation() -> None:
    told = [name.removeprefix("tells_") for name in globals() if name.startswith("tells_")]
    assert all(
        any(name.startswith(rule.replace(" ", "_").replace("-", "_")) for name in told)
        for rule in RULES
    )


# --- faults that excuse a violation


def test_a_call_that_does_not_wait_may_fail_during_planned_work() -> None:
    story = Story()
    story.fault("fast-restart", 1, 3, "*")
    story.operation("a/0", "acquire", 1, 2, {"timeout": 0}, FAIL, {"why": "busy"})
    story.release("a/0", 9, 9.1, story.acquire("a/0", 2, 8, token=7, timeout=10))
    assert broken(story.history(), PLANNED) == set()


@pytest.mark.parametrize(
    ("asked_at", "grant", "outcome"), [(3.9, 7, OK), (4.1, 8, OK), (4.1, 7, UNKNOWN)]
)
def test_a_renewal_may_succeed_unless_its_hold_had_certainly_ended(
    asked_at: float, grant: int, outcome: str
) -> None:
    story = Story()
    story.force(3, 4, 7, outcome)
    story.tell(5, "a", NOTE, "renewed", grant=grant, asked_at=asked_at)
    assert broken(story.history()) == set()


def test_only_a_server_that_forgets_a_forced_release_excuses_a_renewal() -> None:
    for name, excused in [("lose-commits", True), ("lose-replies", False)]:
        story = Story()
        tells_renewals(story)
        story.fault(name, 4, 5, "*")
        assert ("renewals" not in broken(story.history())) is excused


def test_a_holder_notified_of_a_loss_in_time_may_release_late() -> None:
    story = Story()
    tells_forced_releases(story)
    story.tell(8, "a/0", NOTE, "lost")
    assert broken(story.history(), SLOW_LINKS) == set()


@pytest.mark.parametrize("tell", [tells_forced_releases, tells_needless_losses])
def test_only_a_fault_that_hits_the_holder_excuses_a_missed_renewal(
    tell: Callable[[Story], None],
) -> None:
    for target, at, excused in [("a", 5, True), ("b", 5, False), ("a", -60, False)]:
        story = Story()
        tell(story)
        story.fault("silence", at, at + 1, target)
        assert (not broken(story.history(), SLOW_LINKS)) is excused


@pytest.mark.parametrize("tell", [tells_exclusion, tells_needless_losses])
def test_a_forced_release_excuses_only_the_hold_that_it_may_have_ended(
    tell: Callable[[Story], None],
) -> None:
    for at, token, outcome, excused in [
        (2.5, 7, OK, True),
        (2.5, 7, UNKNOWN, True),
        (2.5, 7, FAIL, False),
        (2.5, 8, OK, False),
        (8.5, 7, OK, False),
    ]:
        story = Story()
        tell(story)
        story.force(at, at + 0.1, token, outcome)
        assert (not broken(story.history(), SLOW_LINKS)) is excused


def test_a_fault_excuses_an_overlap_only_between_the_two_grants() -> None:
    for begun, healed, excused in [
        (0, 0.5, False),
        (2.5, 2.6, True),
        (0, 2.2, True),
        (3.5, 4, False),
    ]:
        story = Story()
        tells_exclusion(story)
        story.fault("wipe-server", begun, healed, "*", breaks_exclusion=True)
        assert ("exclusion" not in broken(story.history())) is excused


def test_a_wipe_excuses_an_overlap_with_a_grant_that_arrived_late() -> None:
    for begun, healed, excused in [(2.5, 3, True), (0.2, 0.5, False)]:
        story = Story()
        late = story.acquire("a/0", 1, 6, token=7, deadline=9)
        new = story.acquire("b/0", 4, 5, token=8, deadline=20)
        story.release("a/0", 8, 8.5, late, deadline=9)
        story.release("b/0", 9, 10, new, deadline=20)
        story.fault("wipe-server", begun, healed, "*", breaks_exclusion=True)
        assert ("exclusion" not in broken(story.history())) is excused


@pytest.mark.parametrize(("at", "excused"), [(2.001, True), (0.5, False), (3.5, False)])
def test_a_fault_during_a_batch_excuses_its_remaining_holds(at: float, excused: bool) -> None:
    story = Story()
    claim = story.acquire("a/0", 1, 2, token=7)
    other = story.acquire("b/0", 2.0015, 2.002, token=30)
    story.release("a/0", 2.0019, 2.0021, claim)
    got = {"claim": claim, "token": 8, "deadline": 1000.0}
    story.operation("a/1", "acquire", 2.003, 2.004, {}, got=got)
    story.release("a/1", 3, 3.1, claim)
    story.release("b/0", 4, 4.1, other)
    story.fault("step-server-clock", at, at, "*", breaks_exclusion=True)
    assert broken(story.history()) == (set() if excused else {"exclusion", "rising tokens"})


def test_on_lost_may_be_called_after_the_owner_has_reacquired() -> None:
    story = Story()
    claim = story.acquire("a/0", 1, 2, token=7, deadline=5)
    story.release("a/0", 3, 4, claim, deadline=5, lost=True)
    again = story.acquire("a/0", 4.1, 4.2, token=8, deadline=15)
    story.tell(4.5, "a/0", NOTE, "lost", reason="it was taken")
    story.release("a/0", 8, 9, again, deadline=15)
    story.tell(20, "a/0", NOTE, "end")
    history = story.history()
    assert broken(history) == set()
    assert [hold.told_at for hold in history.holds] == [4.5, float("inf")]


@pytest.mark.parametrize("times", [{"deadline": 8.0}, {"stays_until": 8.0}], ids=str)
def test_an_unanswered_release_needs_no_on_lost_without_time_for_a_retry(
    times: dict[str, float],
) -> None:
    story = Story()
    tells_silent_losses_after_an_unanswered_release(story, **times)
    assert broken(story.history()) == set()


def test_only_a_fault_that_hits_the_holder_excuses_a_missing_retry() -> None:
    for target, begun, excused in [("a", 8, True), ("b", 8, False), ("a", 9, False)]:
        story = Story()
        tells_silent_losses_after_an_unanswered_release(story)
        story.fault("delay", begun, 11, target)
        assert (not broken(story.history())) is excused


def test_on_lost_for_an_unanswered_release_does_not_end_the_next_hold() -> None:
    story = Story()
    tells_silent_losses_after_an_unanswered_release(story)
    story.hold("a/0", 5.1, 5.2, 7, token=8)
    story.tell(5.5, "a/0", NOTE, "lost after release", claim="a/0@1", token=7)
    history = story.history()
    assert broken(history) == set()
    assert [hold.told_at for hold in history.holds] == [5.5, float("inf")]


def test_a_loss_of_data_excuses_on_lost_only_after_an_unanswered_release() -> None:
    for tell, excused in [
        (tells_false_losses_after_an_unanswered_release, True),
        (tells_false_losses_after_a_confirmed_release, False),
    ]:
        story = Story()
        tell(story)
        story.fault("wipe-server", 3.2, 3.3, "*", breaks_exclusion=True)
        assert (not broken(story.history())) is excused


def test_on_lost_may_be_called_before_acquire_returns() -> None:
    story = Story()
    story.tell(1, "a/0", INVOKE, "acquire", timeout=None, fair=True)
    story.tell(1.5, "a/0", NOTE, "lost", reason="its lease ended", claim="x")
    story.tell(2, "a/0", OK, "acquire", claim="x", token=7, deadline=1.4, abandoned=False)
    story.release("a/0", 3, 4, "x", deadline=1.4, lost=True)
    story.tell(20, "a/0", NOTE, "end")
    history = story.history()
    assert [hold.told_at for hold in history.holds] == [1.5]
    assert "loss" not in broken(history)


@pytest.mark.parametrize(
    ("killed", "wiped", "excused"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_a_token_may_decrease_after_a_wipe_if_the_last_holder_was_killed(
    killed: bool, wiped: bool, excused: bool
) -> None:
    story = Story()
    story.hold("a/0", 1, 2, 3, token=7)
    if killed:
        story.tell(3.5, "run", NOTE, "killed", process="a")
    if wiped:
        story.fault("wipe-server", 3.6, 3.7, "*", breaks_exclusion=True)
    story.hold("b/0", 4, 5, 6, token=6)
    assert ("rising tokens" not in broken(story.history())) is excused


def test_a_waiter_whose_grant_was_force_released_may_be_overtaken() -> None:
    for who, excused in [("b/0", True), ("c/0", False)]:
        story = Story()
        tells_fairness(story)
        (claim,) = (hold.claim for hold in story.history().holds if hold.who == who)
        story.force(3.7, 3.8, token=1, claim=claim)
        assert ("fairness" not in broken(story.history())) is excused


def test_a_waiter_affected_by_a_fault_may_be_overtaken() -> None:
    for target, excused in [("b", True), ("c", False), ("*", True)]:
        story = Story()
        tells_fairness(story)
        story.fault("cut", 3.7, 3.7, target)
        assert ("fairness" not in broken(story.history())) is excused


@pytest.mark.parametrize(
    ("name", "healed", "is_asynchronous", "excused"),
    [
        ("kill-primary", 4, True, True),
        ("kill-primary", 7, False, False),
        ("promote-standby", 7, False, True),
        ("promote-standby", 4, False, False),
    ],
)
def test_only_an_old_primary_or_an_asynchronous_standby_may_show_a_released_hold(
    name: str, healed: float, is_asynchronous: bool, excused: bool
) -> None:
    story = Story()
    tells_counts_of_a_hold_that_was_released(story)
    story.fault(name, 3.5, healed, "*", misses_commits=is_asynchronous)
    assert ("counts" not in broken(story.history())) is excused


@pytest.mark.parametrize(
    ("name", "begun", "excused"),
    [("kill-primary", 3.5, True), ("kill-primary", 2, False), ("kill-pooler", 3.5, False)],
)
def test_only_a_later_crash_may_undo_a_release(name: str, begun: float, excused: bool) -> None:
    story = Story()
    tells_counts_of_a_hold_that_was_released(story)
    story.fault(name, begun, begun + 0.5, "*")
    bounds = replace(BOUNDS, may_undo_releases=True)
    assert ("counts" not in broken(story.history(), bounds)) is excused


def test_a_recent_server_clock_step_may_revive_a_released_hold() -> None:
    for name, healed, excused in [
        ("step-server-clock", 4, True),
        ("step-server-clock", -60, False),
        ("late-packets", 4, False),
    ]:
        story = Story()
        tells_counts_of_a_hold_that_was_released(story)
        story.fault(name, -61, healed, "*")
        assert ("counts" not in broken(story.history())) is excused
    story = Story()
    tells_counts(story)  # this hold has not been released yet
    story.fault("step-server-clock", 2, 3, "*")
    assert "counts" in broken(story.history())


def test_a_frozen_contender_may_exceed_its_timeout() -> None:
    for name, healed, excused in [
        ("freeze-client", 8, True),
        ("freeze-client", 2.1, False),
        ("delay", 8, False),
    ]:
        story = Story()
        tells_timeouts(story)
        story.fault(name, 2, healed, "a")
        assert ("timeouts" not in broken(story.history())) is excused


@pytest.mark.parametrize(("healed", "is_excused"), [(5, True), (3, False)])
def test_a_call_may_last_while_its_process_recovers_from_a_stall(
    healed: float, is_excused: bool
) -> None:
    story = Story()
    story.acquire("a/0", 5.5, 9, token=1, timeout=0.5)
    story.fault("freeze-client", 1, healed, "a")
    assert ("timeouts" not in broken(story.history())) is is_excused


@pytest.mark.parametrize(
    ("process", "times", "is_excused"),
    [("a", [6, 7.5], True), ("a", [6], False), ("a", [8.5], False), ("b", [6, 7.5], False)],
)
def test_a_call_may_last_while_its_process_is_overloaded(
    process: str, times: list[float], is_excused: bool
) -> None:
    story = Story()
    tells_timeouts(story)
    for at in times:
        story.tell(at, process, NOTE, "overloaded")
    assert ("timeouts" not in broken(story.history())) is is_excused


def test_an_overload_excuses_no_more_than_the_outage_timeout() -> None:
    story = Story()
    seconds = int(rules.OUTAGE_LEASES * BOUNDS.lease_seconds) + 10
    story.acquire("a/0", 1, seconds, token=1, timeout=5)
    for at in range(seconds):
        story.tell(at, "a", NOTE, "overloaded")
    assert "timeouts" in broken(story.history())


def test_only_a_contender_that_the_application_has_blocked_may_exceed_its_timeout() -> None:
    for contenders, ended, excused in [(["a/0"], 8, True), (["a/0"], 2.1, False), ([], 8, False)]:
        story = Story()
        tells_timeouts(story)
        story.fault("bad-application", 1, 9, "a")
        story.operation("a/application", "blocked", 2, ended, {"contenders": contenders}, lock="")
        assert ("timeouts" not in broken(story.history())) is excused


def test_on_lost_may_wait_only_for_a_callback_of_the_same_lock() -> None:
    for lock, ended, excused in [("fair", 15, True), ("fair", 10, False), ("mixed", 15, False)]:
        story = Story()
        tells_loss_that_nobody_was_told_of(story)
        story.operation("a/application", "blocked", 4, ended, {"contenders": []}, lock=lock)
        story.tell(15.1, "a/0", NOTE, "lost")
        assert ("loss" not in broken(story.history())) is excused


def test_on_lost_may_wait_for_a_blocked_task_but_not_for_a_blocked_thread() -> None:
    for who, excused in [("a/task0", True), ("a/0", False)]:
        story = Story()
        story.release(who, 7, 8, story.acquire(who, 1, 2, token=7), lost=True)
        story.operation("a/application", "blocked", 8, 15, {"contenders": [who]}, lock="")
        story.tell(15.1, who, NOTE, "lost")
        story.inspect(20, 21)
        assert ("loss" not in broken(story.history())) is excused


@pytest.mark.parametrize("name", rules.HARMLESS)
def test_a_harmless_fault_excuses_no_loss(name: str) -> None:
    story = Story()
    tells_needless_losses(story)
    story.fault(name, 5, 6, "a")
    assert broken(story.history(), SLOW_LINKS) == {"needless losses"}


def test_the_hold_of_a_killed_contender_ends_without_a_release() -> None:
    story = Story()
    story.acquire("a.1/0", 1, 2, token=7)
    story.tell(3, "a.1/0", NOTE, "held", asked_at=2.5, deadline=12.0)
    story.hold("b/0", 4, 13, 14, token=8)
    assert not broken(story.history())


# --- comparison with the slow reference implementations


def random_history(rng: random.Random) -> History:
    """Return a random history of a few contenders, which may contain violations."""
    story = Story()
    names = iter(range(1000))
    claims: list[str] = []
    for number in range(3):
        who, at = f"{LETTERS[number]}/0", 0.0

        def later() -> float:
            nonlocal at
            at += rng.choice([0.5, 1, 2]) + rng.random() / 100
            return at

        for _ in range(rng.randint(0, 4)):
            token = rng.randint(1, 9)
            claim = story.acquire(who, later(), later(), token, deadline=at + rng.uniform(0, 6))
            claims.append(claim)
            for _ in range(rng.randint(0, 2)):
                version = rng.randint(0, 3)
                read = (
                    None if rng.random() < 0.3 else (version, rng.choice(["", "0", "1", "2", "3"]))
                )
                value = str(next(names))
                if rng.random() < 0.2:
                    story.refused(who, later(), later(), token, rng.randint(1, 9))
                else:
                    story.write(who, later(), later(), token, value, read)
            if rng.random() < 0.3:
                story.tell(later(), who, NOTE, "held", asked_at=at, deadline=at + rng.uniform(0, 6))
            story.release(
                who,
                later(),
                later(),
                claim,
                lost=rng.random() < 0.2,
                deadline=at + rng.uniform(-2, 3),
            )
    for _ in range(rng.randint(0, 2)):
        begun = rng.uniform(0, 15)
        story.fault(
            "wipe-server",
            begun,
            begun + rng.uniform(0, 3),
            "*",
            breaks_exclusion=rng.random() < 0.7,
        )
    begun = 0.0
    for _ in range(rng.randint(0, 5)):
        begun += rng.uniform(0, 5)
        story.inspect(
            begun, begun + 0.3, owner=rng.choice([*claims, None]), remaining=rng.uniform(0, 6)
        )
        begun += 0.3
    return story.history()


def count(rule: Callable[[History, Bounds], Any], history: History) -> int:
    return len(list(rule(history, BOUNDS)))


@settings(max_examples=examples(400), deadline=None)
@given(st.randoms(use_true_random=False))
def test_the_rules_agree_with_their_reference_implementations(rng: random.Random) -> None:
    history = random_history(rng)
    assert count(rules.unique_tokens, history) == slow_unique(history)
    assert count(rules.rising_tokens, history) == slow_rising(history)
    assert {
        (one.claim, other.claim, excused) for one, other, excused in rules.overlaps(history)
    } == slow_overlaps(history)
    assert count(rules.deadlines, history) == slow_deadlines(history)
    assert count(rules.rejections, history) == slow_rejections(history)
    assert sum(ended - begun for begun, ended, _ in rules.stalls(history)) == pytest.approx(
        slow_stalled_seconds(history)
    )


@settings(max_examples=examples(400), deadline=None)
@given(st.randoms(use_true_random=False))
def test_read_modify_write_accepts_exactly_the_serializable_histories(
    rng: random.Random,
) -> None:
    story = Story()
    versions = list(range(rng.randint(1, 5)))
    for version in versions:  # mostly as a correct store would do it, with an error now and then
        read = (version, str(version - 1) if version else "")
        slip = rng.random()
        if slip < 0.15:
            read = (rng.choice(versions), read[1])
        elif slip < 0.3:
            read = (read[0], rng.choice(["", "0", "1", "2"]))
        story.write(
            f"{LETTERS[version]}/0",
            version,
            version + 0.5,
            1,
            str(version),
            None if rng.random() < 0.3 else read,
        )
    history = story.history()
    assert bool(count(rules.read_modify_write, history)) is slow_read_modify_write(history)


@given(
    st.lists(st.tuples(st.integers(0, 9), st.integers(0, 5)), max_size=6),
    st.integers(0, 9),
    st.integers(0, 5),
)
def test_fault_windows_detect_overlapping_intervals(
    windows: list[tuple[int, int]], begun: int, length: int
) -> None:
    faults = [
        Fault("x", at, frozenset("*"), breaks_exclusion=True, healed=at + lasts)
        for at, lasts in windows
    ]
    meet = any(at <= begun + length and at + lasts >= begun for at, lasts in windows)
    assert Windows(faults).meet(begun, begun + length) is meet


def test_a_history_of_100000_events_is_checked_quickly() -> None:
    """The bound is generous because machines differ. A rule in O(n²) would take minutes."""
    story = Story()
    at = 0.0
    for number in range(10_000):
        who = f"p{number % 6}.1/0"
        story.hold(who, at, at + 0.1, at + 0.8, token=number)
        story.write(
            who,
            at + 0.2,
            at + 0.3,
            number,
            str(number),
            (number, str(number - 1) if number else ""),
        )
        story.inspect(at + 0.4, at + 0.45, owner=f"{who}@{at}", token=number, remaining=1000.0)
        story.inspect(at + 0.5, at + 0.55, owner=f"{who}@{at}", token=number, remaining=1000.0)
        at += 1.0
        if not number % 10:
            story.fault("cut", at, at, f"p{number % 3}")
    assert len(story.events) >= 100_000
    begun = time.process_time()
    assert rules.violations(story.history(), BOUNDS) == []
    assert time.process_time() - begun < 20


@pytest.mark.parametrize(
    ("lock", "delayed", "slacks", "is_excused"),
    [
        (MULTI, "p0", 2, True),
        (MULTI, "p1", 2, False),
        (MULTI, "p0", len(PARTS) + 1, False),
        ("permits", "p0", 2, False),
    ],
)
def test_only_a_multilock_on_a_delayed_link_may_be_late_for_each_lock(
    lock: str, delayed: str, slacks: int, is_excused: bool
) -> None:
    story = Story()
    returned = 1 + slacks * BOUNDS.slack_seconds
    story.operation("p0.1/t0", "take", 1, returned, {"timeout": 0}, FAIL, lock=lock)
    story.fault("delay", 0, 100, delayed)
    assert ("timeouts" not in broken(story.history())) is is_excused


def test_a_second_with_several_grants_counts_once() -> None:
    story = Story()
    for token, at in enumerate([10.0, 10.5, 13.0]):
        story.hold("p0.1/t0", at, at + 0.1, at + 0.2, token)
    assert story.history().activity == Activity(seconds=4, seconds_with_grant=2)


@pytest.mark.parametrize(
    ("permits", "misses_commits", "is_wrong"),
    [(0, True, False), (0, False, True), (-1, True, True)],
)
def test_only_a_lossy_failover_excuses_readers_with_two_tokens(permits, misses_commits, is_wrong):
    story = Story()
    story.fault("kill-primary", 2, 3, "*", misses_commits=misses_commits)
    for at, token, kind in ((1, 7, 0), (4, 8, permits)):
        about = {"token": token, "grant": token, "permits": kind, "slots": [], "limit": 1}
        story.tell(at, f"a/{at}", NOTE, "share", **about)
        story.tell(5, f"a/{at}", NOTE, "share ends", **about, deadline=1000, lost=None)
    assert bool(list(rules.shared_locks(story.history(), BOUNDS))) is is_wrong


@pytest.mark.parametrize(
    ("begun", "misses_commits", "excused"),
    [(2.5, True, True), (2.5, False, False), (5, True, False)],
)
def test_only_a_lossy_failover_excuses_a_forgotten_renewal(begun, misses_commits, excused):
    story = Story()
    tells_deadlines(story)
    story.fault("kill-primary", begun, begun + 1, "*", misses_commits=misses_commits)
    assert (not count(rules.deadlines, story.history())) is excused


@pytest.mark.parametrize(
    ("bounds", "is_new", "excused"),
    [(SLOW_LINKS, True, True), (SLOW_LINKS, False, False), (BOUNDS, True, False)],
)
def test_only_a_new_client_on_a_slow_link_may_be_overtaken(bounds, is_new, excused):
    story = Story()
    if not is_new:
        story.hold("b/1", -3, -2, -1, token=0)
    tells_fairness(story)
    assert (not list(rules.fairness(story.history(), bounds))) is excused
