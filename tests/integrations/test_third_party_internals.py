"""Adapters for private APIs of other packages work, or raise a clear error if an API is gone."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from types import SimpleNamespace
from typing import Any
from unittest import mock

import aiosqlite
import pytest
from django.core.cache.backends.redis import RedisCache
from mysql.connector.connection import MySQLConnection
from mysql.connector.pooling import MySQLConnectionPool, PooledMySQLConnection

from fencedlock import ConfigurationError
from fencedlock.compat import redis_lock
from fencedlock.compat._python_redis_lock import Lock as OriginalLock
from fencedlock.contrib.django import _primary_of
from fencedlock.fencing._drivers.sqlite import call_in_aiosqlite_thread
from fencedlock.fencing.mysql import MySQLFence


def test_a_function_gets_the_sqlite3_connection_in_the_thread_of_aiosqlite() -> None:
    threads = []

    def use(connection: sqlite3.Connection, sql: str) -> None:
        connection.execute(sql)
        threads.append(threading.current_thread())

    async def main() -> None:
        async with aiosqlite.connect(":memory:") as connection:
            await call_in_aiosqlite_thread(connection, use, "SELECT 1")

    asyncio.run(main())
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


def test_an_incompatible_aiosqlite_is_reported() -> None:
    with pytest.raises(ConfigurationError, match="this version of aiosqlite"):
        asyncio.run(call_in_aiosqlite_thread(SimpleNamespace(), print))


def test_the_connection_behind_a_pool_of_mysql_connector_is_found() -> None:
    connection = MySQLConnection()
    pooled = PooledMySQLConnection(MySQLConnectionPool(pool_name="test"), connection)
    assert MySQLFence()._driver_of(pooled).raw() is connection


def test_an_incompatible_pool_of_mysql_connector_is_reported() -> None:
    pooled = type("PooledMySQLConnection", (), {"__module__": "mysql.connector.pooling"})()
    with pytest.raises(ConfigurationError, match="this version of mysql-connector"):
        MySQLFence()._driver_of(pooled).raw()


def test_the_primary_of_a_django_cache_is_found() -> None:
    cache = RedisCache("redis://primary,redis://replica", {})
    assert _primary_of(cache, "key").connection_pool.connection_kwargs["host"] == "primary"


def test_an_incompatible_django_cache_is_reported() -> None:
    with pytest.raises(ConfigurationError, match="can't find the Redis client"):
        _primary_of(SimpleNamespace(), "key")


def test_the_internals_of_python_redis_lock_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    # The original class would keep the scripts of the mock for all later tests.
    monkeypatch.setattr(OriginalLock, "register_scripts", lambda _: None)
    server = mock.MagicMock()
    lock = redis_lock.Lock(server, "orders", strict=False)
    key = redis_lock._key_of(lock)
    assert key.server is server
    assert key.name == "lock:orders"


def test_an_incompatible_python_redis_lock_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def init(self: Any, *_: object) -> None:
        self._client = None

    monkeypatch.setattr(OriginalLock, "__init__", init)
    with pytest.raises(ConfigurationError, match="has no _name:"):
        redis_lock.Lock(None, "orders")
