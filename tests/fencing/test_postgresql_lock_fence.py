"""PostgreSQLLockFence: a checked transaction ends before the next holder gets the lock.

Each scenario runs at all isolation levels, directly and through PgBouncer. The last test plants
faults in the SQL functions, and requires a scenario to catch each fault.
"""

import itertools
import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

import pytest

import fencedlock
from fencedlock import StaleTokenError
from tests.fencing.shop import (
    READ_COMMITTED,
    REPEATABLE_READ,
    SERIALIZABLE,
    Edit,
    Fault,
    Shop,
    value,
)
from tests.fencing.stalling import COMMITS, count_with_stalls
from tests.support.contenders import visit
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.waiting import eventually

if TYPE_CHECKING:
    import psycopg
else:
    psycopg = pytest.importorskip("psycopg", exc_type=ImportError)

ENDINGS = ["expired", "released", "forced"]
"""How a hold ends. The next grant uses a fast path after a release, otherwise ``grant_v1``."""

only_directly = pytest.mark.parametrize("server_kind", ["postgresql18", "postgresql"])

_numbers = itertools.count(1)


@pytest.fixture(params=["postgresql18", "postgresql", "pgbouncer"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=[READ_COMMITTED, REPEATABLE_READ, SERIALIZABLE])
def level(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def shop(backend: PostgreSQLLockServer, level: str) -> Iterator[Shop]:
    with closing(Shop(backend.url, level)) as shop:
        yield shop


# --- the guarantee


@pytest.mark.parametrize("ending", ["expired", "released"])
def test_the_next_holder_waits_for_the_commit_and_reads_the_write(shop: Shop, ending: str) -> None:
    db = shop.checked()
    shop.write(db)
    shop.end_hold(ending)
    assert not shop.next.acquire(blocking=False)
    waiter = shop.start_waiter()
    assert not shop.other.inspect(shop.name).locked
    db.execute("COMMIT")
    assert waiter.result()
    assert shop.count() == 1


def test_a_release_before_the_commit_does_not_hand_the_lock_to_a_waiter(shop: Shop) -> None:
    waiter = shop.start_waiter()
    db = shop.checked()
    shop.lock.release()
    assert not shop.other.inspect(shop.name).locked
    db.execute("ROLLBACK")
    assert waiter.result(timeout=30)  # long before its next keepalive


def test_a_waiter_that_polls_before_the_commit_keeps_waiting(shop: Shop) -> None:
    def ask(mode: str) -> bool:
        call = (
            f"SELECT fencedlock.acquire_v1('{shop.key}', NULL, '{shop.name}', 'h', '{mode}', NULL, "
            "600000000, 0, false, 600000000, NULL, 0, fencedlock.now_v1() + 600000000)"
        )
        return bool(value(shop.admin, call).startswith("granted"))

    assert not ask("join")
    db = shop.checked()
    shop.lock.release()
    assert not ask("stay")
    db.execute("COMMIT")
    assert ask("stay")


@pytest.mark.parametrize("ending", [*ENDINGS, "handed off"])
def test_a_check_after_the_next_grant_is_refused(shop: Shop, ending: str) -> None:
    db = shop.begin()
    shop.write(db)
    shop.lock.renew()  # The grant then changes a later version of the row than the snapshot has.
    if ending == "handed off":
        waiter = shop.start_waiter()
        shop.lock.release()
        assert waiter.result()
    else:
        shop.end_hold(ending)
        assert shop.next.acquire(timeout=60)
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(db, shop.token))
    db.execute("COMMIT")
    assert shop.count() == 0
    with pytest.raises(
        StaleTokenError, match=f"token {int(shop.next.token)} holds the lock"
    ) as caught:
        shop.checked()
    assert (caught.value.token, caught.value.stored) == (shop.token, int(shop.next.token))


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_hold_that_has_ended_is_refused_without_a_next_holder(shop: Shop, ending: str) -> None:
    shop.end_hold(ending)
    with pytest.raises(StaleTokenError, match="nobody holds the lock") as caught:
        shop.checked()
    assert caught.value.stored is None


@pytest.mark.parametrize("ending", ["expired", "released"])
def test_a_check_waits_for_an_uncommitted_grant_and_is_refused(shop: Shop, ending: str) -> None:
    db = shop.begin()
    shop.end_hold(ending)
    granter = shop.connect()
    granter.execute("BEGIN")
    grant = (
        f"SELECT fencedlock.acquire_v1('{shop.key}', NULL, 'next', 'somebody', 'try', NULL, "
        "60000000, 0, false, 60000000, NULL, 0, fencedlock.now_v1() + 60000000)"
    )
    assert value(granter, grant).startswith("granted")
    waits, check = shop.waits_for(granter, lambda: shop.fence.check(db, shop.token))
    granter.execute("COMMIT")
    assert waits
    shop.assert_refused_with_old_snapshot(check.result)


def test_renewals_and_a_second_check_do_not_wait(shop: Shop) -> None:
    db = shop.checked()
    for call in (shop.lock.renew, lambda: shop.checked().execute("COMMIT")):
        waits, future = shop.waits_for(db, call)
        assert not waits
        future.result()
    shop.end_hold("expired")
    assert not shop.next.acquire(blocking=False)


@only_directly
@pytest.mark.parametrize("command", ["VACUUM FULL", "CLUSTER"])
def test_a_checked_transaction_does_not_block_a_table_rewrite(
    backend: PostgreSQLLockServer, level: str, command: str
) -> None:
    """If the rewrite were blocked, all renewals would queue behind it."""
    with closing(Shop(backend.new_database(), level)) as shop:
        db = shop.checked()
        waits, rewrite = shop.waits_for(db, lambda: rewrite_table(shop, command))
        assert not waits
        rewrite.result()
        shop.end_hold("expired")
        assert not shop.next.acquire(blocking=False)


@only_directly
@pytest.mark.parametrize("command", ["VACUUM FULL", "CLUSTER"])
def test_a_table_rewrite_does_not_hide_a_grant_from_an_old_snapshot(
    backend: PostgreSQLLockServer, level: str, command: str
) -> None:
    with closing(Shop(backend.new_database(), level)) as shop:
        check_after_a_grant_and_a_rewrite(shop, command)


def check_after_a_grant_and_a_rewrite(shop: Shop, command: str = "VACUUM FULL") -> None:
    db = shop.begin()
    shop.end_hold("expired")
    assert shop.next.acquire(timeout=60)
    rewrite_table(shop, command)
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(db, shop.token))


