"""A program can call ``create()`` at each start, with only the privileges of ``check()``."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import pytest

from fencedlock import ConfigurationError, FencingToken
from fencedlock.fencing.mysql import MySQLFence
from tests.fencing.stores import Database, Django, MySQLConnector, Store, stores_of

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)
COLUMNS = "(resource, token, lock_name, raised_at)"


def as_new_user(owner: Store, columns: str = "") -> Database:
    """Return the login of a new user who may check tokens and read the accounts."""
    user = f"app_{uuid4().hex[:12]}"
    owner.begin()
    owner.run(f"CREATE USER {user}")
    owner.run(f"GRANT SELECT {columns}, INSERT {columns}, UPDATE {columns} ON fences TO {user}")
    owner.run(f"GRANT SELECT ON accounts TO {user}")
    owner.commit()
    return {**owner.database, "user": user}


def create(store: Store) -> None:
    if isinstance(store, Django):  # Its own method runs the migration instead.
        store.fence.create(store.alias)
    else:
        store.create()


@pytest.mark.parametrize("columns", ["", COLUMNS], ids=["table", "columns"])
@pytest.mark.parametrize("store_name", stores_of("mysql", "postgresql"))
def test_create_needs_only_the_privileges_of_check_if_the_table_exists(
    store_name: str, columns: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name, as_new_user(open_store(store_name), columns))
    create(store)
    store.begin()
    store.check(OLD)
    store.commit()


@pytest.mark.parametrize("store_name", stores_of("sqlite"))
def test_create_writes_nothing_to_sqlite_if_the_table_exists(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.run("PRAGMA query_only = ON")
    create(store)


@pytest.mark.parametrize("store_name", ["pymysql", "psycopg"])
def test_a_user_who_may_not_create_a_missing_table_is_told_the_privilege(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    owner = open_store(store_name)
    store = open_store(store_name, as_new_user(owner))
    owner.run("DROP TABLE fences")
    if owner.database_kind == "postgresql":  # Before version 15, every role has this privilege.
        owner.run("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    owner.commit()
    with pytest.raises(ConfigurationError, match="GRANT CREATE"):
        store.create()


def test_create_takes_no_snapshot_before_the_first_check_on_mysql(
    open_store: Callable[..., Store],
) -> None:
    earlier = open_store("pymysql")
    with closing(MySQLConnector(earlier.database)) as later:
        later.fence.create(later.connection)
        earlier.update(OLD, at=lambda _: None)
        later.check(NEW)
        assert later.read() == 1


def test_concurrent_and_repeated_calls_work_with_raise_on_warnings(
    new_database: Callable[[str], Database],
) -> None:
    database = new_database("mysql")
    barrier = threading.Barrier(4)

    def start_program() -> None:
        with closing(MySQLConnector(database)) as store:
            store.connection.raise_on_warnings = True
            barrier.wait(60)
            for number in [*range(5)] * 2:
                MySQLFence(f"fences_{number}").create(store.connection)

    with ThreadPoolExecutor(barrier.parties) as pool:
        for program in [pool.submit(start_program) for _ in range(barrier.parties)]:
            program.result()
