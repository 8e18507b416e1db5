"""MySQLFence, for MySQL and MariaDB through PyMySQL, mysqlclient or mysql-connector."""

from __future__ import annotations

import inspect
import re
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, ClassVar

from fencedlock._errors import ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.fencing.sql import Driver, Gives, Mistake, SQLFence, Statement, Steps, parts_of

IN_TRANSACTION = 1
"""The bit SERVER_STATUS_IN_TRANS of the protocol: a transaction is open."""


class PyMySQLDriver(Driver):
    """A connection of PyMySQL."""

    begin_words = "turn autocommit off, or begin one (START TRANSACTION, connection.begin())"

    def in_transaction(self) -> bool | None:
        return bool(self.connection.server_status & IN_TRANSACTION)

    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        with self.cursor() as cursor:
            cursor.execute(sql, parameters)
            return cursor.fetchone() if gives is Gives.ROW else None

    def cursor(self) -> Any:
        """Return a cursor that gives plain rows, whatever kind the connection's own cursors are."""
        from pymysql.cursors import Cursor

        return self.connection.cursor(Cursor)


class MySQLClientDriver(PyMySQLDriver):
    """A connection of mysqlclient, which can't tell in autocommit mode if a transaction is open."""

    def in_transaction(self) -> bool | None:
        return None if self.connection.get_autocommit() else True

    def cursor(self) -> Any:
        from MySQLdb.cursors import Cursor

        return self.connection.cursor(Cursor)


class MySQLConnectorDriver(PyMySQLDriver):
    """A connection of mysql-connector-python."""

    def in_transaction(self) -> bool | None:
        return bool(self.connection.in_transaction)

    def raw(self) -> Any:
        return getattr(self.connection, "_cnx", self.connection)  # a pool lends a wrapper

    def cursor(self) -> Any:
        return self.connection.cursor(buffered=True, raw=False, dictionary=False)


