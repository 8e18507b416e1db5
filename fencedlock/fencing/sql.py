"""What the fences of all SQL databases share: checks, and drivers that run their statements.

A check is a generator of statements, and independent of any driver. A driver runs the statements,
either synchronously or in an event loop.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, ClassVar, overload

from fencedlock._errors import ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import (
    NO_TRANSACTION,
    accepted,
    checked_resource,
    other_lock,
    parts_of,
    stale_token,
)
from fencedlock.fencing._drivers.base import (
    AsyncConnection,
    Driver,
    Statement,
    Steps,
)

__all__ = ["SQLFence"]


class Mistake(Enum):
    """A mistake in the use of a fence that a database's error reveals."""

    NO_TABLE = auto()
    NO_COLUMN = auto()
    NO_TRANSACTION = auto()
    NO_RIGHTS = auto()
    READ_BEFORE = auto()
    READ_ONLY = auto()


_MISTAKES: dict[Mistake | None, str] = {
    Mistake.NO_TRANSACTION: NO_TRANSACTION,
    Mistake.READ_BEFORE: "this transaction has read before the check, and what it has read is out "
    "of date: roll back, and {begin}; the check comes first",
    Mistake.READ_ONLY: "a check writes the token, and this transaction or server is read-only: "
    "check on the primary, in a transaction that may write",
}

_MISTAKES_WITH_FENCES: dict[Mistake | None, str] = {
    **_MISTAKES,
    Mistake.NO_TABLE: "there is no table {table!r} in this database (and search path): {create}. "
    "If it is in another schema, name that too, as 'schema.fences'",
    Mistake.NO_COLUMN: "table {table!r} has other columns than this version of fencedlock needs: "
    "compare it with ddl()",
    Mistake.NO_RIGHTS: "this user may not use table {table!r}: GRANT SELECT, INSERT, UPDATE on it",
}