def rewrite_table(shop: Shop, command: str) -> None:
    using = "USING locks_pkey" if command == "CLUSTER" else ""
    shop.connect().execute(f"{command} fencedlock.locks {using}")


def test_fencing_still_works_when_the_lock_row_is_replaced(shop: Shop) -> None:
    era = f"SELECT era FROM fencedlock.locks WHERE key = '{shop.key}'"
    first_era = value(shop.admin, era)
    for _ in range(98):
        shop.lock.release()
        shop.token = shop.acquire()
    early, db = shop.begin(), shop.checked()
    shop.lock.release()
    assert not shop.next.acquire(blocking=False)
    assert value(shop.admin, era) == first_era
    db.execute("COMMIT")
    old_token, shop.token = shop.token, shop.acquire()
    assert value(shop.admin, era) > first_era
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(early, old_token))
    shop.checked()
    shop.lock.release()
    assert not shop.next.acquire(blocking=False)


def test_a_token_is_stale_after_release_with_keep(shop: Shop) -> None:
    db = shop.checked()
    shop.lock.release(keep=600)
    with pytest.raises(StaleTokenError, match="nobody holds the lock"):
        shop.checked()
    shop.end_hold("expired")
    assert not shop.next.acquire(blocking=False)
    db.execute("COMMIT")
    assert shop.next.acquire(timeout=60)


