"""The rows of ``Semaphore`` and ``RWLock`` on PostgreSQL: consistency, expiry and durability."""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.backends.postgresql.calls import (
    EXCLUSIVE,
    HOUR_US,
    NEVER_US,
    READ,
    SECOND_US,
    WEEK_US,
    WRITE,
    Calls,
)
from tests.backends.postgresql.databases import Database, NewPostgreSQL, require_standby, url_of
from tests.backends.postgresql.helpers import QUIET, age, crash, names
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.proxy import LOSE_REPLY
from tests.support.waiting import eventually, is_free

# --- random operations


def assert_consistent(calls: Calls, checked_tokens: set[int]) -> None:
    holds = calls.rows("SELECT token, permits, slots, state, until_us FROM fencedlock.holders")
    ((count, permits, taken, has_writer, soonest_us, claim),) = calls.rows(
        "SELECT holders, permits, taken::text, has_writer, soonest_us, claim FROM fencedlock.locks"
    )
    slots = sorted(slot for hold in holds for slot in hold[2])
    assert slots == [slot for slot, bit in enumerate(taken) if bit == "1"]
    assert (count, permits) == (len(holds), len(slots))
    assert max(slots, default=0) < 4
    assert has_writer == (WRITE in [hold[1] for hold in holds])
    assert len(holds) == 1 or not has_writer
    assert claim is None or not holds
    assert checked_tokens <= {hold[0] for hold in holds}
    assert (soonest_us is None) == (not holds)
    for *_, state, until_us in holds:
        assert soonest_us <= (until_us if state in {"held", "delayed"} else 0)


class RandomClients:
    """Sends requests in any order, repeats old ones, and checks tokens in open transactions."""

    def __init__(self, calls: Calls, transactions: list[Any], seed: int) -> None:
        self.calls = calls
        self.random = random.Random(seed)
        self.checked: dict[Any, set[int]] = {db: set() for db in transactions}
        self.requests: list[tuple[int | None, int]] = []
        self.grants: list[tuple[str, str]] = [("nobody", "1")]
        self.replies: Counter[str] = Counter()

    def acquire(self, kinds: list[tuple[int | None, int]]) -> None:
        if self.requests and self.random.random() < 0.4:
            number = self.recent_claim()
        else:
            number = len(self.requests)
            self.requests.append(self.random.choice(kinds))
        permits, limit = self.requests[number]
        mode = self.random.choice(["try", "try", "join"])
        reply = self.calls.acquire(f"c/{number}", permits, limit=limit, mode=mode)
        self.replies[reply[0]] += 1
        if reply[0] == "granted":
            self.grants.append((f"c/{number}", reply[2]))

    def recent_claim(self) -> int:
        return self.random.choice(range(len(self.requests))[-6:])

    def check_or_commit(self, claim: str) -> None:
        db = self.random.choice(list(self.checked))
        held = self.calls.rows(
            "SELECT token, slots[1] FROM fencedlock.holders "
            f"WHERE claim = '{claim}' AND state = 'held' AND until_us > fencedlock.now_v1()"
        )
        if held:
            db.execute("SELECT fencedlock.check_v1('k', %s, 0, %s)", held[0])
            self.checked[db].add(held[0][0])
            self.replies["checked"] += 1
        else:
            db.commit()
            self.checked[db].clear()

    def do_something_else(self) -> None:
        calls, choice = self.calls, self.random.choice
        claim, grant = choice(self.grants[-3:])
        actions = [
            *[lambda: calls.release(claim, grant)] * 2,
            lambda: calls.release(claim, grant, delay_us=SECOND_US),
            lambda: calls.renew(claim, grant, choice([5, 20]) * SECOND_US),
            lambda: calls.withdraw(f"c/{self.recent_claim()}"),
            lambda: calls.call(f"force_release_v1('k', {grant}, false, {NEVER_US})"),
            lambda: calls.step_clock(choice([-3, 1, 4, 11]) * SECOND_US),
            *[lambda: self.check_or_commit(claim)] * 2,
        ]
        choice(actions)()