class SQLFence(ABC):
    """A fence in a table, which has the highest token that each resource has seen.

    ``table`` is the name of the table. It may include the schema, as in ``"app.fences"``. Raises
    ConfigurationError if it can't be the name of a table.

    ``strict`` is for tests. With it, the first check of a transaction raises ConfigurationError if
    the transaction has used a table before. That costs a query. On MySQL it needs ``GRANT SELECT
    ON performance_schema.*``. A read before the transaction began is not seen, and by default a
    SELECT of sqlite3 begins none. Within one, SQLite itself refuses a write after an outdated read.
    """

    drivers: ClassVar[Mapping[tuple[str, str], type[Driver]]] = {}
    """The known drivers, by their package and the name of their class of connections."""
    quote: ClassVar[str] = '"'
    mistakes: ClassVar[Mapping[Any, Mistake]] = {}
    """The mistakes, by the database's code for them."""

    def __init__(self, table: str = "fences", *, strict: bool = False) -> None:
        self.strict: bool = strict
        self.table: str = table
        self._table: str = self._quoted(table)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.table!r})"

    @abstractmethod
    def ddl(self) -> str:
        """Return the statement that makes the table, for a migration."""

    @overload
    def create(self, connection: AsyncConnection) -> Coroutine[Any, Any, None]: ...

    @overload
    def create(self, connection: Any) -> None: ...

    def create(self, connection: Any) -> Any:
        """Make the table if it does not exist.

        Commit after it, as after any other statement. With an asynchronous connection the result
        must be awaited. Raises TypeError if the connection is not one of a known driver.
        """
        return self._run(self.driver_of(connection), self.create_steps())

    @overload
    def check(
        self, connection: AsyncConnection, token: FencingToken, resource: str | None = None
    ) -> Coroutine[Any, Any, None]: ...

    @overload
    def check(self, connection: Any, token: FencingToken, resource: str | None = None) -> None: ...

    def check(self, connection: Any, token: FencingToken, resource: str | None = None) -> Any:
        """Check the token in this transaction, and refuse it if the resource has seen a higher one.

        Call it **first** in the outermost transaction, before anything is read. Nothing may commit
        between the check and the last write. The check locks the resource's row until the
        transaction ends, or until the savepoint in which it was made is rolled back. The row
        remembers the token if the transaction commits.

        ``resource`` is the lock's name unless given. The first token of a resource binds it to that
        lock. With an asynchronous connection the result must be awaited.

        Raises StaleTokenError if the resource has seen a higher token: roll back then. Raises
        ConfigurationError if no transaction is open, if there is no table, or if the token is of
        another lock than the resource's. Raises TypeError if ``token`` is not a FencingToken, or if
        the connection is not one of a known driver.
        """
        resource = checked_resource(token, resource)
        return self._check(self.driver_of(connection), token, resource)

    def _check(self, driver: Driver, token: FencingToken, resource: str) -> Any:
        return self._run(driver, self.steps(driver, token, resource))

    # --- for the fences of the databases

    @abstractmethod
    def check_steps(self, token: FencingToken, resource: str) -> Steps:
        """Raise the resource's token to this one and lock its row, or raise the refusal."""

    def create_steps(self) -> Steps:
        """Make the table."""
        yield Statement(self.ddl())

    def early_read_steps(self) -> Generator[Statement, Any, str | None]:
        """Return the tables that the transaction has used, unless it has made a check already."""
        yield from ()
        return None

    def probe_steps(self) -> Steps:
        """Raise ConfigurationError if no transaction is open, where the driver can't tell."""
        yield from ()

    def steps(self, driver: Driver, token: FencingToken, resource: str) -> Steps:
        """Take the steps of a check; raise ConfigurationError if no transaction is open then."""
        yield from self.unreported_steps(driver, token, resource)
        accepted(token)

    def unreported_steps(self, driver: Driver, token: FencingToken, resource: str) -> Steps:
        """Do what :meth:`steps` does, without telling the hold that its work is protected."""
        if self.strict and (tables := (yield from self.early_read_steps())):
            raise ConfigurationError(
                f"this transaction has used {tables} before the check, so what it has read may be "
                "out of date: check the token first"
            )
        yield from self.check_steps(token, resource)
        in_transaction = driver.in_transaction()
        if in_transaction is None:
            yield from self.probe_steps()
        elif not in_transaction:
            raise ConfigurationError(NO_TRANSACTION.format(begin=driver.begin_hint))

    def refused(self, token: FencingToken, resource: str, stored: Any, lock_name: Any) -> Exception:
        """Return the error to raise when the resource's row did not take the token."""
        if isinstance(lock_name, bytes | bytearray):
            lock_name = bytes(lock_name).decode()
        if lock_name is not None and lock_name != token.lock:
            return other_lock(token, resource, lock_name)
        return stale_token(token, resource, None if stored is None else int(stored))

    def explained(self, driver: Driver, error: Exception, statement: Statement) -> Exception | None:
        """Return a clearer error than the driver's own, or None if there is none."""
        origin = driver.origin(error)
        mistake = self.mistakes.get(self.code_of(origin))
        known = _MISTAKES_WITH_FENCES if self._table in statement.sql else _MISTAKES
        template = known.get(mistake)
        if template is None:
            return None
        return ConfigurationError(
            template.format(table=self.table, begin=driver.begin_hint, create=driver.create_hint)
        )

    @abstractmethod
    def code_of(self, error: Exception) -> Any:
        """Return the database's code for this error, which is a key of ``mistakes``."""

    def driver_of(self, connection: Any) -> Driver:
        """Return the driver of this connection. Raises TypeError if none is known for it."""
        for cls in type(connection).__mro__:
            driver = self.drivers.get((cls.__module__.partition(".")[0], cls.__name__))
            # The asynchronous classes of mysql-connector have the names of the others.
            if driver is not None and "aio" not in cls.__module__.split("."):
                return driver(connection)
        known = ", ".join(dict.fromkeys(package for package, _ in self.drivers))
        raise TypeError(
            f"{type(self).__name__} takes the connection first, one of {known}, and not "
            f"{type(connection).__module__}.{type(connection).__name__} (of a cursor: "
            "cursor.connection; of a pool: what it lends; for SQLAlchemy and Django: "
            "SQLAlchemyFence and DjangoFence)"
        )

    def run(self, driver: Driver, steps: Steps) -> None:
        """Run the statements of the steps by a synchronous driver."""
        result = None
        while (statement := _next(steps, result)) is not None:
            with self._explaining(driver, statement):
                result = driver.perform(statement)

    async def run_async(self, driver: Driver, steps: Steps) -> None:
        """Run the statements of the steps by an asynchronous driver."""
        result = None
        while (statement := _next(steps, result)) is not None:
            with self._explaining(driver, statement):
                result = await driver.perform(statement)

    @contextmanager
    def _explaining(self, driver: Driver, statement: Statement) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            explained = self.explained(driver, error, statement)
            if explained is None:
                raise
            raise explained from driver.origin(error)

    def _run(self, driver: Driver, steps: Steps) -> Any:
        if not driver.is_async:
            return self.run(driver, steps)
        coroutine: Any = self.run_async(driver, steps)
        # Python shows this name in its warning when the await was forgotten.
        coroutine.__qualname__ = f"{type(self).__name__}.check"
        return coroutine

    def upsert_sql(self) -> str:
        """Return the statement that raises the resource's token and locks its row.

        It gives no row if the token is refused. It is for databases that have ON CONFLICT with
        RETURNING.
        """
        return (
            f"INSERT INTO {self._table} AS f (resource, token, lock_name) VALUES (:resource, "
            ":token, :lock) ON CONFLICT (resource) DO UPDATE SET token = excluded.token, "
            "lock_name = excluded.lock_name WHERE f.token <= excluded.token AND (f.lock_name IS "
            "NULL OR f.lock_name = excluded.lock_name) RETURNING 1"
        )

    def _quoted(self, name: str) -> str:
        return ".".join(self.quote_part(part) for part in parts_of(name))

    def quote_part(self, part: str) -> str:
        """Return a part of a name, quoted as the database wants it."""
        return f"{self.quote}{part}{self.quote}"


def _next(steps: Steps, result: Any) -> Statement | None:
    """Return the next statement of a check, or None at its end."""
    try:
        return steps.send(result)
    except StopIteration:
        return None