def test_the_token_of_a_detached_lock_passes_until_the_hold_ends(shop: Shop) -> None:
    secret = shop.lock.detach()
    db = shop.checked()
    shop.next.attach(secret)  # This is the same hold, so it does not wait.
    shop.checked().execute("COMMIT")
    shop.next.release()
    assert not shop.next.acquire(blocking=False)
    db.execute("COMMIT")
    with pytest.raises(StaleTokenError):
        shop.checked()


def test_a_snapshot_from_before_a_handover_is_refused(shop: Shop) -> None:
    early = shop.begin()
    db = shop.checked()
    shop.write(db)
    db.execute("COMMIT")
    shop.next.attach(shop.lock.detach())
    if shop.level == READ_COMMITTED:
        shop.fence.check(early, shop.token)
        assert value(early, f"SELECT count FROM {shop.name}") == 1
    else:
        with pytest.raises(psycopg.errors.SerializationFailure):
            shop.fence.check(early, shop.token)
    assert value(shop.checked(), f"SELECT count FROM {shop.name}") == 1


def test_attaching_waits_for_a_check_that_is_reading_the_lock(shop: Shop) -> None:
    secret = shop.lock.detach()
    db = shop.begin()
    db.execute(f"SELECT FROM fencedlock.locks WHERE key = '{shop.key}' FOR KEY SHARE")
    waits, attaching = shop.waits_for(db, lambda: shop.next.attach(secret))
    db.execute("COMMIT")
    assert waits
    attaching.result()
    assert shop.next.token == shop.token


# --- edge cases


def test_protect_refuses_a_write_after_the_check_was_rolled_back(shop: Shop) -> None:
    shop.fence.protect(shop.admin, shop.name)
    db = shop.begin()
    db.execute("SAVEPOINT early")
    shop.fence.check(db, shop.token)
    shop.write(db)
    db.execute("ROLLBACK TO early")
    shop.lock.release()
    assert shop.next.acquire(blocking=False)
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="passed no check"):
        shop.write(db)
    db.execute("ROLLBACK")
    shop.fence.unprotect(shop.admin, shop.name)
    shop.write(db)
    assert shop.count() == 1


def test_a_check_in_a_released_savepoint_still_blocks_the_next_holder(shop: Shop) -> None:
    db = shop.begin()
    with db.transaction():
        shop.fence.check(db, shop.token)
    shop.lock.release()
    assert not shop.next.acquire(blocking=False)


def test_beginning_before_acquire_fails_only_above_read_committed(shop: Shop) -> None:
    shop.lock.release()
    first, second = shop.begin(), shop.begin()
    token = shop.acquire()
    with fencedlock.Lock(f"{shop.name}/new", client=shop.client) as new_token:
        if shop.level == READ_COMMITTED:
            shop.fence.check(first, token)
            shop.fence.check(second, new_token)
            return
        advice = r"begin the transaction after acquire\(\)"
        with pytest.raises(psycopg.errors.SerializationFailure, match=advice):
            shop.fence.check(first, token)
        with pytest.raises(StaleTokenError, match=advice):
            shop.fence.check(second, new_token)


def test_check_sets_the_idle_transaction_timeout_to_ten_leases(shop: Shop) -> None:
    db = shop.checked()
    assert value(db, "SHOW idle_in_transaction_session_timeout") == "100min"  # ten leases


@only_directly
def test_a_checked_transaction_reacquires_ahead_of_waiters(shop: Shop) -> None:
    db = shop.checked()
    shop.lock.release()
    waiter = shop.start_waiter()
    first = shop.token
    assert int(shop.acquire()) > int(first)
    shop.lock.release()
    assert not waiter.done()
    db.execute("COMMIT")
    assert waiter.result()