KINDS: dict[str, list[tuple[int | None, int]]] = {
    "semaphore": [(1, 3), (1, 4), (1, 4), (2, 4), (3, 3)],
    "rwlock": [(READ, 0), (READ, 0), (READ, 0), (WRITE, 0)],
    "mixed": [(1, 4), (2, 4), (READ, 0), (WRITE, 0), (EXCLUSIVE, 0)],
}


@pytest.mark.parametrize("kinds", KINDS)
def test_the_lock_row_matches_the_holder_rows_after_random_operations(
    kinds: str, calls: Calls, database: Database
) -> None:
    with ExitStack() as stack:
        transactions = [stack.enter_context(database.connect(autocommit=False)) for _ in range(2)]
        calls.connection.execute(  # The jumps of the clock would make the transactions look frozen.
            "CREATE OR REPLACE FUNCTION fencedlock.terminate_frozen_v1(p_key text, p_token bigint, "
            "p_gate bigint, p_ended_us bigint, p_lease_us bigint, p_has_expired boolean) "
            "RETURNS boolean LANGUAGE sql AS 'SELECT false'"
        )
        clients = RandomClients(calls, transactions, seed=56)
        for step in range(1500):
            if step % 3 == 0:
                clients.acquire(KINDS[kinds])
            else:
                clients.do_something_else()
            assert_consistent(calls, set().union(*clients.checked.values()))
    assert min(clients.replies[each] for each in ("granted", "busy", "waiting", "checked")) > 5


# --- repeated and late requests


def test_a_repeated_request_gets_the_same_slots(calls: Calls) -> None:
    first = calls.acquire("a", 2, limit=4)
    assert calls.acquire("a", 2, limit=4)[:6] == first[:6]
    assert calls.release("a", first[2]) == ["released"]
    assert calls.acquire("b", 4, limit=4)[0] == "granted"
    assert calls.release("a", first[2]) == ["repeated"]
    assert calls.renew("a", first[2])[0] == "lost"
    assert calls.acquire("c", 1, limit=4)[0] == "busy"


@pytest.mark.parametrize("ending", ["release", "withdraw"])
def test_a_tombstone_refuses_a_late_request(ending: str, calls: Calls) -> None:
    grant = calls.acquire("a", 1, limit=2)[2]
    if ending == "release":
        calls.release("a", grant, tombstone_us=NEVER_US)
    else:
        calls.withdraw("a", NEVER_US)
    assert calls.acquire("a", 1, limit=2)[0] == "gone"
    assert calls.acquire("b", 2, limit=2)[0] == "granted"


def test_a_reader_starts_over_if_its_grant_has_expired_without_a_response(
    database: Database, connect: Connect
) -> None:
    """The expired hold lingers, because a checked transaction has the same token."""
    client = connect(database.url())
    with (
        closing(database.server.proxy()) as link,
        ThreadPoolExecutor(1) as pool,
        database.connect(autocommit=False) as db,
    ):
        url = database.url(host="127.0.0.1", port=str(link.port), sslmode="disable")
        reader = fencedlock.RWLock("x", client=connect(url, socket_timeout=60)).read
        with fencedlock.RWLock("x", client=client).read as token:
            PostgreSQLLockFence(client).check(db, token)
            link.rule = lambda request: LOSE_REPLY if link.is_call(request, "acquire") else None
            visited = pool.submit(visit, reader)
            eventually(lambda: len(client.inspect("x").holders) == 2)
        database.sql("UPDATE fencedlock.holders SET until_us = until_us - %s", [HOUR_US])
        database.sql("UPDATE fencedlock.locks SET soonest_us = soonest_us - %s", [HOUR_US])
        link.rule = lambda _: None
        link.cut()
        assert visited.result() >= token


# --- expiry and the clock


def test_a_lost_permit_stays_taken_for_the_lock_delay(calls: Calls) -> None:
    grant = calls.acquire("a", 1, limit=1)[2]
    for _ in range(2):
        assert calls.release("a", grant, delay_us=60 * SECOND_US) == ["released"]
    assert calls.renew("a", grant)[0] == "lost"
    calls.step_clock(59 * SECOND_US)
    assert calls.acquire("b", 1, limit=1)[0] == "busy"
    calls.step_clock(SECOND_US)
    reply = calls.acquire("b", 1, limit=1)
    assert (reply[0], reply[4]) == ("granted", "1")  # abandoned


