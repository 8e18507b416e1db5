"""Reads the connection parameters of a ``django://`` URL from Django's ``DATABASES`` setting."""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any

from fencedlock.errors import ConfigurationError


def require_django() -> None:
    """Raise ConfigurationError if Django is not installed."""
    try:
        import django  # noqa: F401
    except ImportError as error:
        raise ConfigurationError(
            "the URL django:// needs Django: install it, or use a postgresql:// URL"
        ) from error


def connection_parameters(alias: str, keywords: Collection[str]) -> dict[str, str]:
    """Return the parameters of libpq with which Django would connect to a database now.

    Raises:
        ConfigurationError: There is no such PostgreSQL database, or tests are running and it is not
            a test database.
    """
    connection = _connection(alias)
    _refuse_real_database_in_tests(alias, connection.settings_dict)
    parameters = {
        name: str(value)
        for name, value in connection.get_connection_params().items()
        if name in keywords and value is not None
    }
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        # The schema must get the same owner as Django's tables, or the check could not use it.
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        parameters["options"] = f"{parameters.get('options', '')} -c role={escaped}"
    return parameters


def _connection(alias: str) -> Any:
    from django.core.exceptions import ImproperlyConfigured
    from django.db import connections

    try:
        aliases = list(connections)
    except (ImproperlyConfigured, ImportError) as error:
        raise ConfigurationError(
            f"the URL django:// can't load Django's settings ({error}): set "
            "DJANGO_SETTINGS_MODULE, and run commands as 'python -m fencedlock' in the folder of "
            "manage.py"
        ) from error
    if alias not in aliases:
        raise ConfigurationError(
            f"the URL django:// names the database {alias!r}, which is not in DATABASES: use one "
            f"of {', '.join(aliases)}"
        )
    connection = connections[alias]
    if connection.vendor != "postgresql":
        raise ConfigurationError(
            f"the URL django:// needs PostgreSQL, but the database {alias!r} is "
            f"{connection.display_name}: use the URL of a lock server, or memory:// in tests"
        )
    return connection


def _refuse_real_database_in_tests(alias: str, database: dict[str, Any]) -> None:
    """Django creates no test database if no test asks for one, as with only ``SimpleTestCase``."""
    # Django has no public way to tell that tests run. If this name goes away, nothing is refused.
    test_state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    if not hasattr(test_state, "saved_data"):
        return
    # Parallel runs append a number to the name.
    if not (database["NAME"] or "").startswith(database["TEST"]["NAME"] or "test_"):
        raise ConfigurationError(
            f"a test uses a lock, but has no test database for {alias!r}, and the lock would be "
            f"taken in the real database {database['NAME']!r}: use TestCase or the django_db mark, "
            "or call fencedlock.configure('memory://') in the test"
        )