@only_directly
@pytest.mark.parametrize("level", [READ_COMMITTED])
@pytest.mark.parametrize("kind", ["RLock", "FairLock", "Semaphore"])
def test_a_checked_transaction_reacquires_ahead_of_local_waiters(
    shop: Shop, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shop.client._state.backend, "waiters_per_queue", 1)
    lock = getattr(fencedlock, kind)(f"{shop.name}/again", client=shop.client)
    db = shop.begin()
    with lock as token:
        shop.fence.check(db, token)
    waiters = [shop.threads.submit(visit, lock) for _ in range(2)]
    eventually(lambda: len(shop.client.inspect(lock.name).waiters) == 2)
    assert lock.acquire(timeout=30)
    lock.release()
    assert not any(each.done() for each in waiters)
    db.execute("COMMIT")
    for each in waiters:
        each.result(60)


def test_a_second_checked_transaction_prevents_reacquiring(shop: Shop) -> None:
    other = shop.threads.submit(shop.checked).result()
    shop.checked()
    shop.lock.release()
    assert not shop.lock.acquire(blocking=False)
    other.execute("COMMIT")
    assert shop.lock.acquire(blocking=False)


@only_directly
def test_a_reacquired_token_passes_elsewhere_only_after_the_commit(shop: Shop) -> None:
    db = shop.checked()
    shop.write(db)
    shop.lock.release()
    token = shop.acquire()
    other = shop.begin()
    pid = value(other, "SELECT pg_backend_pid()")
    check: Future[object] = shop.threads.submit(shop.fence.check, other, token)
    sleeps = f"SELECT wait_event = 'PgSleep' FROM pg_stat_activity WHERE pid = {pid}"
    eventually(lambda: check.done() or value(shop.admin, sleeps))
    has_waited = not check.done()
    db.execute("COMMIT")
    if shop.level == READ_COMMITTED:
        assert has_waited
        check.result()
        assert value(other, f"SELECT count FROM {shop.name}") == 1
    else:
        with pytest.raises(psycopg.errors.SerializationFailure):
            check.result()


def test_a_waiter_terminates_the_transaction_of_a_frozen_holder(shop: Shop) -> None:
    shop.change_row("lease_us = 100000")
    db = shop.begin()
    shop.write(db)
    shop.fence.check(db, shop.token)
    shop.end_hold("expired")
    assert shop.start_waiter().result()
    with pytest.raises(psycopg.Error):
        db.execute("COMMIT")
    assert shop.count() == 0


@pytest.mark.parametrize("server_kind", ["postgresql18", "pgbouncer"])
def test_a_renewed_hold_passes_in_a_transaction_that_outlasts_the_lease(shop: Shop) -> None:
    shop.lock.renew(2)
    db = shop.begin()
    until_us = value(db, f"SELECT until_us FROM fencedlock.locks WHERE key = '{shop.key}'")
    eventually(lambda: value(shop.admin, "SELECT fencedlock.now_v1()") > until_us)
    shop.fence.check(db, shop.token)
    shop.write(db)
    db.execute("COMMIT")
    assert shop.count() == 1


# --- lost updates


def lost_updates(server: PostgreSQLLockServer, level: str, *, is_fenced: bool) -> int:
    table = f"counter{next(_numbers)}"
    server.sql(f"CREATE TABLE {table} AS SELECT 0 AS count, 0 AS commits")
    context = multiprocessing.get_context("spawn")
    arguments = (server.url, level, table, is_fenced, context.Barrier(5))
    workers = [context.Process(target=count_with_stalls, args=arguments) for _ in range(5)]
    with ExitStack() as stack:
        for worker in workers:
            worker.start()
            stack.callback(worker.kill)
        for worker in workers:
            worker.join()
            assert worker.exitcode == 0
    ((count, commits),) = server.sql(f"SELECT count, commits FROM {table}")
    assert commits >= COMMITS
    return int(commits - count)


@pytest.mark.parametrize(
    ("server_kind", "level"),
    [
        ("postgresql18", READ_COMMITTED),
        ("pgbouncer", REPEATABLE_READ),
        ("postgresql", SERIALIZABLE),
    ],
)
def test_processes_that_stall_lose_no_update(backend: PostgreSQLLockServer, level: str) -> None:
    assert lost_updates(backend, level, is_fenced=True) == 0


