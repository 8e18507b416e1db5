"""Rules of the SQL functions that a client's requests rarely reveal."""

from tests.backends.postgresql.calls import EXCLUSIVE, HOUR_US, READ, SECOND_US, Calls


def test_a_new_name_gets_a_token_above_those_of_removed_names(calls: Calls) -> None:
    """The fast path takes the token from the clock, so it must not apply if the clock is behind."""
    calls.connection.execute(
        "INSERT INTO fencedlock.locks (key, era, until_us) VALUES ('starts a sweep', 0, 0)"
    )
    ((high_water,),) = calls.rows(
        f"UPDATE fencedlock.sweeps SET high_water = now_us + {HOUR_US} FROM clock "
        "RETURNING high_water"
    )
    assert int(calls.acquire("a/1", EXCLUSIVE)[2]) > high_water


def test_a_durable_commit_sends_warnings_even_if_the_session_hides_them(calls: Calls) -> None:
    """Only a warning tells the client that the wait for a synchronous standby was cancelled."""
    calls.connection.execute("SET client_min_messages = error")
    with calls.connection.transaction():
        calls.call("make_durable_v1()")
        assert calls.rows("SHOW client_min_messages") == [("warning",)]


def test_a_release_wakes_a_waiter_with_a_larger_limit_behind_one_without_room(calls: Calls) -> None:
    calls.acquire("a/1", 1, limit=2)
    grant = calls.acquire("b/1", 1, limit=2)[2]
    calls.acquire("small/1", 1, limit=1, mode="join")
    calls.acquire("large/1", 1, limit=2, mode="join")
    assert "large/1" in calls.release("b/1", grant)


def test_a_shared_lock_is_idle_only_from_the_end_of_its_checked_transaction(calls: Calls) -> None:
    calls.acquire("a/1", READ)
    # This is what a release leaves behind while a checked transaction is open.
    calls.connection.execute("UPDATE fencedlock.holders SET state = 'released'")
    calls.connection.execute("UPDATE fencedlock.locks SET soonest_us = 0")
    calls.step_clock(60 * SECOND_US)
    query = (
        "SELECT holders, now_us - until_us FROM clock, "
        "fencedlock.expire_v1((SELECT l FROM fencedlock.locks AS l), now_us, true)"
    )
    assert calls.rows(query) == [(0, 0)]