class MySQLFence(SQLFence):
    """A table of fences in MySQL 5.7 or MariaDB 10.4 or newer, with InnoDB.

    The connections are those of PyMySQL, mysqlclient or mysql-connector. The isolation levels
    REPEATABLE READ, which is the default, and READ COMMITTED both work. The first plain read of a
    REPEATABLE READ transaction fixes what the transaction sees. If that read comes before the
    check, or if the transaction is begun by ``START TRANSACTION WITH CONSISTENT SNAPSHOT``, updates
    get lost. Only MariaDB with ``innodb_snapshot_isolation`` reports that.

    A deadlock rolls back the whole transaction, with its check. After that, the connection raises
    ConfigurationError for each statement and for ``commit()``, until a rollback, or until all its
    checks have passed again.

    A statement that commits by itself, as DDL and ``begin()`` do, ends the protection by the check.
    When the first check of a new resource is rolled back, transactions that wait for it may get a
    deadlock (1213). Run the whole transaction again then.

    Names are stored and compared as bytes. ``SELECT CONVERT(resource USING utf8mb4), token FROM
    fences`` shows them as text. ``create`` commits the open transaction, as every DDL does here.
    """

    drivers: ClassVar[Mapping[tuple[str, str], type[Driver]]] = {
        ("pymysql", "Connection"): PyMySQLDriver,
        ("MySQLdb", "Connection"): MySQLClientDriver,
        ("mysql", "MySQLConnectionAbstract"): MySQLConnectorDriver,
        ("mysql", "PooledMySQLConnection"): MySQLConnectorDriver,
    }
    mistakes: ClassVar[Mapping[Any, Mistake]] = {
        1146: Mistake.NO_TABLE,
        1054: Mistake.NO_COLUMN,
        1305: Mistake.NO_TRANSACTION,
        1020: Mistake.READ_BEFORE,
        1142: Mistake.NO_RIGHTS,
        1290: Mistake.READ_ONLY,
        1792: Mistake.READ_ONLY,
    }
    quote: ClassVar[str] = "`"

    def ddl(self) -> str:
        return (
            f"CREATE TABLE IF NOT EXISTS {self._table} (\n"
            "    resource VARBINARY(2600) NOT NULL PRIMARY KEY,\n"
            "    token BIGINT NOT NULL,\n"
            "    lock_name VARBINARY(2600)\n"
            ") ENGINE=InnoDB"
        )

    def check_steps(self, token: FencingToken, resource: str) -> Steps:
        # Names are sent in hexadecimal, so that connections with different character sets see the
        # same row. The count of affected rows does not tell whether the token was taken, so the row
        # is read back under its lock.
        names = {"resource": resource.encode().hex(), "lock": token.lock.encode().hex()}
        # Galera lets only changed rows collide, and an equal token is no change. So the statement
        # names the row twice: it makes the token negative, and then positive again.
        row = "(UNHEX(:resource), -1 - :token, UNHEX(:lock))"
        yield Statement(
            f"INSERT INTO {self._table} (resource, token, lock_name) VALUES {row}, {row} "
            "ON DUPLICATE KEY UPDATE token = -1 - IF(token >= 0 AND (lock_name IS NULL OR "
            "lock_name = UNHEX(:lock)), GREATEST(token, :token), token), lock_name = "
            "COALESCE(lock_name, UNHEX(:lock))",
            {**names, "token": int(token)},
        )
        stored, lock_hex = yield Statement(
            f"SELECT token, HEX(lock_name) FROM {self._table} WHERE resource = UNHEX(:resource) "
            "FOR UPDATE",
            names,
            Gives.ROW,
        )
        lock_name = bytes.fromhex(
            lock_hex if isinstance(lock_hex, str) else bytes(lock_hex).decode()
        ).decode()
        if lock_name != token.lock or int(stored) != int(token):
            raise self.refused(token, resource, stored, lock_name)

    def steps(self, driver: Driver, token: FencingToken, resource: str) -> Steps:
        guard = _Guard.of(driver.raw())
        guard.is_checking = True  # the transaction may begin anew with this check
        try:
            yield from super().steps(driver, token, resource)
        finally:
            guard.is_checking = False
        guard.passed((self.table, resource), token)

    def run(self, driver: Driver, steps: Steps) -> None:
        with closing(steps):  # so that the guard learns at once of a check that has failed
            super().run(driver, steps)

    def early_read_steps(self) -> Generator[Statement, Any, str | None]:
        (found,) = yield Statement(
            "SELECT GROUP_CONCAT(DISTINCT IF(object_schema = 'performance_schema', '', "
            "object_name)) FROM performance_schema.metadata_locks JOIN "
            "performance_schema.threads ON thread_id = owner_thread_id WHERE object_type = 'TABLE' "
            "AND processlist_id = CONNECTION_ID()",
            {},
            Gives.ROW,
        )
        if found is None:  # it does not even list the tables of this statement
            raise ConfigurationError(
                "strict=True needs performance_schema.metadata_locks, which this server does not "
                "fill: start it with --performance-schema and "
                "--performance-schema-instrument=wait/lock/metadata/sql/mdl=ON"
            )
        tables = set(found.split(",")) - {""}
        return None if parts_of(self.table)[-1] in tables else ", ".join(sorted(tables))

    def probe_steps(self) -> Steps:
        """Make and release a savepoint, which fails if no transaction is open.

        Outside of a transaction a savepoint is gone as soon as it is made.
        """
        yield Statement("SAVEPOINT fencedlock_check")
        yield Statement("RELEASE SAVEPOINT fencedlock_check")

    def code_of(self, error: Exception) -> Any:
        return error.args[0] if error.args else None


_UNDOING = {1020, 1205, 1206, 1213, 2006, 2013}
"""The errors that may roll back the whole transaction: a conflict with the snapshot, a timeout
(with ``innodb_rollback_on_timeout``), a full lock table, a deadlock, and a lost connection.
"""

