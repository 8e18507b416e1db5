"""Drivers for SQLite: sqlite3 and aiosqlite."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Driver, Gives, Style


class SQLite3Driver(Driver):
    """A connection of sqlite3."""

    style = Style.NAMED
    begin_hint = "begin a transaction with BEGIN IMMEDIATE"

    def in_transaction(self) -> bool:
        return bool(self.connection.in_transaction)

    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        cursor = self.connection.cursor(sqlite3.Cursor)
        cursor.row_factory = None
        try:
            # SQLite completes a statement only when all of its rows have been fetched.
            rows = cursor.execute(sql, parameters or {}).fetchall()
        finally:
            cursor.close()
        return rows[0] if gives is Gives.ROW and rows else None


class AiosqliteDriver(SQLite3Driver):
    """A connection of aiosqlite."""

    is_async = True

    async def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        async with self.connection.cursor() as cursor:
            cursor.row_factory = None
            await cursor.execute(sql, parameters or {})
            rows = await cursor.fetchall()
        return rows[0] if gives is Gives.ROW and rows else None


async def call_in_aiosqlite_thread(
    connection: Any, function: Callable[..., None], *arguments: object
) -> None:
    """Call ``function(sqlite3_connection, *arguments)`` in the thread of an aiosqlite connection.

    aiosqlite has no public way to do this, so this is the one place that uses its private names.
    """
    try:
        execute = connection._execute  # noqa: SLF001 - adapter for aiosqlite
        sqlite3_connection = connection._conn  # noqa: SLF001 - adapter for aiosqlite
    except AttributeError as error:
        raise ConfigurationError(
            f"SQLiteFence does not support this version of aiosqlite ({error}): upgrade "
            "fencedlock, or install an older aiosqlite"
        ) from error
    await execute(function, sqlite3_connection, *arguments)
