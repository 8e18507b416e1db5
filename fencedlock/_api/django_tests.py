"""Closes the clients of ``django://`` when Django's tests create, copy or drop a database.

A client stays with the database to which it first connected, and PostgreSQL neither copies nor
drops a database that has connections. The default client is opened again at its next use.

A test process that is not forked imports the project first, and switches to its test database
afterwards. The clients are closed at that moment too.

Django sends no signal at these moments, so its methods are wrapped. Its own runner and
pytest-django both call them.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from fencedlock._api.client import Client, state_of
from fencedlock._backends.postgresql import django

if TYPE_CHECKING:
    from fencedlock._backends.postgresql.backend import PostgreSQLBackend

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def close_with_test_databases(client: Client) -> None:
    """Register a client of ``django://``."""
    _wrap_methods()
    _clients.add(client)


def inherit_databases(parent: django.Databases | None) -> None:
    """Keep a new worker out of other databases, even if its main module has already used a lock."""
    own = django.own_databases()
    django.require_databases(parent)
    if parent not in (None, own):
        _close_connected_clients()


@functools.cache
def _wrap_methods() -> None:
    from django.db.backends.base.creation import BaseDatabaseCreation

    for name in ("create_test_db", "clone_test_db", "setup_worker_connection", "destroy_test_db"):
        setattr(BaseDatabaseCreation, name, _closing_first(getattr(BaseDatabaseCreation, name)))


def _closing_first(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def wrapper(*args: object, **kwargs: object) -> object:
        _close_connected_clients()
        return method(*args, **kwargs)

    return wrapper


def _close_connected_clients() -> None:
    for client in list(_clients):
        if cast("PostgreSQLBackend", state_of(client).backend).has_chosen_database:
            client.close()
