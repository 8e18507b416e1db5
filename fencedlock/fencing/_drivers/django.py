"""The driver for a database connection of Django."""

from __future__ import annotations

from typing import Any, cast

from django.db import IntegrityError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import atomic

from fencedlock.fencing._drivers.base import Driver, Gives


def connection_of(fence: object, using: object) -> BaseDatabaseWrapper:
    """Return the connection that an argument of a fence stands for, or raise TypeError."""
    if isinstance(using, str):
        if using not in connections:
            # The text is not repeated, because it could be a URL with a password.
            raise TypeError(
                f"{type(fence).__name__} got a string that is not the alias of a Django database: "
                f"pass a connection, or one of {', '.join(map(repr, connections))}"
            )
        return connections[using]
    if hasattr(using, "schema_editor") and hasattr(using, "in_atomic_block"):
        return cast("BaseDatabaseWrapper", using)  # It may be the proxy django.db.connection.
    raise TypeError(
        f"{type(fence).__name__} takes a database alias such as 'default', or a connection, not "
        f"{type(using).__name__}"
    )


class DjangoDriver(Driver):
    """One of Django's database connections."""

    begin_hint = "open a transaction ('with transaction.atomic():')"
    create_hint = (
        "add 'fencedlock.fencing.django' to INSTALLED_APPS and run migrate, or call create()"
    )

    def in_transaction(self) -> bool:
        return bool(self.connection.in_atomic_block or not self.connection.get_autocommit())

    def is_in_test_case(self) -> bool:
        """Return True inside the transaction that ``django.test.TestCase`` rolls back.

        Django has no public way to tell. If its private flag goes away, this returns False.
        """
        blocks = getattr(self.connection, "atomic_blocks", ())
        return any(getattr(block, "_from_testcase", False) for block in blocks)

    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        if gives is Gives.INSERTED:
            try:
                with atomic(using=self.connection.alias):
                    self.execute(sql, parameters, Gives.NOTHING)
            except IntegrityError:
                return False
            return True
        with self.connection.cursor() as cursor:
            cursor.execute(sql, parameters)
            if gives is Gives.ROW:
                return cursor.fetchone()
            return cursor.rowcount if gives is Gives.COUNT else None

    def raw(self) -> Any:
        self.connection.ensure_connection()
        return self.connection.connection

    def origin(self, error: Exception) -> Exception:
        return error.__cause__ if isinstance(error.__cause__, Exception) else error