@pytest.mark.parametrize("server_kind", ["postgresql18"])
def test_processes_that_stall_lose_updates_without_the_check(backend: PostgreSQLLockServer) -> None:
    assert any(lost_updates(backend, READ_COMMITTED, is_fenced=False) for _ in range(5))


# --- planted faults


_ROW_LOCK = "FOR UPDATE (NOWAIT|SKIP LOCKED)"
_GATE = r"pg_try_advisory_xact_lock\(fencedlock\.gate_v1\([\w.]+\)\)"
_UPDATE = r"UPDATE fencedlock\.locks SET(.*?)WHERE[^;]*;"

FAULTS = {
    "a grant without FOR UPDATE": Fault(
        [Edit("grant_v1", _ROW_LOCK, "")],
        REPEATABLE_READ,
        lambda shop: test_a_check_after_the_next_grant_is_refused(shop, "expired"),
    ),
    "a fast grant without FOR UPDATE": Fault(
        [Edit("grant_free_v1", _ROW_LOCK, "")],
        SERIALIZABLE,
        lambda shop: test_a_check_after_the_next_grant_is_refused(shop, "released"),
    ),
    "a hand-off that ignores checked transactions": Fault(
        [Edit("grant_free_v1", _GATE, "true")],
        READ_COMMITTED,
        test_a_waiter_that_polls_before_the_commit_keeps_waiting,
    ),
    "FOR UPDATE after the token is written": Fault(
        [
            Edit("grant_v1", _ROW_LOCK, ""),
            Edit(
                "save_v1",
                _UPDATE,
                r"\g<0> PERFORM FROM fencedlock.locks WHERE key = l.key FOR UPDATE;",
            ),
        ],
        REPEATABLE_READ,
        lambda shop: test_a_check_waits_for_an_uncommitted_grant_and_is_refused(shop, "expired"),
    ),
    "a grant that ignores checked transactions": Fault(
        [Edit("take_gate_v1", _GATE, "true")],
        READ_COMMITTED,
        lambda shop: test_the_next_holder_waits_for_the_commit_and_reads_the_write(shop, "expired"),
    ),
    "a fast grant that ignores checked transactions": Fault(
        [Edit("grant_free_v1", _GATE, "true")],
        READ_COMMITTED,
        lambda shop: test_the_next_holder_waits_for_the_commit_and_reads_the_write(
            shop, "released"
        ),
    ),
    "a check that ignores the transaction of its grant": Fault(
        [Edit("check_v1", r"hold\.granted_in IS NOT NULL", "false")],
        REPEATABLE_READ,
        test_a_reacquired_token_passes_elsewhere_only_after_the_commit,
    ),
    "a grant in one of two open transactions": Fault(
        [Edit("checks_of_v1", r"count\(\*\) = 1", "true")],
        READ_COMMITTED,
        test_a_second_checked_transaction_prevents_reacquiring,
    ),
    "a check that trusts a rewritten table": Fault(
        [Edit("refuse_rewritten_v1", "IF NOT FOUND", "IF false")],
        REPEATABLE_READ,
        check_after_a_grant_and_a_rewrite,
    ),
    "a check without the end of the lease": Fault(
        [Edit("check_exclusive_v1", r"l\.until_us > [\w.]+\(\)", "l.claim IS NOT NULL")],
        READ_COMMITTED,
        lambda shop: test_a_hold_that_has_ended_is_refused_without_a_next_holder(shop, "expired"),
    ),
}


@only_directly
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.expensive(cases=3)
def test_a_scenario_catches_each_planted_fault(backend: PostgreSQLLockServer, fault: str) -> None:
    planted = FAULTS[fault]
    with closing(Shop(planted.planted_in(backend), planted.level)) as shop:
        caught = r"DID NOT RAISE|assert not True"
        with pytest.raises((AssertionError, pytest.fail.Exception), match=caught):
            planted.scenario(shop)
