"""Registers in real stores. Contenders write to them under a lock and behind a fence."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import psycopg
from psycopg import errors

from fencedlock import FencingToken
from fencedlock._backends.postgresql.keys import key_of
from fencedlock._token import split_slot
from fencedlock.fencing.postgresql import PostgreSQLFence
from fencedlock.fencing.sqlite import SQLiteFence


class RefusedError(Exception):
    """The store did not accept the write in time, and has done nothing."""


class UnconfirmedError(Exception):
    """The connection to the store has failed, so the write may or may not have been committed."""


class Register(Protocol):
    """A value with a version for each lock, in one store. Each thread has an object of its own."""

    def check_and_read(self, token: FencingToken) -> tuple[int, str]:
        """In the open transaction, check the token, and then read version and value."""

    def write(self, lock: str, version: int, value: str) -> None: ...

    def transaction(self) -> contextlib.AbstractContextManager[Any]: ...

    def prepare(self) -> None:
        """Make the tables."""

    def close(self) -> None: ...


CREATE = (
    "CREATE TABLE IF NOT EXISTS registers "
    "(lock TEXT PRIMARY KEY, version BIGINT NOT NULL, value TEXT NOT NULL)"
)


class SQLRegister:
    """The common part of the two stores. They differ only in the placeholder for a parameter and in
    how a transaction begins.
    """

    parameter: str

    def __init__(self, connection: Any, fence: Any) -> None:
        self._connection = connection
        self._fence = fence
        self._read = f"SELECT version, value FROM registers WHERE lock = {self.parameter}"
        self._write = (
            f"INSERT INTO registers VALUES ({self.parameter}, {self.parameter}, {self.parameter}) "
            "ON CONFLICT (lock) DO UPDATE SET version = excluded.version, value = excluded.value"
        )

    def prepare(self) -> None:
        self._connection.execute(self._fence.ddl())
        self._connection.execute(CREATE)

    def close(self) -> None:
        self._connection.close()

    def check_and_read(self, token: FencingToken) -> tuple[int, str]:
        self._fence.check(self._connection, token)
        return self.read(token.lock)

    def read(self, lock: str) -> tuple[int, str]:
        return self._connection.execute(self._read, (lock,)).fetchone() or (0, "")

    def write(self, lock: str, version: int, value: str) -> None:
        self._connection.execute(self._write, (lock, version, value))


class SQLiteRegister(SQLRegister):
    parameter = "?"

    def __init__(self, path: str) -> None:
        super().__init__(sqlite3.connect(path, timeout=2, isolation_level=None), SQLiteFence())

    def prepare(self) -> None:
        self._connection.execute("PRAGMA journal_mode=WAL")
        super().prepare()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        try:
            self._connection.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            raise RefusedError(str(error)) from error
        try:
            yield
        except BaseException:
            self._connection.execute("ROLLBACK")
            raise
        self._connection.execute("COMMIT")


class PostgreSQLRegister(SQLRegister):
    parameter = "%s"

    def __init__(self, settings: dict[str, Any]) -> None:
        options = "-c lock_timeout=2000 -c synchronous_commit=off"
        super().__init__(
            psycopg.connect(**settings, options=options, autocommit=True), PostgreSQLFence()
        )

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        try:
            with self._connection.transaction():
                yield
        except errors.LockNotAvailable as error:
            raise RefusedError(str(error)) from error


class LockDatabaseRegister(SQLRegister):
    """A register in the database of the locks, which the nemeses break too.

    Its fence is ``check_v1``. Nothing locks the register's row between the read and the write, so
    an update is lost if the next holder gets the lock before a checked transaction has ended.
    Each slot of a semaphore has a row of its own.
    """

    parameter = "%s"

    def __init__(self, url: str) -> None:
        super().__init__(None, None)
        self._url = url
        self._warnings: list[str] = []

    def prepare(self) -> None:
        """Do nothing, because the target makes the table."""

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def check_and_read(self, token: FencingToken) -> tuple[int, str]:
        name, slot = split_slot(token.lock)
        self._connection.execute(
            "SELECT fencedlock.check_v1(%s, %s, p_slot => %s)",
            (key_of("fencedlock", name), int(token), slot),
        )
        return self.read(token.lock)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        try:
            if self._connection is None:
                self._connection = psycopg.connect(self._url, prepare_threshold=None)
                self._connection.add_notice_handler(self._note_warning)
            yield
            self._warnings.clear()
            self._connection.commit()
        except (psycopg.OperationalError, errors.IdleInTransactionSessionTimeout) as error:
            self.close()
            raise UnconfirmedError(str(error)) from error
        except psycopg.Error as error:
            self.close()
            # psycopg raises this if the session is terminated right after the result of BEGIN.
            if isinstance(error, psycopg.InternalError) and "received 2 results" in str(error):
                raise UnconfirmedError(str(error)) from error
            if error.sqlstate != "FL001":
                raise
            raise RefusedError(str(error)) from error
        # If its wait for the standby is cancelled, a commit succeeds with a warning.
        if self._warnings:
            raise UnconfirmedError(self._warnings[0])

    def _note_warning(self, warning: errors.Diagnostic) -> None:
        self._warnings.append(str(warning.message_primary))


LOCK_DATABASE = "lock database"

REGISTERS: dict[str, Callable[[Any], Register]] = {
    "sqlite": SQLiteRegister,
    "postgresql": PostgreSQLRegister,
    LOCK_DATABASE: LockDatabaseRegister,
}
"""Maps the name of each register to its class, which takes the arguments to connect with."""
