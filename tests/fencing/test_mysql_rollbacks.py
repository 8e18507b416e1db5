"""On MySQL, writes fail after a deadlock, conflict or reconnection rolls back a fence check."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fencedlock import ConfigurationError, FencingToken
from tests.fencing.stores import Store, stores_of

OLD = FencingToken("a", 5)
ADD = "UPDATE accounts SET balance = balance + 1 WHERE id = 'a'"


def deadlock(store: Store, other: Store, then: Callable[[], object] | None = None) -> None:
    rows = ", ".join(f"({number}, 0)" for number in range(1, 51))
    other.run(f"INSERT INTO history VALUES {rows}")  # InnoDB aborts the smaller transaction.
    store.run(ADD)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(other.run, ADD)
        with pytest.raises(Exception, match="1213"):
            then() if then else store.run("SELECT * FROM history FOR UPDATE")
    other.rollback()


def conflict_with_the_snapshot(store: Store, other: Store) -> None:
    store.read()
    other.run("UPDATE accounts SET credit = 1")
    other.commit()
    with pytest.raises(Exception, match="1020"):
        store.run(ADD)


@pytest.mark.parametrize("undo", [deadlock, conflict_with_the_snapshot])
@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_writes_fail_after_an_error_rolls_back_the_check(
    store_name: str, undo: Callable[[Store, Store], None], open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    if undo is not deadlock:
        if not store.run("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"):
            pytest.skip("this server has no innodb_snapshot_isolation")
        store.run("SET innodb_snapshot_isolation = ON")
        store.run("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")  # not Django's default
    store.begin()
    store.check(OLD)
    undo(store, open_store("pymysql", store.database))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.run(ADD)
    store.rollback()
    assert store.read() == 0
    store.update(OLD, lambda _: None)
    assert store.read() == 1


@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_a_connection_works_after_its_commit_was_refused(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.begin()
    store.check(OLD)
    deadlock(store, open_store("pymysql", store.database))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.commit()
    if not store_name.startswith("django"):  # Django's atomic block has already ended.
        store.rollback()
    assert store.read() == 0


@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_every_rolled_back_check_must_be_repeated_before_writing(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store, second = open_store(store_name), FencingToken("b", 5)
    other = open_store("pymysql", store.database)
    store.begin()
    store.check(OLD)
    other.check(second)
    deadlock(store, other, lambda: store.check(second))
    for token in (second, OLD):
        with pytest.raises(ConfigurationError, match="whole transaction again"):
            store.run(ADD)
        store.check(token)
    store.run(ADD)
    store.commit()
    assert store.read() == 1


@pytest.mark.parametrize("store_name", ["pymysql", "mysqlclient"])
def test_writes_fail_after_a_deadlock_in_a_later_result_set(
    store_name: str, open_store: Callable[..., Any]
) -> None:
    store = open_store(store_name)
    store.run("CREATE PROCEDURE p() BEGIN SELECT 1; DELETE FROM history; END")
    store.check(OLD)
    with store.connection.cursor() as cursor:
        other = open_store("pymysql", store.database)
        deadlock(store, other, lambda: (cursor.execute("CALL p()"), cursor.nextset()))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.run(ADD)
    store.run("/* a tracer's comment */ ROLLBACK")
    store.run(ADD)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("store_name", ["pymysql", "mysqlclient", "mysql-connector"])
def test_writes_fail_after_a_reconnection(store_name: str, open_store: Callable[..., Any]) -> None:
    store = open_store(store_name)
    store.check(OLD)
    open_store("pymysql", store.database).run(f"KILL {store.run('SELECT CONNECTION_ID()')[0][0]}")
    store.connection.ping(True)
    with pytest.raises(ConfigurationError, match="reconnection"):
        store.run(ADD)
