"""SQLiteFence: transaction modes, reads before the check, and automatic rollbacks."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing import _sqlite_guard as sqlite_guard
from fencedlock.fencing.sqlite import SQLiteFence
from tests.fencing.stores import STORES, Store

pytestmark = pytest.mark.smoke

OLD, NEW = FencingToken("accounts/a", 5), FencingToken("accounts/a", 6)
FENCE = SQLiteFence()


@pytest.fixture
def connect(tmp_path: Path) -> Any:
    made: list[sqlite3.Connection] = []

    def open_it(**settings: Any) -> sqlite3.Connection:
        made.append(sqlite3.connect(tmp_path / "a.db", timeout=0.1, **settings))
        return made[-1]

    first = open_it()
    first.execute("PRAGMA journal_mode = WAL")
    FENCE.create(first)
    first.execute("CREATE TABLE accounts (id TEXT PRIMARY KEY, balance INTEGER)")
    first.execute("INSERT INTO accounts VALUES ('a', 0)")
    first.commit()
    yield open_it
    for connection in made:
        connection.close()


@pytest.mark.parametrize("level", ["", "IMMEDIATE", "DEFERRED"])
def test_check_works_in_an_implicit_sqlite3_transaction(
    connect: Callable[..., sqlite3.Connection], level: str
) -> None:
    connection, other = connect(isolation_level=level), connect(isolation_level=None)
    FENCE.check(connection, NEW)  # the first statement begins the transaction
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        other.execute("BEGIN IMMEDIATE")
    connection.commit()
    with pytest.raises(StaleTokenError):
        FENCE.check(connection, OLD)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="sqlite3's autocommit came with Python 3.12")
def test_check_respects_the_autocommit_attribute(
    connect: Callable[..., sqlite3.Connection],
) -> None:
    connection = connect(autocommit=False)
    FENCE.check(connection, NEW)
    connection.commit()
    with pytest.raises(ConfigurationError, match="BEGIN IMMEDIATE"):
        FENCE.check(connect(autocommit=True), FencingToken("b", 1))


def test_a_snapshot_conflict_is_reported_as_a_read_before_the_check(
    connect: Callable[..., sqlite3.Connection],
) -> None:
    ours, theirs = connect(isolation_level=None), connect(isolation_level=None)
    ours.execute("BEGIN")
    ours.execute("SELECT balance FROM accounts").fetchall()
    theirs.execute("UPDATE accounts SET balance = 1")
    with pytest.raises(ConfigurationError, match=r"read data before the check.*BEGIN IMMEDIATE"):
        FENCE.check(ours, NEW)


def test_check_works_with_custom_row_and_text_factories(
    connect: Callable[..., sqlite3.Connection],
) -> None:
    connection = connect()
    connection.row_factory = lambda _, row: {"row": row}
    connection.text_factory = bytes
    FENCE.check(connection, NEW)
    with pytest.raises(StaleTokenError):
        FENCE.check(connection, OLD)
    with pytest.raises(ConfigurationError, match="guarded by lock 'accounts/a'"):
        FENCE.check(connection, FencingToken("b", 9), "accounts/a")


def test_the_token_column_rejects_text(connect: Callable[..., sqlite3.Connection]) -> None:
    with pytest.raises(sqlite3.IntegrityError):
        connect().execute("INSERT INTO fences VALUES ('x', 'many', NULL)")


@pytest.mark.parametrize("table", ["", "a b", 'x"', "1x", "a..b", 5])
def test_invalid_table_names_are_rejected(table: str) -> None:
    with pytest.raises(ConfigurationError, match="only letters"):
        SQLiteFence(table)


def test_the_fence_table_may_be_in_an_attached_database(
    connect: Callable[..., sqlite3.Connection], tmp_path: Path
) -> None:
    connection = connect()
    connection.execute("ATTACH ? AS side", (str(tmp_path / "b.db"),))
    fence = SQLiteFence("side.Fences")
    fence.create(connection)
    fence.check(connection, NEW)
    with pytest.raises(StaleTokenError):
        fence.check(connection, OLD)
    assert repr(fence) == "SQLiteFence('side.Fences')"


WRITE = "UPDATE accounts SET balance = balance + 1"
CONFLICT = "INSERT OR ROLLBACK INTO accounts (id, balance) VALUES ('a', 0)"
MODES: list[dict[str, object]] = [{"isolation_level": each} for each in ("", "IMMEDIATE", None)]
if sys.version_info >= (3, 12):
    MODES += [{"autocommit": True}, {"autocommit": False}]
Open = Callable[..., sqlite3.Connection]


def conflict(connection: sqlite3.Connection) -> None:
    connection.execute(CONFLICT)


def trigger(connection: sqlite3.Connection) -> None:
    connection.execute("CREATE TRIGGER t DELETE ON accounts BEGIN SELECT RAISE(ROLLBACK, ''); END")
    connection.execute("DELETE FROM accounts")


def full_disk(connection: sqlite3.Connection) -> None:
    connection.execute("PRAGMA max_page_count = 20")
    connection.execute("INSERT INTO accounts VALUES ('b', ?)", [bytes(200_000)])


def interrupt(connection: sqlite3.Connection) -> None:
    connection.create_function("stop", 0, connection.interrupt)
    connection.execute("UPDATE accounts SET balance = stop()")


def check_and_undo(
    connection: sqlite3.Connection,
    token: FencingToken = OLD,
    undo: Callable[[sqlite3.Connection], None] = conflict,
) -> None:
    if not connection.in_transaction:
        connection.execute("BEGIN")
    FENCE.check(connection, token)
    connection.execute(WRITE)  # from now on the statement is cached
    with pytest.raises(sqlite3.Error):
        undo(connection)
    assert not connection.in_transaction


@pytest.mark.parametrize("undo", [conflict, trigger, full_disk, interrupt])
@pytest.mark.parametrize("mode", MODES, ids=str)
def test_writes_fail_after_sqlite_has_rolled_back(
    connect: Open, mode: dict[str, object], undo: Callable[[sqlite3.Connection], None]
) -> None:
    connection = connect(**mode)
    for write in (WRITE, f"-- a\n/* b */ WITH c AS (SELECT 1) {WRITE}", "DROP TABLE accounts"):
        check_and_undo(connection, OLD, undo)
        for _ in range(2):
            assert connection.execute("SELECT balance FROM accounts").fetchall() == [(0,)]
            with pytest.raises(sqlite3.OperationalError, match="readonly"):
                connection.execute(write)
        connection.execute("ROLLBACK")
    connection.execute(WRITE)


@pytest.mark.parametrize("store_name", [name for name in STORES if "sqlite" in name])
def test_writes_fail_after_an_automatic_rollback_with_every_driver(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.begin()
    store.check(OLD)
    with pytest.raises(Exception, match="UNIQUE"):
        store.run(CONFLICT)
    open_store("sqlite3", store.database).update(NEW, lambda _: None)
    for _ in range(2):
        with pytest.raises(Exception, match=r"readonly|whole transaction again"):
            store.run(WRITE)
    store.rollback()
    store.run(WRITE)
    assert store.read() == 2


@pytest.mark.parametrize("store_name", [name for name in STORES if name.endswith("-sqlite")])
def test_an_orm_commit_fails_after_an_automatic_rollback(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.begin()
    store.check(OLD)
    with pytest.raises(Exception, match="UNIQUE"):
        store.run(CONFLICT)
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.commit()
    if not store_name.startswith("django"):  # Django's atomic block has already ended.
        store.rollback()
    store.update(OLD, lambda _: None)
    store.run(WRITE)


@pytest.mark.parametrize("was_refused", [False, True])
@pytest.mark.parametrize("level", ["", None])
def test_a_transaction_can_be_retried_after_an_automatic_rollback(
    connect: Open, level: str | None, was_refused: bool
) -> None:
    connection = connect(isolation_level=level)
    check_and_undo(connection)
    if was_refused:
        with pytest.raises(sqlite3.OperationalError):
            connection.executescript(WRITE)
    if level is None:
        connection.execute("BEGIN IMMEDIATE")
    with connection:
        FENCE.check(connection, OLD)
        connection.execute(WRITE)
    assert connect().execute("SELECT balance FROM accounts").fetchall() == [(1,)]


@pytest.mark.parametrize("other", [{"lock": "audit"}, {"resource": "audit"}], ids=str)
def test_a_different_check_does_not_replace_a_rolled_back_check(
    connect: Open, other: dict[str, str]
) -> None:
    connection = connect()
    with fencedlock.connect("memory://") as client, client.RLock("undone twice") as token:
        second = FencingToken(other.get("lock", token.lock), token.value)
        check_and_undo(connection, token)
        with pytest.raises(ConfigurationError, match="whole transaction again"):
            FENCE.check(connection, second, other.get("resource"))
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            connection.execute(WRITE)
        with connection:
            FENCE.check(connection, token)
            FENCE.check(connection, second, other.get("resource"))
            connection.execute(WRITE)
    assert connect().execute("SELECT balance FROM accounts").fetchall() == [(1,)]


def test_a_multithreaded_connection_gets_no_python_callbacks(connect: Open) -> None:
    """Guards against a deadlock in sqlite3."""
    connection = connect(check_same_thread=False)
    FENCE.check(connection, NEW)
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        connection.execute(WRITE)
    finally:
        sys.setprofile(None)
    assert set(events) == {"c_call", "c_return"}
    with pytest.raises(StaleTokenError):
        FENCE.check(connection, OLD)


def test_is_open_to_threads_probes_each_connection_only_once(
    connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, own = connect(check_same_thread=False), connect()
    for _ in range(2):
        assert sqlite_guard.is_open_to_threads(shared)
        assert not sqlite_guard.is_open_to_threads(own)
        monkeypatch.setattr(sqlite_guard, "_admits_another_thread", None)


def test_release_reports_a_lost_lock_with_a_multithreaded_connection(connect: Open) -> None:
    connection = connect(check_same_thread=False)
    with fencedlock.connect("memory://") as client, pytest.raises(fencedlock.LockLostError):
        with client.RLock("shared") as token, connection:
            check_and_undo(connection, token)
            client.force_release("shared")
            connection.execute(WRITE)


def test_writes_are_allowed_again_after_the_lock_is_released(connect: Open) -> None:
    connection = connect()
    with fencedlock.connect("memory://") as client, client.RLock("undone") as token, connection:
        check_and_undo(connection, token)
    connection.execute(WRITE)


@pytest.mark.parametrize("end", ["COMMIT", "end", "ROLLBACK", "RELEASE a"])
def test_an_ordinary_transaction_leaves_the_connection_unchanged(connect: Open, end: str) -> None:
    connection = connect()
    traced: list[str] = []
    connection.set_trace_callback(traced.append)
    references = sys.getrefcount(connection)
    connection.execute("SAVEPOINT a")
    FENCE.check(connection, OLD)
    FENCE.check(connection, NEW)
    with pytest.raises(sqlite3.IntegrityError):
        connection.execute("INSERT INTO accounts VALUES ('a', 0)")  # The transaction stays open.
    for sql in (WRITE, end, WRITE):
        connection.execute(sql)
    assert traced.count(WRITE) == 2
    assert sys.getrefcount(connection) == references


def test_keyboard_interrupt_in_a_trace_callback_aborts_the_statement(connect: Open) -> None:
    def trace(sql: str) -> None:
        if sql == WRITE:
            raise KeyboardInterrupt

    connection = connect()
    connection.set_trace_callback(trace)
    FENCE.check(connection, OLD)
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        connection.execute(WRITE)
