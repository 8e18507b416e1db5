"""Drivers for MySQL and MariaDB: PyMySQL, mysqlclient and mysql-connector."""

from __future__ import annotations

from typing import Any

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Driver, Gives

IN_TRANSACTION = 1
"""The protocol's status flag SERVER_STATUS_IN_TRANS, which is set while a transaction is open."""


class PyMySQLDriver(Driver):
    """A connection of PyMySQL."""

    begin_hint = "turn autocommit off or begin a transaction (START TRANSACTION)"

    def in_transaction(self) -> bool | None:
        return bool(self.connection.server_status & IN_TRANSACTION)

    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        with self.cursor() as cursor:
            cursor.execute(sql, parameters)
            return cursor.fetchone() if gives is Gives.ROW else None

    def cursor(self) -> Any:
        """Return a cursor that yields tuples, regardless of the connection's cursor class."""
        from pymysql.cursors import Cursor

        return self.connection.cursor(Cursor)


class MySQLClientDriver(PyMySQLDriver):
    """A connection of mysqlclient. In autocommit mode it does not know if a transaction is open."""

    def in_transaction(self) -> bool | None:
        return None if self.connection.get_autocommit() else True

    def cursor(self) -> Any:
        from MySQLdb.cursors import Cursor

        return self.connection.cursor(Cursor)


class MySQLConnectorDriver(PyMySQLDriver):
    """A connection of mysql-connector-python."""

    def in_transaction(self) -> bool | None:
        return bool(self.connection.in_transaction)

    def cursor(self) -> Any:
        return self.connection.cursor(buffered=True, raw=False, dictionary=False)


class PooledMySQLConnectorDriver(MySQLConnectorDriver):
    """The wrapper around a connection that a pool of mysql-connector-python returns."""

    def raw(self) -> Any:
        # The guard must wrap the methods of the real connection, which has no public name.
        try:
            return self.connection._cnx  # noqa: SLF001 - adapter for mysql-connector
        except AttributeError as error:
            raise ConfigurationError(
                "MySQLFence does not support the pooled connections of this version of "
                f"mysql-connector ({error}): upgrade fencedlock, or use a connection without a pool"
            ) from error
