"""The driver for a Core connection of SQLAlchemy."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from sqlalchemy import (
    BigInteger,
    Connection,
    TextClause,
    bindparam,
    text,
)
from sqlalchemy.exc import DBAPIError, IntegrityError

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import NO_TRANSACTION
from fencedlock.fencing._drivers.base import Driver, Gives, Statement


class SQLAlchemyDriver(Driver):
    """A Core connection. Its transaction may have been started by a session.

    ``driver_of`` returns the driver for the underlying connection, or raises TypeError.
    """

    begin_hint = (
        "open a transaction ('with engine.begin() as connection:') whose isolation_level is not "
        "AUTOCOMMIT"
    )

    def __init__(self, connection: Connection, driver_of: Callable[[Any], Driver]) -> None:
        super().__init__(connection)
        self._driver_of = driver_of

    def in_transaction(self) -> bool | None:
        raw = self.raw()
        try:
            return self._driver_of(raw).in_transaction()
        except TypeError:  # The fence does not know this DBAPI driver.
            options = self.connection.get_execution_options()
            is_autocommit = (
                options.get("isolation_level") == "AUTOCOMMIT"
                or getattr(raw, "autocommit", False) is True
            )
            return False if is_autocommit else None

    def perform(self, statement: Statement) -> Any:
        return self.execute(statement.sql, statement.parameters, statement.gives)

    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        clause = _text(sql)
        if gives is Gives.INSERTED:
            # The savepoint would fail with a less helpful error.
            if self.in_transaction() is False:
                raise ConfigurationError(NO_TRANSACTION.format(begin=self.begin_hint))
            try:
                with self.connection.begin_nested():
                    self.connection.execute(clause, parameters)
            except IntegrityError:
                return False
            return True
        result = self.connection.execute(clause, parameters)
        if gives is Gives.ROW:
            return result.first()
        return result.rowcount if gives is Gives.COUNT else None

    def raw(self) -> Any:
        return self.connection.connection.driver_connection

    def origin(self, error: Exception) -> Exception:
        if isinstance(error, DBAPIError) and isinstance(error.orig, Exception):
            return error.orig
        return error


@functools.lru_cache(maxsize=64)
def _text(sql: str) -> TextClause:
    numbers = [name for name in ("token", "checked_in") if f":{name}" in sql]
    return text(sql).bindparams(*[bindparam(name, type_=BigInteger) for name in numbers])
