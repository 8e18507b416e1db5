"""MySQLFence on MariaDB: character sets, isolation, cursor classes and concurrent inserts."""

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pymysql
import pymysql.cursors
import pytest

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.mysql import MySQLFence
from tests.fencing.stores import ADD, Database, Store
from tests.support.databases import USES_MYSQL

OLD, NEW = FencingToken("accounts/é", 5), FencingToken("accounts/é", 6)
FENCE = MySQLFence()


@pytest.fixture
def connect(new_database: Callable[[str], Database]) -> Iterator[Callable[..., Any]]:
    database, made = new_database("mysql"), []

    def open_it(**settings: Any) -> Any:
        made.append(pymysql.connect(**database, **settings))  # type: ignore[call-overload]
        return made[-1]

    FENCE.create(open_it())
    yield open_it
    for connection in made:
        connection.close()


def test_connections_with_different_charsets_share_one_fence_row(
    connect: Callable[..., Any],
) -> None:
    latin, utf = connect(charset="latin1"), connect(charset="utf8mb4")
    FENCE.check(latin, NEW)
    latin.commit()
    with pytest.raises(StaleTokenError):
        FENCE.check(utf, OLD)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("mode", ["EMPTY_STRING_IS_NULL", "ORACLE", "ANSI", "TRADITIONAL"])
def test_check_and_prune_work_in_other_sql_modes(
    mode: str, strict: bool, connect: Callable[..., Any]
) -> None:
    if USES_MYSQL and mode in ("EMPTY_STRING_IS_NULL", "ORACLE"):
        pytest.skip("only MariaDB has this mode")
    connection, fence = connect(sql_mode=mode), MySQLFence(strict=strict)
    for token in (OLD, NEW, FencingToken("\x01", 1)):
        fence.check(connection, token)
        connection.commit()
    with pytest.raises(StaleTokenError):
        fence.check(connection, OLD)
    connection.rollback()
    connection.cursor().execute("UPDATE fences SET raised_at = '2020-01-01'")
    connection.commit()
    assert fence.prune(connection, older_than=60) == 2


def test_check_works_with_an_explicit_begin_and_a_dict_cursor(connect: Callable[..., Any]) -> None:
    connection = connect(autocommit=True, cursorclass=pymysql.cursors.DictCursor)
    connection.begin()
    FENCE.check(connection, NEW)
    connection.commit()
    connection.begin()
    with pytest.raises(StaleTokenError):
        FENCE.check(connection, OLD)


def test_a_snapshot_does_not_hide_a_newer_token(connect: Callable[..., Any]) -> None:
    ours, theirs = connect(), connect()
    FENCE.check(theirs, OLD)
    theirs.commit()
    ours.cursor().execute("SELECT * FROM fences")  # in REPEATABLE READ, this takes the snapshot
    FENCE.check(theirs, NEW)
    theirs.commit()
    with pytest.raises(StaleTokenError):
        FENCE.check(ours, OLD)


def test_a_snapshot_conflict_is_reported_as_a_read_before_the_check(
    connect: Callable[..., Any],
) -> None:
    ours, theirs = connect(), connect()
    try:
        ours.cursor().execute("SET innodb_snapshot_isolation = ON")
    except pymysql.err.OperationalError:
        pytest.skip("this server has no innodb_snapshot_isolation")
    FENCE.check(theirs, OLD)
    theirs.commit()
    ours.cursor().execute("SELECT * FROM fences")
    FENCE.check(theirs, NEW)
    theirs.commit()
    with pytest.raises(ConfigurationError, match="read data before the check"):
        FENCE.check(ours, FencingToken("accounts/é", 7))


def test_concurrent_first_checks_of_a_resource_do_not_deadlock(connect: Callable[..., Any]) -> None:
    failed: list[Exception] = []
    connections = [connect() for _ in range(8)]
    barrier = threading.Barrier(8)

    def write(connection: Any) -> None:
        try:
            for round_number in range(10):
                barrier.wait()
                FENCE.check(connection, FencingToken(f"new/{round_number}", 1))
                connection.commit()
        except Exception as error:
            failed.append(error)
            barrier.abort()

    threads = [threading.Thread(target=write, args=[connection]) for connection in connections]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failed


@pytest.mark.parametrize("raw", [False, True])
def test_mysql_connector_in_autocommit_mode_forgets_the_check_of_a_released_lock(
    raw: bool, open_store: Callable[..., Store], name: str
) -> None:
    database = open_store("mysql-connector").database
    store = open_store("mysql-connector", {**database, "autocommit": True, "raw": raw})
    with fencedlock.connect("memory://") as client, fencedlock.RLock(name, client=client) as token:
        store.run("BEGIN")
        store.check(token)
        store.run("ROLLBACK")
    store.run("BEGIN")
    store.run(ADD)
    store.commit()
    assert store.read() == 1