def test_the_lock_delay_lengthens_the_lease_on_the_server(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url(), ttl=600, lock_delay=600)
    with fencedlock.Semaphore("x", client=client).permit() as permit:
        permit.renew()
        assert client.inspect("x").remaining > 900
    assert is_free(client, "x")


@pytest.mark.parametrize("held_for_us", [0, 2 * HOUR_US])
@pytest.mark.parametrize("step_us", [-HOUR_US, HOUR_US])
def test_a_step_of_the_clock_neither_lowers_tokens_nor_prolongs_a_lease(
    held_for_us: int, step_us: int, calls: Calls
) -> None:
    grant = calls.acquire("dead", 1, limit=1)[2]
    calls.renew("dead", grant, held_for_us + SECOND_US)
    calls.step_clock(held_for_us)
    calls.renew("dead", grant)
    assert calls.acquire("early", 1, limit=1)[0] == "busy"
    calls.step_clock(step_us)
    calls.acquire("next", 1, limit=1)
    calls.step_clock(10 * SECOND_US if step_us < 0 else 0)
    reply = calls.acquire("next", 1, limit=1)
    assert reply[0] == "granted"
    assert int(reply[2]) > int(grant)


@pytest.mark.parametrize("kind", ["semaphore", "rwlock"])
def test_one_request_ends_thousands_of_expired_holds(kind: str, start: NewPostgreSQL) -> None:
    """There are more holds than PostgreSQL's shared lock table has entries."""
    server = start(max_connections="10", max_locks_per_transaction="10")
    permits, limit = (1, 5000) if kind == "semaphore" else (READ, 0)
    with server.connect(prepare_threshold=None) as connection:
        calls = Calls(connection)
        for batch in range(30):
            calls.rows(
                f"SELECT fencedlock.acquire_v1('k', NULL, '{batch}/' || n, 'h', 'try', NULL, 9, 0, "
                f"false, 9, NULL, 0, {NEVER_US}, 0, '{kind}', {permits}, {limit}) "
                "FROM generate_series(1, 100) AS n"
            )
        assert calls.rows("SELECT holders FROM fencedlock.locks") == [(3000,)]
        calls.step_clock(SECOND_US)
        assert calls.acquire("next", permits or WRITE, limit=limit)[0] == "granted"
        assert_consistent(calls, set())
        assert calls.rows("SELECT claim FROM fencedlock.holders") == [("next",)]


def test_an_acquire_that_expires_a_hold_returns_the_waiters_to_notify(
    calls: Calls, database: Database
) -> None:
    """The request itself must not notify, because its transaction may wait for the disk."""
    with database.connect() as listener:
        listener.execute("SELECT pg_advisory_lock(7)")
        calls.acquire("dead", WRITE, lease_us=SECOND_US)
        for claim in "abc":
            calls.acquire(claim, READ, mode="join", bell=7)
        calls.step_clock(SECOND_US)
        listener.execute("LISTEN fencedlock_7")
        reply = calls.acquire("a", READ, mode="stay", bell=7)
        database.sql("NOTIFY fencedlock_7, 'end'")
        assert [each.payload for each in listener.notifies(stop_after=1)] == ["end"]
    assert (reply[0], reply[-4:]) == ("granted", ["notify", "b", "notify", "c"])


@pytest.mark.parametrize("permits", [EXCLUSIVE, WRITE])
@pytest.mark.parametrize("is_forced", [False, True])
def test_a_repeated_durable_release_returns_the_waiter_to_notify(
    permits: int | None, is_forced: bool, calls: Calls, database: Database
) -> None:
    """The response to the first request may be lost."""
    with database.connect() as listener:
        listener.execute("SELECT pg_advisory_lock(7)")
        grant = calls.acquire("a", permits)[2]
        calls.acquire("b", permits, mode="join", bell=7)
        function = "release_v1" if permits is EXCLUSIVE else "release_shared_v1"
        call = f"{function}('k', NULL, 'a', {grant}, 0, NULL, 0, true, {NEVER_US})"
        if is_forced:
            call = f"force_release_v1('k', {grant}, true, {NEVER_US})"
        for _ in range(2):
            assert calls.call(call)[-2:] == ["notify", "b"]


