"""Fences keep all their safeguards under a tracer, and behind proxies and pools."""

import gc
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
from opentelemetry.instrumentation.pymysql import PyMySQLInstrumentor
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
from sqlalchemy import create_engine
from wrapt import ObjectProxy

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from fencedlock.fencing.sqlite import SQLiteFence
from tests.fencing.stores import ADD, Store, assert_write_is_refused, sqlalchemy_url
from tests.support.fixture_types import Connect
from tests.support.wrappers import WRAPPERS

OpenStore = Callable[..., Any]

OLD = FencingToken("a", 5)
NEW = FencingToken("a", 6)


def assert_stale_tokens_are_rejected(store: Store) -> None:
    store.update(NEW, lambda _: None)
    with pytest.raises(StaleTokenError):
        store.update(OLD, lambda _: None)
    assert store.read() == 1


def assert_an_unnoticed_rollback_is_refused(store: Store) -> None:
    store.begin()
    store.check(OLD)
    store.run("ROLLBACK")  # as the server does by itself after a deadlock
    assert_write_is_refused(store)


@pytest.fixture
def tracing() -> Iterator[None]:
    """OpenTelemetry's instrumentation, which hands out proxies in place of connections."""
    instrumentors: list[Any] = [SQLite3Instrumentor(), PyMySQLInstrumentor()]
    for each in instrumentors:
        each.instrument()
    yield
    for each in instrumentors:
        each.uninstrument()


@pytest.mark.usefixtures("tracing")
class TestUnderATracer:
    @pytest.mark.parametrize("store_name", ["sqlite3", "pymysql"])
    def test_the_tracer_hands_out_a_proxy(self, store_name: str, open_store: OpenStore) -> None:
        assert type(open_store(store_name).connection).__module__.startswith("opentelemetry")

    @pytest.mark.parametrize(
        "store_name",
        [
            "sqlite3",
            "aiosqlite",
            "pymysql",
            "sqlalchemy-sqlite",
            "sqlalchemy-mysql",
            "django-sqlite",
        ],
    )
    def test_a_stale_token_is_rejected(self, store_name: str, open_store: OpenStore) -> None:
        assert_stale_tokens_are_rejected(open_store(store_name))

    @pytest.mark.parametrize("store_name", ["pymysql", "sqlalchemy-mysql"])
    def test_the_commit_is_confirmed(self, store_name: str, open_store: OpenStore) -> None:
        assert_an_unnoticed_rollback_is_refused(open_store(store_name))

    @pytest.mark.parametrize("store_name", ["sqlalchemy-sqlite", "django-sqlite"])
    def test_a_statement_after_an_automatic_rollback_is_refused(
        self, store_name: str, open_store: OpenStore
    ) -> None:
        store = open_store(store_name)
        store.begin()
        store.check(OLD)
        store.run("ROLLBACK")
        with pytest.raises(ConfigurationError, match="whole transaction again"):
            store.run(ADD)
        store.rollback()

    @pytest.mark.parametrize("store_name", ["sqlite3", "sqlalchemy-sqlite"])
    def test_a_check_outside_a_transaction_is_refused(
        self, store_name: str, open_store: OpenStore
    ) -> None:
        with pytest.raises(ConfigurationError, match="outside of a transaction"):
            open_store(store_name).check(OLD)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    "store_name", ["psycopg", "psycopg2", "asyncpg", "sqlite3", "aiosqlite", "mysql-connector"]
)
def test_a_wrapped_connection_rejects_a_stale_token(
    store_name: str, wrapper: str, open_store: OpenStore
) -> None:
    store = open_store(store_name)
    store.connection = WRAPPERS[wrapper](store.connection)
    assert_stale_tokens_are_rejected(store)


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_the_commit_of_a_wrapped_connection_is_confirmed(
    wrapper: str, open_store: OpenStore
) -> None:
    store = open_store("pymysql")
    store.connection = WRAPPERS[wrapper](store.connection)
    assert_an_unnoticed_rollback_is_refused(store)


@pytest.mark.parametrize("store_name", ["psycopg", "sqlalchemy-postgresql"])
def test_the_lock_fence_accepts_a_proxy(
    store_name: str, open_store: OpenStore, connect: Connect, name: str
) -> None:
    store = open_store(store_name)
    proxy = ObjectProxy(store.connection if store_name == "psycopg" else store.session)
    client = connect("memory://")
    with fencedlock.Lock(name, client=client) as token:
        PostgreSQLLockFence(client).check(proxy, token)
    with pytest.raises(StaleTokenError):
        PostgreSQLLockFence(client).check(proxy, token)


@pytest.fixture(params=["dbutils", "sqlalchemy", "mysql-connector"])
def pool(request: pytest.FixtureRequest, open_store: OpenStore) -> Iterator[Callable[[], Any]]:
    """A function that returns a store whose connection is the only one of a pool."""
    import pymysql
    from dbutils.pooled_db import PooledDB
    from mysql.connector.pooling import MySQLConnectionPool

    database = open_store("pymysql").database
    engine = create_engine(sqlalchemy_url("mysql", database, "pymysql"))
    borrow: Callable[[], Any] = engine.raw_connection
    if request.param == "dbutils":
        borrow = PooledDB(pymysql, **database).connection
    elif request.param == "mysql-connector":
        options = {**database, "collation": "utf8mb4_general_ci"}
        borrow = MySQLConnectionPool(pool_name="test", pool_size=1, **options).get_connection
    store = open_store("pymysql", database)
    own = store.connection

    def next_user() -> Any:
        store.connection = None  # This drops the previous user's connection.
        gc.collect()
        store.connection = borrow()
        return store

    yield next_user
    store.connection.close()
    store.connection = own
    engine.dispose()


def test_a_pooled_connection_has_all_safeguards(pool: Callable[[], Any]) -> None:
    store = pool()
    assert_an_unnoticed_rollback_is_refused(store)
    assert_stale_tokens_are_rejected(store)


def test_a_check_does_not_affect_the_next_user_of_a_pool(pool: Callable[[], Any]) -> None:
    store = pool()
    store.check(OLD)
    store.connection.close()
    store = pool()
    store.run(ADD)
    store.commit()
    assert store.read() == 1


@pytest.mark.parametrize("pool", ["dbutils"], indirect=True)
def test_a_pooled_connection_that_was_dropped_in_a_cycle_remains_usable(
    pool: Callable[[], Any],
) -> None:
    store = pool()
    store.check(OLD)
    store.run(ADD)
    store.connection.cycle = store.connection
    store = pool()
    store.rollback()
    store.commit()
    assert store.read() == 0


@pytest.mark.parametrize("pool", ["dbutils"], indirect=True)
def test_the_commit_is_refused_after_a_pool_has_reconnected_silently(
    pool: Callable[[], Any], open_store: OpenStore
) -> None:
    store = pool()
    store.check(OLD)
    open_store("pymysql", store.database).run(f"KILL {store.run('SELECT CONNECTION_ID()')[0][0]}")
    assert_write_is_refused(store)


def test_an_object_that_claims_to_have_every_attribute_is_refused() -> None:
    connection: object = mock.MagicMock()
    with pytest.raises(TypeError, match="pass a connection"):
        SQLiteFence().check(connection, OLD)
