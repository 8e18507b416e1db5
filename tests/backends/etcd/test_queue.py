"""When a client asks for a free lock. The tests are pure: they use only events, and no server."""

from __future__ import annotations

from fencedlock._backends.etcd.queues import LockQueue
from fencedlock._backends.etcd.turns import GRACE_SECONDS, SUSPICION_SECONDS


def make_queue(*claim_ids: str, held: bool = True, ours: str = "") -> LockQueue:
    made = LockQueue()
    made.read(10, held=held, claim_ids=claim_ids, now=0.0)
    for claim_id in ours:
        made.wait(claim_id)
    return made


def test_the_head_is_called_when_the_lock_is_free() -> None:
    queue = make_queue("a", "b", ours="ab")
    assert queue.next(1.0) == (None, None)
    queue.freed(1.0)
    assert queue.next(1.0).claim_id == "a"
    assert not queue.may_pass_over("a")


def test_it_is_called_again_when_nothing_came_of_it() -> None:
    queue = make_queue("a", held=False, ours="a")
    assert queue.next(1.0) == ("a", 1.0 + GRACE_SECONDS)
    assert queue.next(1.1) == (None, 1.0 + GRACE_SECONDS)
    assert queue.next(1.0 + GRACE_SECONDS).claim_id == "a"
    queue.left("a", 11)
    queue.placed("a", 12, [], are_all=True)
    assert queue.next(1.1 + GRACE_SECONDS).claim_id == "a"


def test_a_head_of_another_client_has_its_time_and_is_suspected_then() -> None:
    queue = make_queue("x", "y", "a", ours="a")
    queue.freed(5.0)
    assert queue.next(5.0) == (None, 5.0 + 2 * GRACE_SECONDS)
    assert not queue.may_pass_over("a")
    assert queue.next(5.0 + 2 * GRACE_SECONDS).claim_id == "a"
    assert queue.may_pass_over("a")
    queue.held_by("a", 11)
    queue.give_up("a")
    queue.placed("a2", 12, ["x", "y"], are_all=True)
    queue.wait("a2")
    queue.freed(9.0)
    assert queue.next(9.0).claim_id == "a2", (
        "a claim that has missed a turn is not waited for again"
    )


def test_who_was_passed_over_by_others_is_suspected_too() -> None:
    queue = make_queue("dead", "x", "a", ours="a")
    queue.freed(1.0)
    queue.held_by("x", 11)
    queue.freed(2.0)
    assert queue.next(2.0).claim_id == "a"


def test_a_response_that_is_older_than_events_is_understood_with_them() -> None:
    queue = make_queue("x", ours="a")
    queue.held_by("x", 12)
    queue.left("y", 14)
    queue.placed("a", 11, ["x", "y"], are_all=True)
    queue.freed(2.0)
    assert queue.next(2.0).claim_id == "a", "x and y have left since then"
    queue.placed("a", 10, ["x", "y"], are_all=True)
    assert queue.next(2.0 + GRACE_SECONDS).claim_id == "a", "it is older than what was read"


def test_a_response_that_is_newer_than_what_is_read_afterwards_counts() -> None:
    queue = LockQueue()
    for revision, ahead in [(11, ["x"]), (15, ["x", "b", "y"]), (13, ["x", "b"])]:
        queue.placed(f"a{revision}", revision, ahead, are_all=True)
    queue.wait("a15")
    queue.read(12, held=True, claim_ids=["x", "a11"], now=0.0)
    queue.held_by("x", 16)
    queue.held_by("b", 18)
    queue.freed(1.0)
    assert queue.next(1.0) == (None, 1.0 + GRACE_SECONDS), "y is before a15"
    queue.held_by("y", 20)
    queue.freed(2.0)
    assert queue.next(2.0).claim_id == "a15"


def test_all_is_read_anew_when_too_much_has_happened_since_a_response() -> None:
    queue = make_queue("x", ours="a")
    for number in range(100):
        queue.left(f"y{number}", 20 + number)
    assert not queue.placed("a", 30, ["x"], are_all=True)
    assert queue.placed("a", 80, ["x"], are_all=True)


def test_nobody_is_passed_over_while_not_all_are_known() -> None:
    queue = make_queue(ours="a")
    queue.placed("a", 11, ["dead"], are_all=False)
    queue.freed(1.0)
    assert queue.next(1.0 + GRACE_SECONDS).claim_id == "a"
    assert not queue.may_pass_over("a")
    queue.placed("a", 12, ["dead"], are_all=True)
    assert queue.may_pass_over("a")


def test_our_own_waiters_keep_their_places_behind_more_than_we_are_told_of() -> None:
    queue = make_queue("x", "a", ours="ab")
    queue.placed("b", 12, ["x"], are_all=False)
    queue.held_by("x", 13)
    queue.freed(2.0)
    assert queue.next(2.0).claim_id == "a"
    queue.held_by("a", 15)
    queue.give_up("a")
    queue.freed(3.0)
    assert queue.next(3.0).claim_id == "b"


def test_nothing_is_said_while_nothing_is_known() -> None:
    queue = make_queue("a", held=False, ours="a")
    queue.forget()
    assert queue.next(1.0) == (None, None)
    assert not queue.may_pass_over("a")
    queue.read(20, held=False, claim_ids=["x", "a"], now=3.0)
    assert queue.next(3.0) == (None, 3.0 + GRACE_SECONDS)
    assert queue.next(3.0 + GRACE_SECONDS).claim_id == "a"


def test_the_claims_of_one_process_have_one_turn_together() -> None:
    """They die together, too."""
    queue = make_queue("dead/1/x", "dead/2/y", "dead/3/z", "other/1/x", "a", held=False)
    queue.wait("a")
    assert queue.next(0.0) == (None, 2 * GRACE_SECONDS)


def test_whose_turn_comes_after_that_of_the_dead_has_its_whole_time() -> None:
    queue = make_queue("dead/1/x", "a", "b", held=False, ours="a")
    assert queue.next(5.0).claim_id == "a"
    queue.give_up("a")
    queue.left("a", 11)
    queue.wait("c")
    queue.placed("c", 12, ["dead/1/x", "b"], are_all=True)
    assert queue.next(5.0) == (None, 5.0 + GRACE_SECONDS), "b had no turn before"


def test_a_hold_whose_event_is_under_way_is_nobody_s_turn() -> None:
    queue = make_queue("x", "a", held=False, ours="a")
    queue.heard_of_hold(11)
    assert queue.next(60.0) == (None, None)
    queue.heard_of_hold(9)
    queue.freed(61.0)
    assert queue.next(61.0) == (None, 61.0 + GRACE_SECONDS)


def test_who_was_slow_once_gets_another_turn_after_a_while() -> None:
    queue = make_queue("slow", "a", held=False, ours="a")
    assert queue.next(GRACE_SECONDS).claim_id == "a"
    for at in (1.0, SUSPICION_SECONDS):
        queue.freed(at)
        assert queue.next(at).claim_id == "a"
    queue.freed(SUSPICION_SECONDS + GRACE_SECONDS)
    assert queue.next(SUSPICION_SECONDS + GRACE_SECONDS) == (
        None,
        SUSPICION_SECONDS + 2 * GRACE_SECONDS,
    )