# --- crashes and failovers


@pytest.mark.parametrize("kind", ["permit", "reader"])
def test_a_crash_loses_no_grant_renewal_or_release(
    kind: str, start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(synchronous_commit="off", **QUIET)
    client, other = connect(server.url, ttl=3600), connect(server.url, ttl=3600)
    lock, first = (
        fencedlock.Semaphore("x", 2, client=each).permit()
        if kind == "permit"
        else fencedlock.RWLock("x", client=each).read
        for each in (client, other)
    )
    first.acquire()
    server.stop_background_writes()
    lock.acquire()
    crash(server)
    assert [each.token_number for each in client.inspect("x").holders] == [
        int(first.token),
        int(lock.token),
    ]
    server.stop_background_writes()
    lock.renew(7200)
    crash(server)
    assert client.inspect("x").holders[1].remaining > 3600
    for holders_left, each in ((1, lock), (0, first)):
        server.stop_background_writes()
        each.release()
        crash(server)
        eventually(lambda left=holders_left: len(client.inspect("x").holders) == left)  # type: ignore[misc]


def test_a_release_that_wakes_a_waiter_survives_a_crash(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    client = connect(server.url, ttl=3600)
    with server.connect() as listener, fencedlock.Semaphore("x", client=client):
        listener.execute("SELECT pg_advisory_lock(7)")
        server.sql(  # This waiter never retries. Its grant would make the release durable too.
            "SELECT fencedlock.acquire_v1('fencedlock/x', NULL, 'w', 'h', 'join', NULL, 9, 0, "
            f"false, {HOUR_US}, 7, 0, {NEVER_US}, 0, 'semaphore', 1, 1)"
        )
        server.stop_background_writes()
    crash(server)
    eventually(lambda: not client.inspect("x").holders)


def test_a_synchronous_standby_takes_over_with_the_holders_and_their_waiters(
    start: NewPostgreSQL, connect: Connect
) -> None:
    primary = start()
    standby = primary.standby()
    require_standby(primary)
    eventually(lambda: primary.sql("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))
    client, other = (connect(url_of(primary, standby), ttl=3600) for _ in range(2))
    semaphore, rw = (
        fencedlock.Semaphore("s", 2, client=client),
        fencedlock.RWLock("rw", client=client),
    )
    with ThreadPoolExecutor() as threads, semaphore.permit() as staying:
        with semaphore.permit() as leaving, rw.read as read_token:
            permit_token = leaving.token
            wanted: list[Any] = [
                fencedlock.Semaphore("s", 2, client=other),
                fencedlock.RWLock("rw", client=other).write,
            ]
            waiters = [threads.submit(visit, lock) for lock in wanted]
            eventually(lambda: client.inspect("s").waiters and client.inspect("rw").waiters)
            primary.kill()
            standby.promote()
            for lock in (staying, leaving, rw.read):
                lock.renew()
            assert [each.slots for each in client.inspect("s").holders] == [(0,), (1,)]
            assert not any(waiter.done() for waiter in waiters)
        assert waiters[0].result(60) > permit_token
        assert waiters[1].result(60) > read_token


# --- replaced, removed and locked rows


def test_the_holds_survive_the_replacement_of_the_row(calls: Calls) -> None:
    first = calls.acquire("first", 1, limit=2)[2]
    ((era,),) = calls.rows("SELECT era FROM fencedlock.locks")
    calls.connection.execute("UPDATE fencedlock.locks SET grants = 99")
    assert calls.acquire("second", 1, limit=2)[0] == "granted"
    assert calls.rows(f"SELECT era > {era} FROM fencedlock.locks") == [(True,)]
    assert_consistent(calls, set())
    assert calls.acquire("third", 1, limit=2)[0] == "busy"
    assert calls.release("first", first) == ["released"]


def test_only_idle_names_are_removed(database: Database, connect: Connect) -> None:
    client = connect(database.url(), ttl=3600)
    with fencedlock.Semaphore("idle", client=client):
        pass
    permits = {
        name: fencedlock.Semaphore(name, client=client).permit()
        for name in ("held", "dead", "checked")
    }
    for permit in permits.values():
        permit.acquire()
    with database.connect(autocommit=False) as db:
        PostgreSQLLockFence(client).check(db, permits["checked"].token)
        database.sql("UPDATE fencedlock.holders SET until_us = 0 WHERE key NOT LIKE '%%/held'")
        age(database, HOUR_US)
        visit(fencedlock.RLock("new", client=client))
        assert names(database) == {"held", "dead", "checked", "new"}
        age(database, WEEK_US)
        visit(fencedlock.RLock("newer", client=client))
        assert names(database) == {"held", "checked", "newer"}
        assert len(database.sql("SELECT claim FROM fencedlock.holders")) == 2
    for permit in permits.values():
        with suppress(fencedlock.LockLostError):
            permit.release()


def test_a_locked_row_of_one_hold_does_not_block_the_other_holds(
    calls: Calls, database: Database
) -> None:
    import psycopg

    locked = calls.acquire("locked", 1, limit=2)[2]
    with database.connect(autocommit=False) as blocker:
        blocker.execute("SELECT FROM fencedlock.holders FOR UPDATE")
        for call in (calls.renew, calls.release):
            with pytest.raises(psycopg.errors.LockNotAvailable, match="could not obtain lock"):
                call("locked", locked)
        other = calls.acquire("other", 1, limit=2)[2]
        assert calls.renew("other", other)[0] == "renewed"
        assert calls.release("other", other) == ["released"]
        blocker.rollback()
    assert calls.release("locked", locked) == ["released"]
    assert_consistent(calls, set())


# --- reusing a name for another kind of lock


def test_a_name_changes_its_kind_only_after_its_checked_transactions(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    locks: list[Any] = [
        fencedlock.Semaphore("x", client=client),
        fencedlock.RLock("x", client=client),
        fencedlock.RWLock("x", client=client).read,
    ]
    tokens = []
    for lock, successor in zip(locks, [*locks[1:], locks[0]], strict=True):
        with database.connect(autocommit=False) as db:
            with lock as token:
                PostgreSQLLockFence(client).check(db, token)
            with pytest.raises(fencedlock.ConfigurationError, match="currently in use as a"):
                visit(successor)
            db.commit()
            tokens += [int(token), int(visit(successor))]
    assert tokens == sorted(set(tokens))


def test_a_new_name_is_not_refused_while_an_undone_grant_still_has_its_gate(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    visit(fencedlock.RLock("creates the schema", client=client))
    is_waiting = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    with ThreadPoolExecutor(1) as pool, database.connect(autocommit=False) as db:
        db.execute("SELECT pg_advisory_xact_lock(fencedlock.gate_v1('fencedlock/x'))")
        visited = pool.submit(visit, fencedlock.RWLock("x", client=client).read)
        eventually(lambda: visited.done() or db.execute(is_waiting).rowcount)
        db.rollback()
        assert visited.result().lock == "x"


@pytest.mark.parametrize("old_permits", [EXCLUSIVE, WRITE])
def test_an_old_snapshot_does_not_miss_a_change_of_the_kind(
    old_permits: int | None, calls: Calls, database: Database
) -> None:
    import psycopg

    token = calls.acquire("old", old_permits, lease_us=HOUR_US)[2]
    with database.connect() as db:
        db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        calls.step_clock(HOUR_US)
        assert calls.acquire("new", 1, limit=1)[0] == "granted"
        with pytest.raises(psycopg.errors.SerializationFailure):
            db.execute(f"SELECT fencedlock.check_v1('k', {token})")


@pytest.mark.parametrize(("permits", "limit"), [(1, 2), (READ, 0), (WRITE, 0)])
def test_a_late_renewal_does_not_revive_an_expired_hold(permits, limit, calls: Calls) -> None:
    _, _, grant, *_ = calls.acquire("late", permits, limit=limit, lease_us=SECOND_US)
    assert calls.renew("late", grant, SECOND_US)[0] == "renewed"
    calls.step_clock(SECOND_US)
    assert calls.renew("late", grant)[0] == "lost"
