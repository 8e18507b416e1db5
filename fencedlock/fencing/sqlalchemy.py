"""SQLAlchemyFence, for SQLAlchemy 2 on any database: connections, Session and AsyncSession."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias, overload

from sqlalchemy import (
    BigInteger,
    Column,
    Connection,
    MetaData,
    String,
    Table,
)
from sqlalchemy.dialects import registry
from sqlalchemy.engine import Dialect
from sqlalchemy.exc import NoSuchModuleError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.schema import CreateTable

from fencedlock._errors import ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import checked_resource, parts_of
from fencedlock.fencing._drivers.sqlalchemy import SQLAlchemyDriver
from fencedlock.fencing._portable import MAX_PORTABLE_CHARACTERS, PortableFence
from fencedlock.fencing._sqlalchemy_events import (
    expire_unchanged,
    guard_transaction,
    refuse_changes_from_before,
)
from fencedlock.fencing._sqlite_guard import FrameworkGuard
from fencedlock.fencing.mysql import MySQLFence
from fencedlock.fencing.postgresql import PostgreSQLFence
from fencedlock.fencing.sql import SQLFence
from fencedlock.fencing.sqlite import SQLiteFence

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

__all__ = ["SQLAlchemyFence"]


Synchronous: TypeAlias = Connection | Session | scoped_session[Any]
Asynchronous: TypeAlias = "AsyncConnection | AsyncSession | async_scoped_session[Any]"


class SQLAlchemyFence:
    """A table of fences in any database, through SQLAlchemy 2.

    The methods take a Core ``Connection``, a ``Session`` or an ``AsyncSession``. PostgreSQL, MySQL,
    MariaDB and SQLite get the statements of their own fences: follow the advice of those fences.
    Other databases get plain SQL.

    A check expires the unchanged attributes of a session's objects, so that their values are read
    from the database again. The first check of a transaction refuses a session with changes that
    are not flushed. A connection knows no objects, so pass the session and not its connection. In
    an ``AsyncSession`` an object that was loaded before the check must be refreshed before it is
    used, so load objects after the check.

    For ``strict``, see :class:`~fencedlock.fencing.sql.SQLFence`.

    Raises ConfigurationError if ``table`` can't be the name of a table.
    """

    dialects: ClassVar[Mapping[str, type[SQLFence]]] = {
        "postgresql": PostgreSQLFence,
        "mysql": MySQLFence,
        "mariadb": MySQLFence,
        "sqlite": SQLiteFence,
    }
    """The fences of the databases that have one of their own, by the name of the dialect."""

    def __init__(self, table: str = "fences", *, strict: bool = False) -> None:
        self.strict: bool = strict
        self.table: str = table
        parts_of(table)  # raises for an invalid name

    def __repr__(self) -> str:
        return f"SQLAlchemyFence({self.table!r})"

    def ddl(self, dialect: str) -> str:
        """Return the statement that makes the table, for a migration.

        With Alembic, call ``op.execute(fence.ddl(op.get_bind().dialect.name))``. Raises
        ConfigurationError if the dialect is not installed.
        """
        if dialect in self.dialects:
            return self.dialects[dialect](self.table).ddl()
        try:
            loaded: Dialect = registry.load(dialect)()
        except NoSuchModuleError as error:
            raise ConfigurationError(
                f"SQLAlchemy knows no dialect {dialect!r}: name it as connection.dialect.name does"
            ) from error
        statement = CreateTable(self._portable_table(), if_not_exists=True)
        return str(statement.compile(dialect=loaded)).strip()

    @overload
    def create(self, session: Asynchronous) -> Coroutine[Any, Any, None]: ...

    @overload
    def create(self, session: Synchronous) -> None: ...

    def create(self, session: Synchronous | Asynchronous) -> Any:
        """Make the table if it does not exist. Commit after it.

        With an asynchronous session or connection the result must be awaited.
        """
        return self._apply(session, self._create, is_check=False)

    @overload
    def check(
        self, session: Asynchronous, token: FencingToken, resource: str | None = None
    ) -> Coroutine[Any, Any, None]: ...

    @overload
    def check(
        self, session: Synchronous, token: FencingToken, resource: str | None = None
    ) -> None: ...

    def check(
        self, session: Synchronous | Asynchronous, token: FencingToken, resource: str | None = None
    ) -> Any:
        """Check the token in this transaction, and refuse it if the resource has seen a higher one.

        Call it **first**, before anything is read. It works like
        :meth:`fencedlock.fencing.sql.SQLFence.check`, and raises the same errors. It also raises
        ConfigurationError if the session has changes from before the check that are not flushed,
        and on SQLite in a savepoint. With an asynchronous session or connection the result must be
        awaited.
        """
        name = checked_resource(token, resource)
        return self._apply(session, lambda connection: self._check(connection, token, name))

    def _apply(
        self,
        target: Synchronous | Asynchronous,
        act: Callable[[Connection], None],
        *,
        is_check: bool = True,
    ) -> Any:
        """Call ``act`` with the connection of this session, at once or in the event loop."""
        # This module needs greenlet. It is not imported for programs that don't use it.
        asynchronous = sys.modules.get("sqlalchemy.ext.asyncio")
        if isinstance(target, scoped_session) or (
            asynchronous and isinstance(target, asynchronous.async_scoped_session)
        ):
            target = target()
        if asynchronous and isinstance(
            target, asynchronous.AsyncSession | asynchronous.AsyncConnection
        ):
            coroutine: Any = target.run_sync(
                lambda synchronous: self._apply(synchronous, act, is_check=is_check)
            )
            # Python shows this name in its warning when the await was forgotten.
            coroutine.__qualname__ = "SQLAlchemyFence.check"
            return coroutine
        if isinstance(target, Session):
            if is_check:
                refuse_changes_from_before(target)
            act(target.connection())
            if is_check:
                expire_unchanged(target)
        elif isinstance(target, Connection):
            act(target)
        else:
            raise TypeError(
                f"{self!r} takes the Connection, Session or AsyncSession first, in its "
                f"transaction, and not {type(target).__name__} (of an engine: 'with engine.begin() "
                "as connection:')"
            )
        return None

    def _check(self, connection: Connection, token: FencingToken, resource: str) -> None:
        fence = self._fence_for(connection.dialect)
        if connection.dialect.name == "sqlite" and connection.in_nested_transaction():
            # In sqlite3 the savepoint itself may have begun the transaction. Its release commits
            # then.
            raise ConfigurationError(
                "on SQLite the check must not be made in a savepoint (begin_nested()): check the "
                "token in the outermost transaction"
            )
        driver = SQLAlchemyDriver(connection, fence)
        fence.run(driver, fence.steps(driver, token, resource))
        if connection.dialect.name == "sqlite":
            guard_transaction(connection, FrameworkGuard(driver.raw(), token))

    def _create(self, connection: Connection) -> None:
        fence = self._fence_for(connection.dialect)
        if isinstance(fence, PortableFence):
            self._portable_table().create(connection, checkfirst=True)
        else:
            fence.run(SQLAlchemyDriver(connection, fence), fence.create_steps())

    def _fence_for(self, dialect: Dialect) -> SQLFence:
        native = self.dialects.get(dialect.name)
        if native is None:
            return PortableFence(self.table, dialect.identifier_preparer.quote, strict=self.strict)
        return native(self.table, strict=self.strict)

    def _portable_table(self) -> Table:
        schema, _, name = self.table.rpartition(".")
        return Table(
            name,
            MetaData(),
            Column("resource", String(MAX_PORTABLE_CHARACTERS), primary_key=True),
            Column("token", BigInteger, nullable=False),
            Column("lock_name", String(MAX_PORTABLE_CHARACTERS)),
            schema=schema or None,
        )
