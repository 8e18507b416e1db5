"""A fence for PostgreSQL, through psycopg, psycopg2 or asyncpg.

The fence can also install triggers that refuse changes to a table without a check.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Mapping
from importlib import resources
from typing import Any, ClassVar, overload

from fencedlock._token import FencingToken
from fencedlock.fencing._drivers.base import AsyncConnection, Driver, Gives, Statement, Steps
from fencedlock.fencing._drivers.postgresql import (
    AsyncpgDriver,
    AsyncPsycopgDriver,
    Psycopg2Driver,
    PsycopgDriver,
)
from fencedlock.fencing.sql import Mistake, SQLFence

__all__ = ["PostgreSQLFence"]


class PostgreSQLFence(SQLFence):
    """A fence table in PostgreSQL 13 or newer.

    It accepts connections of psycopg 3 (blocking or asynchronous), psycopg2 and asyncpg. Use it at
    READ COMMITTED, which is the default. At REPEATABLE READ and SERIALIZABLE, a check that had to
    wait for another holder's transaction fails with a serialization failure (40001), and you must
    retry the whole transaction.
    """

    drivers: ClassVar[Mapping[tuple[str, str], type[Driver]]] = {
        ("psycopg", "Connection"): PsycopgDriver,
        ("psycopg", "AsyncConnection"): AsyncPsycopgDriver,
        ("psycopg2", "connection"): Psycopg2Driver,
        ("asyncpg", "Connection"): AsyncpgDriver,
        ("asyncpg", "PoolConnectionProxy"): AsyncpgDriver,
    }
    mistakes: ClassVar[Mapping[Any, Mistake]] = {
        "42P01": Mistake.NO_TABLE,
        "42703": Mistake.NO_COLUMN,
        "42501": Mistake.NO_RIGHTS,
        "25006": Mistake.READ_ONLY,
    }

    def ddl(self) -> str:
        """Return the ``CREATE TABLE`` statement of the fence table, for use in a migration."""
        return (
            f"CREATE TABLE IF NOT EXISTS {self._table} (\n"
            '    resource text COLLATE "C" PRIMARY KEY,\n'
            "    token bigint NOT NULL,\n"
            "    lock_name text\n"
            ")"
        )

    def create_steps(self) -> Steps:
        """Create the table under an advisory lock.

        Without the lock, two concurrent sessions would conflict in PostgreSQL's catalogue.
        """
        (found,) = yield Statement(
            f"SELECT CAST(to_regclass('{self._table}') AS text)", {}, Gives.ROW
        )
        if found is not None:
            return  # This lets a role that may not create tables call create() too.
        # This is a single statement, because in autocommit mode the lock ends with its statement.
        yield Statement(
            "DO $fencedlock$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('fencedlock')); "
            f"{self.ddl()}; END $fencedlock$"
        )

    def check_steps(self, token: FencingToken, resource: str) -> Steps:
        """Upsert the token, and record the outcome for the triggers of :meth:`protect`."""
        passed = yield Statement(
            f"WITH raised AS ({self.upsert_sql()}) SELECT set_config('fencedlock.passed', "
            "CAST(txid_current() AS text), true) FROM raised",
            {"resource": resource, "token": int(token), "lock": token.lock},
            Gives.ROW,
        )
        if passed is None:
            found = yield Statement(
                "SELECT token, lock_name, set_config('fencedlock.passed', '', true) FROM "
                f"{self._table} WHERE resource = :resource",
                {"resource": resource},
                Gives.ROW,
            )
            raise self.refused(token, resource, *(found or (None, None))[:2])

    def early_read_steps(self) -> Generator[Statement, Any, str | None]:
        """Return the tables that the transaction has used, according to ``pg_locks``."""
        tables, has_checked = yield Statement(
            "SELECT string_agg(DISTINCT CAST(relname AS text), ', '), "
            f"bool_or(relation = to_regclass('{self._table}') AND mode = 'RowExclusiveLock') "
            "FROM pg_locks JOIN pg_class ON pg_class.oid = relation WHERE pid = pg_backend_pid() "
            "AND relation >= 16384 AND relkind IN ('r', 'p', 'm', 'f')",  # no system tables
            {},
            Gives.ROW,
        )
        return None if has_checked else tables

    def code_of(self, error: Exception) -> Any:
        """Return the SQLSTATE of the error."""
        return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)

    # --- enforcement in the database itself

    @overload
    def protect(self, connection: AsyncConnection, table: str) -> Coroutine[Any, Any, None]: ...

    @overload
    def protect(self, connection: Any, table: str) -> None: ...

    def protect(self, connection: Any, table: str) -> Any:
        """Allow only transactions that have passed a :meth:`check` to change the rows of a table.

        This installs triggers, which take effect when the current transaction commits. From then
        on, INSERT, UPDATE, DELETE, TRUNCATE, MERGE and COPY fail in every session with SQLSTATE
        42501 (``insufficient_privilege``), unless the transaction has already passed a check. Any
        passed check opens all protected tables to its transaction.

        The protection covers the table and all of its current partitions and children. It also
        covers partitions that are added later, except for a TRUNCATE of such a partition itself. To
        cover that case, or children that inherit from the table later, call this method again.
        Repeating the call is harmless.

        The triggers guard against forgotten checks, not against malicious users. They do not cover
        DDL (ALTER, ATTACH, DETACH, DROP), or changes that logical replication applies to a
        subscriber.

        Args:
            connection: A connection whose role owns the table. The role also needs CREATE on the
                schema of the fence table, where the trigger function is created. With an
                asynchronous connection, await the result.
            table: The name of the table to protect, optionally with its schema.
        """
        return self._run(self.driver_of(connection), _statements(self.protect_ddl(table)))

    @overload
    def unprotect(self, connection: AsyncConnection, table: str) -> Coroutine[Any, Any, None]: ...

    @overload
    def unprotect(self, connection: Any, table: str) -> None: ...

    def unprotect(self, connection: Any, table: str) -> Any:
        """Undo :meth:`protect`. With an asynchronous connection, await the result."""
        return self._run(self.driver_of(connection), _statements(self.unprotect_ddl(table)))

    def protect_ddl(self, table: str) -> str:
        """Return the statements of :meth:`protect`, for a migration."""
        return self._render("postgresql_protect.sql", table)

    def unprotect_ddl(self, table: str) -> str:
        """Return the statements of :meth:`unprotect`, for a migration."""
        return self._render("postgresql_unprotect.sql", table)

    def _render(self, file: str, table: str) -> str:
        text = (resources.files(__package__) / file).read_text("utf-8")
        function = self._quoted(f"{self.table}_fencedlock_check")
        return text.replace("{function}", function).replace("{table}", self._quoted(table))


def _statements(sql: str) -> Steps:
    yield Statement(sql)
