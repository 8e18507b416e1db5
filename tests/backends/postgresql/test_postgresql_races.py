"""Race conditions in the SQL functions, reproduced by calling the functions step by step."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from fencedlock._backends.postgresql.schema import DDL
from tests.backends.postgresql.calls import HOUR_US, NEVER_US
from tests.support.any_server import shared_server
from tests.support.postgresql_servers import any_postgresql
from tests.support.servers import LockServer
from tests.support.waiting import eventually

NewSession = Callable[[], Any]


@pytest.fixture
def session(_servers: dict[str, LockServer], short_folder: Path) -> Iterator[NewSession]:
    """Opens connections to a new database that has the tables and functions."""
    server = shared_server(_servers, short_folder, any_postgresql())
    name = server.new_database().rpartition("/")[2]
    with ExitStack() as stack:

        def connect() -> Any:
            return stack.enter_context(closing(server.connect(dbname=name)))

        connect().execute(DDL)
        yield connect
    server.sql(f"DROP DATABASE {name} WITH (FORCE)")


def call(connection: Any, function: str) -> list[str]:
    """Call an SQL function, and return its result split into words."""
    return str(connection.execute(f"SELECT fencedlock.{function}").fetchone()[0]).split()


def acquire(
    connection: Any, key: str, claim: str, lease_us: int = HOUR_US, bell: int | str = "NULL"
) -> list[str]:
    return call(
        connection,
        f"acquire_v1('{key}', NULL, '{claim}', 'h', 'join', NULL, {lease_us}, 0, false, "
        f"{min(lease_us, 10**7)}, {bell}, 0, {NEVER_US})",
    )


def try_once(connection: Any, permits: str) -> str:
    """Try the lock "k", and return the first word of the reply."""
    return call(
        connection,
        f"acquire_v1('k', NULL, 'new', 'h', 'try', NULL, {HOUR_US}, 0, false, 1, NULL, 0, "
        f"{NEVER_US}, 0, {permits})",
    )[0]


def release(connection: Any, key: str, claim: str, token: str) -> list[str]:
    arguments = f"'{key}', NULL, '{claim}', {token}, 0, NULL, 0, false, {NEVER_US}"
    return call(connection, f"release_v1({arguments})")


def release_and_age(connection: Any, key: str) -> int:
    """Use a lock, make all names idle and make a sweep due. Return the token."""
    token = acquire(connection, key, "old")[2]
    release(connection, key, "old", token)
    connection.execute(f"UPDATE fencedlock.locks SET until_us = until_us - {HOUR_US}")
    connection.execute("UPDATE fencedlock.sweeps SET due_us = 0")
    return int(token)


def test_a_batch_that_sweeps_does_not_deadlock_with_another_batch(session: NewSession) -> None:
    """Both batches go through their names in order, but the sweep comes across a later name."""
    admin, first, second = session(), session(), session()
    for key in ("m", "y", "z"):
        release(admin, key, "old", acquire(admin, key, "old")[2])
    admin.execute(f"UPDATE fencedlock.locks SET until_us = until_us - {HOUR_US}")
    admin.execute("UPDATE fencedlock.sweeps SET due_us = 0")

    def finish_first() -> list[str]:
        reply = acquire(first, "m", "first-m")
        first.execute("COMMIT")
        return reply

    second.execute("BEGIN")
    acquire(second, "m", "second-m")
    first.execute("BEGIN")
    acquire(first, "a", "first-a")  # a new name, which starts a sweep
    with ThreadPoolExecutor(1) as thread:
        finishing = thread.submit(finish_first)
        eventually(lambda: admin.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        assert acquire(second, "z", "second-z")[0] == "granted"
        second.execute("COMMIT")
        assert finishing.result()[0] == "waiting"
    keys = admin.execute("SELECT key FROM fencedlock.locks ORDER BY key").fetchall()
    assert keys == [("a",), ("m",), ("z",)]


def test_the_row_of_a_new_name_is_written_once(session: NewSession) -> None:
    acquire(session(), "earlier", "earlier")
    connection = session()
    with connection.transaction():
        assert acquire(connection, "k", "claim")[0] == "granted"
        written = connection.execute(
            "SELECT n_tup_ins, n_tup_upd FROM pg_stat_xact_user_tables WHERE relname = 'locks'"
        )
        assert written.fetchall() == [(1, 0)]


def acquire_before_commit(session: NewSession, other: Any) -> list[str]:
    """Request the lock "k", and commit the other session while the request waits for it."""
    admin = session()
    with ThreadPoolExecutor(1) as thread:
        reply = thread.submit(acquire, session(), "k", "late")
        eventually(lambda: admin.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        other.execute("COMMIT")
        return reply.result()


def test_only_one_of_two_first_claims_gets_a_new_name(session: NewSession) -> None:
    first = session()
    acquire(first, "earlier", "earlier")
    first.execute("BEGIN")
    assert acquire(first, "k", "first")[0] == "granted"
    assert acquire_before_commit(session, first)[0] == "waiting"


def test_a_name_that_is_being_swept_gets_a_higher_token(session: NewSession) -> None:
    sweeper = session()
    token = release_and_age(sweeper, "k") + HOUR_US  # as if the clock had been set back
    sweeper.execute(f"UPDATE fencedlock.locks SET token = {token}")
    sweeper.execute("BEGIN; SET CONSTRAINTS ALL IMMEDIATE")
    acquire(sweeper, "new", "sweeper")
    assert sweeper.execute("SELECT key FROM fencedlock.locks").fetchall() == [("new",)]
    assert int(acquire_before_commit(session, sweeper)[2]) > token


def test_a_short_grant_after_a_blocker_notifies_the_next_waiter(
    session: NewSession,
) -> None:
    """Otherwise the waiter would sleep until its next keepalive, even if the new holder died."""
    requests, checked, listener = session(), session(), session()
    listener.execute("LISTEN fencedlock_7; SELECT pg_advisory_lock(7)")
    token = acquire(requests, "k", "holder")[2]
    acquire(requests, "k", "short", lease_us=5 * 10**6, bell=7)
    acquire(requests, "k", "long", bell=7)
    with checked.transaction():
        call(checked, f"check_v1('k', {token})")
        release(requests, "k", "holder", token)
    assert acquire(requests, "k", "short", lease_us=5 * 10**6, bell=7)[0] == "granted"
    requests.execute("NOTIFY fencedlock_7, 'end'")
    payloads = []
    with closing(listener.notifies(timeout=60)) as notifications:
        while "end" not in payloads:
            payloads.append(next(notifications).payload)
    assert payloads == ["short", "long", "end"]


def test_a_raised_floor_holds_if_the_clock_is_set_back_before_the_next_grant(
    session: NewSession,
) -> None:
    connection = session()
    now_us = int(*call(connection, "now_v1()"))
    call(connection, f"raise_floor_v1('k', NULL, {now_us + HOUR_US}, {NEVER_US})")
    connection.execute(
        "CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql "
        f"AS 'SELECT {now_us - 10**6}'"
    )
    assert int(acquire(connection, "k", "claim")[2]) > now_us + HOUR_US


@pytest.mark.parametrize("permits", ["'lock', -1, 0", "'semaphore', 1, 1", "'rwlock', -1, 0"])
@pytest.mark.parametrize("state", ["swept", "released", "expired"])
def test_a_try_waits_for_an_operation_that_has_freed_the_mutex_but_not_the_gate(
    state: str, permits: str, session: NewSession
) -> None:
    """The server frees the locks of an ending transaction one by one, in any order."""
    admin, ending = session(), session()
    if state == "released":
        release(admin, "k", "old", acquire(admin, "k", "old")[2])
    elif state == "expired":
        acquire(admin, "k", "old", lease_us=1)
    ending.execute("BEGIN; SELECT pg_advisory_xact_lock(fencedlock.gate_v1('k'))")
    with ThreadPoolExecutor(1) as thread:
        reply = thread.submit(try_once, session(), permits)
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        eventually(lambda: reply.done() or admin.execute(waiting).fetchall())
        ending.execute("COMMIT")
        assert reply.result() == "granted"


@pytest.mark.parametrize(
    ("permits", "expected"), [("'lock', -1, 0", "busy"), ("'semaphore', 1, 1", "refused")]
)
def test_a_try_neither_waits_for_a_checked_transaction_nor_becomes_a_blocker(
    permits: str, expected: str, session: NewSession
) -> None:
    """As a blocker, it would make the next try fail after the checked transaction has ended."""
    admin, checked, trying = session(), session(), session()
    token = acquire(admin, "k", "old")[2]
    with trying.transaction():
        with checked.transaction():
            call(checked, f"check_v1('k', {token})")
            release(admin, "k", "old", token)
            assert try_once(trying, permits) == expected
        assert admin.execute("SELECT pid FROM fencedlock.blockers").fetchall() == []


def test_the_release_of_an_expired_permit_does_not_look_like_a_check(session: NewSession) -> None:
    """If that release is rolled back, a try can get the mutex before the release has ended."""
    admin, releasing = session(), session()
    grant = call(
        admin,
        f"acquire_v1('k', NULL, 'old', 'h', 'try', NULL, 1, 0, false, 1, NULL, 0, {NEVER_US}, 0, "
        "'semaphore', 1, 1)",
    )[2]
    with releasing.transaction():  # This part of a release takes no mutex.
        call(releasing, f"release_permit_v1('k', 'old', {grant}, fencedlock.now_v1(), false)")
        assert call(admin, f"is_checked_v1('k', {grant})") == ["False"]
