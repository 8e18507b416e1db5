"""Drivers for MySQL and MariaDB: PyMySQL, mysqlclient and mysql-connector."""

from __future__ import annotations

from typing import Any

from fencedlock.fencing._drivers.base import Driver, Gives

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