# The methods of connections, by the names of PyMySQL, aiomysql, mysqlclient and mysql-connector.
_ENDING = ("commit", "rollback", "begin", "reset_session")
_ASKING = ("query", "cmd_query", "cmd_query_iter", "cmd_stmt_execute")
_READING = ("store_result", "next_result", "get_rows")
_CONTROL = re.compile(
    r"(?s)(?:\s|/\*.*?\*/)*+"
    r"(rollback(?:\s+work)?\s+to|rollback|commit|begin(?!\s+not)|start\s+transaction)\b"
)


class _Guard:
    """Refuses statements after the server has rolled a check back, as PostgreSQL does by itself.

    The drivers have no hooks. So it wraps methods of this one connection until its transaction
    ends.
    """

    def __init__(self, connection: Any) -> None:
        self.is_checking = False
        self._connection: Callable[[], Any] = weakref.ref(connection)
        self._checks: dict[object, FencingToken] = {}
        self._undone: dict[object, str] = {}
        """The checks that have to pass again, each with what has undone it."""

    @classmethod
    def of(cls, connection: Any) -> _Guard:
        """Return the guard of the connection's transaction, or a new one."""
        commit: Any = getattr(connection, "commit", None)
        return commit.args[0] if isinstance(commit, _Guarded) else cls(connection)

    def passed(self, check: object, token: FencingToken) -> None:
        """Guard this check from now on."""
        self._checks[check] = token
        self._undone.pop(check, None)
        connection = self._connection()
        own = getattr(connection, "__dict__", None)  # a driver in C has none
        for name in (*_ENDING, *_ASKING, *_READING, "connect", "ping"):
            method = getattr(type(connection), name, None)
            if own is not None and method is not None:
                call = _Guard._await if inspect.iscoroutinefunction(method) else _Guard._call
                own.setdefault(name, _Guarded(call, self, name, method))

    @staticmethod
    def end(connection: Any) -> None:
        """Give a connection its own methods back."""
        for name, value in list(getattr(connection, "__dict__", {}).items()):
            if isinstance(value, _Guarded):
                del connection.__dict__[name]  # mysqlclient refuses delattr

    def _call(self, name: str, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        if name == "commit" and self._undone:
            self._connection().rollback()
        with self._guarding(name, args):
            return method(self._connection(), *args, **kwargs)

    async def _await(self, name: str, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        if name == "commit" and self._undone:
            await self._connection().rollback()
        with self._guarding(name, args):
            return await method(self._connection(), *args, **kwargs)

    @contextmanager
    def _guarding(self, name: str, args: tuple[Any, ...]) -> Iterator[None]:
        sql = args[0] if args else ""
        text = sql[:500].decode("latin-1") if isinstance(sql, bytes | bytearray) else str(sql)[:500]
        control = _CONTROL.match(text.lower())
        words = control[1].split() if control else [name]
        if self._undone and not self.is_checking and words[0] in ("commit", *_ASKING):
            check, cause = next(iter(self._undone.items()))
            token = self._checks[check]
            raise ConfigurationError(
                f"{cause} may have undone the check of token {token}: roll back, and run the whole "
                "transaction again, beginning with its check",
                lock=token.lock,
                token=token,
            )
        if name in ("connect", "ping") or words[-1] == "to":
            session_id = getattr(self._connection(), "thread_id", int)
            before, undone = session_id(), self._undone
            self._undone = {}  # these may ask more
            try:
                yield
                undone |= self._undone
                if name == "connect" or session_id() != before:
                    undone = dict.fromkeys(self._checks, "a reconnection")
                elif name != "ping":
                    undone = {}  # a savepoint can be returned to only if its transaction lives
            finally:
                self._undone = undone
            return
        if words[0] in (*_ENDING, "start"):
            self.end(self._connection())
        try:
            yield
        except Exception as error:
            if error.args and isinstance(error.args[0], int) and error.args[0] in _UNDOING:
                self._undone = dict.fromkeys(self._checks, f"error {error.args[0]}")
            raise


class _Guarded(partial[Any]):
    """A method of a connection that a guard has wrapped."""
