"""Keeps Django's database routers from sending the reads of a checked transaction to a replica."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.models import Model

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import IS_STANDBY
from fencedlock.fencing._drivers.django import DjangoDriver

_ROUTER_SAMPLES = 100
"""How often the routers are asked where they read a model, because they may choose at random."""


def guard_routing(driver: DjangoDriver) -> None:
    """Guard the caller's other connections until the checked transaction ends."""
    # The transaction of a TestCase goes on after the application's own transaction has ended.
    if router.routers and not driver.is_in_test_case():
        # An alias that is not in use must not be loaded, because its driver may be missing.
        connection_created.connect(_guard)
        for connection in connections.all(initialized_only=True):
            _guard(connection)
        _RoutingGuard.of(driver.connection).check_passed()


def _guard(connection: BaseDatabaseWrapper, **_: object) -> None:
    _RoutingGuard.of(connection)


class _RoutingGuard:
    """Examines the queries of one connection while another connection has a checked transaction.

    A Django connection belongs to one thread, so there is no mutex.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self._is_checked = False
        # Django has no hook for the end of a transaction, except after a commit of atomic().
        for name in ("commit", "rollback", "close"):
            setattr(connection, name, partial(self._end, getattr(connection, name)))
        connection.execute_wrappers.insert(0, self)  # execute_wrapper() removes the last wrapper.

    @classmethod
    def of(cls, connection: BaseDatabaseWrapper) -> _RoutingGuard:
        """Return the guard of the connection, and install it on the first call."""
        found = (each for each in connection.execute_wrappers if isinstance(each, cls))
        return next(found, None) or cls(connection)

    def check_passed(self) -> None:
        self._is_checked = True

    def _end(self, end_transaction: Callable[[], None]) -> None:
        end_transaction()
        self._is_checked = False

    def __call__(self, execute: Callable[..., Any], sql: object, *arguments: object) -> Any:
        if not self._is_checked:
            for other in connections.all(initialized_only=True):
                if self.of(other)._is_checked:  # noqa: SLF001 - the same class
                    self._refuse_if_replica_of(other, str(sql))
        return execute(sql, *arguments)

    def _refuse_if_replica_of(self, checked: BaseDatabaseWrapper, sql: str) -> None:
        if self._is_routed_away_from(checked, sql) or self._is_standby_of(checked):
            raise ConfigurationError(
                f"the token was checked in database {checked.alias!r}, but this query goes to "
                f"{self._connection.alias!r}, where it could read outdated data. Roll back, and "
                f"query with using({checked.alias!r}), or let your router's db_for_read() return "
                f"{checked.alias!r} while connections[{checked.alias!r}].in_atomic_block is true"
            )

    def _is_routed_away_from(self, checked: BaseDatabaseWrapper, sql: str) -> bool:
        """Return True if a table of the query is written to ``checked``, but read here."""
        quote = self._connection.ops.quote_name
        return any(
            self._serves_reads_of(model) and router.db_for_write(model) == checked.alias
            for models in list(apps.all_models.values())  # Another thread may import a model.
            for model in list(models.values())
            if f"FROM {quote(model._meta.db_table)}" in sql  # noqa: SLF001 - public in Django
        )

    def _serves_reads_of(self, model: type[Model]) -> bool:
        alias = self._connection.alias
        return any(router.db_for_read(model) == alias for _ in range(_ROUTER_SAMPLES))

    def _is_standby_of(self, checked: BaseDatabaseWrapper) -> bool:
        has_same_name = self._connection.settings_dict["NAME"] == checked.settings_dict["NAME"]
        if not has_same_name or self._connection.vendor != "postgresql":
            return False
        # A cursor of Django would call this guard again.
        with self._connection.wrap_database_errors, self._connection.connection.cursor() as cursor:
            cursor.execute(IS_STANDBY)
            return bool(cursor.fetchone()[0])
