"""DjangoFence, for any database of Django, and an app whose migration makes the table."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from fencedlock._errors import ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import checked_resource, parts_of
from fencedlock.fencing._drivers.django import DjangoDriver
from fencedlock.fencing._portable import PortableFence
from fencedlock.fencing._sqlite_guard import FrameworkGuard
from fencedlock.fencing.mysql import MySQLFence
from fencedlock.fencing.postgresql import PostgreSQLFence
from fencedlock.fencing.sql import SQLFence
from fencedlock.fencing.sqlite import SQLiteFence

__all__ = ["DjangoFence"]


class _SQLiteHooks:
    """Shows the statements of a connection to the guard of its transaction, if there is one."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._guard: FrameworkGuard | None = None
        self._connection = connection
        self._own_commit = connection.commit
        self._own_rollback = connection.rollback
        # Django has no hook that runs before a commit or after a rollback.
        connection.commit = self._commit  # type: ignore[method-assign]
        connection.rollback = self._rollback  # type: ignore[method-assign]
        connection.execute_wrappers.insert(0, self)  # execute_wrapper() removes the last one

    @classmethod
    def of(cls, connection: BaseDatabaseWrapper) -> _SQLiteHooks:
        """Return the hooks of the connection, which are installed at the first call."""
        found = (each for each in connection.execute_wrappers if isinstance(each, cls))
        return next(found, None) or cls(connection)

    def check_passed(self, guard: FrameworkGuard) -> None:
        """Show all later statements to the guard of the check that has just passed."""
        self._guard = guard

    def __call__(self, execute: Callable[..., object], sql: str, *arguments: object) -> object:
        self._notify_guard(sql)
        return execute(sql, *arguments)

    def _notify_guard(self, sql: str) -> None:
        if self._guard is not None and self._guard.connection is self._connection.connection:
            self._guard.before_statement(sql)

    def _commit(self) -> None:
        try:
            self._notify_guard("COMMIT")
        except ConfigurationError:
            self._rollback()  # discards the callbacks of on_commit()
            raise
        self._own_commit()

    def _rollback(self) -> None:
        self._own_rollback()
        self._guard = None


class DjangoFence:
    """A table of fences in any of Django's databases; checks are inside ``transaction.atomic()``.

    PostgreSQL, MySQL, MariaDB and SQLite get the statements of their own fences. Follow the advice
    of those fences, and for SQLite put ``"transaction_mode": "IMMEDIATE"`` into its OPTIONS. Other
    databases get plain SQL. The migration of the app ``fencedlock.fencing.django`` makes the table
    "fences". If ``table`` is another name, use :meth:`ddl` or :meth:`create`.

    The argument ``using`` is the alias of a database, or its connection.

    For ``strict``, see :class:`~fencedlock.fencing.sql.SQLFence`.

    Raises ConfigurationError if ``table`` can't be the name of a table, or if it names a schema.
    """

    dialects: ClassVar[Mapping[str, type[SQLFence]]] = {
        "postgresql": PostgreSQLFence,
        "mysql": MySQLFence,
        "sqlite": SQLiteFence,
    }
    """The fences of the databases that have one of their own, by the vendor."""

    def __init__(self, table: str = "fences", *, strict: bool = False) -> None:
        self.strict: bool = strict
        self.table: str = table
        if len(parts_of(table)) > 1:
            raise ConfigurationError(
                f"DjangoFence can't name a schema, as {table!r} does: put it on the database's "
                "search path"
            )

    def __repr__(self) -> str:
        return f"DjangoFence({self.table!r})"

    def ddl(self, using: str | BaseDatabaseWrapper = "default") -> str:
        """Return the statements that make the table in this database, for ``migrations.RunSQL``."""
        connection = self._connection(using)
        with connection.schema_editor(collect_sql=True, atomic=False) as editor:
            editor.create_model(self._model())
        return "\n".join(editor.collected_sql)

    def create(self, using: str | BaseDatabaseWrapper = "default") -> None:
        """Make the table if it does not exist."""
        connection = self._connection(using)
        with connection.cursor() as cursor:
            tables = connection.introspection.table_names(cursor)
        if self.table in tables:
            return
        try:
            with connection.schema_editor() as editor:
                editor.create_model(self._model())
        except DatabaseError:  # perhaps another process has made it at the same time
            with connection.cursor() as cursor:
                if self.table not in connection.introspection.table_names(cursor):
                    raise

    def check(
        self, using: str | BaseDatabaseWrapper, token: FencingToken, resource: str | None = None
    ) -> None:
        """Check the token in this transaction, and refuse it if the resource has seen a higher one.

        Call it **first**, before anything is read. It works like
        :meth:`fencedlock.fencing.sql.SQLFence.check`, and raises the same errors.
        """
        name = checked_resource(token, resource)
        connection = self._connection(using)
        native = self.dialects.get(connection.vendor)
        fence = (
            PortableFence(self.table, connection.ops.quote_name, strict=self.strict)
            if native is None
            else native(self.table, strict=self.strict)
        )
        driver = DjangoDriver(connection)
        fence.run(driver, fence.steps(driver, token, name))
        if connection.vendor == "sqlite":
            _SQLiteHooks.of(connection).check_passed(FrameworkGuard(driver.raw(), token))

    @staticmethod
    def _connection(using: str | BaseDatabaseWrapper) -> BaseDatabaseWrapper:
        if isinstance(using, str):
            return connections[using]
        if hasattr(using, "schema_editor") and hasattr(using, "in_atomic_block"):
            return using
        raise TypeError(
            "name the database by its alias, as 'default', or by its connection, and not by "
            f"{type(using).__name__}"
        )

    def _model(self) -> Any:
        """Return a model of this table that is in no registry of Django's."""
        from django.apps.registry import Apps

        from fencedlock.fencing.django.models import FenceRow

        meta = type("Meta", (), {"app_label": "fencedlock", "db_table": self.table, "apps": Apps()})
        return type("Fence", (FenceRow,), {"__module__": FenceRow.__module__, "Meta": meta})
