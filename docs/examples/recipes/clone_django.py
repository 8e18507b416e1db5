"""A conftest.py that migrates once, and clones the database for each worker.

- Add each PostgreSQL alias that you want to clone to CLONED_ALIASES, and keep
  "default". Leave out aliases with TEST["MIRROR"].
- With --reuse-db or --no-migrations, there is no template. To build databases
  from a template and keep them, pass --reuse-db --create-db.
- This file replaces TEST["NAME"], and any django_db_modify_db_settings fixture
  that you already have.
"""

import pytest
from django.db import connections
from django.test.utils import setup_databases
from fencedlock.testing import one_of, shared_fixture

CLONED_ALIASES = ["default"]

db_number = one_of("test-database", range(100), scope="session")


@pytest.fixture(scope="session")
def db_names(
    db_number, django_db_blocker, django_db_modify_db_settings_parallel_suffix
):
    """Name this worker's databases, and drop its templates at the end."""
    names = {
        db.alias: f"test_{db.settings_dict['NAME']}_{db_number}"
        for db in connections.all()
        if db.vendor == "postgresql"
    }
    yield names
    for alias in CLONED_ALIASES:
        with (
            django_db_blocker.unblock(),
            connections[alias]._nodb_cursor() as cursor,
        ):
            cursor.execute(f'DROP DATABASE IF EXISTS "{names[alias]}_template"')


@shared_fixture
def db_templates(db_names, django_db_blocker, django_test_environment):
    """Create and migrate the templates, in one worker."""
    templates = {
        alias: f"{db_names[alias]}_template" for alias in CLONED_ALIASES
    }
    for alias, template in templates.items():
        connections[alias].settings_dict["TEST"]["NAME"] = template
    try:
        with django_db_blocker.unblock():
            setup_databases(
                0, interactive=False, aliases=templates, serialized_aliases=[]
            )
    finally:
        for alias in (
            db_names
        ):  # PostgreSQL can't clone a database that has connections.
            connections[alias].close()
            connections[alias].close_pool()
    return templates


@pytest.fixture(scope="session")
def django_db_modify_db_settings(
    request,
    db_names,
    django_db_use_migrations,
    django_db_keepdb,
    django_db_createdb,
):
    """Make pytest-django create this worker's databases from the templates."""
    if django_db_use_migrations and (
        django_db_createdb or not django_db_keepdb
    ):
        for alias, template in request.getfixturevalue("db_templates").items():
            connections[alias].settings_dict["TEST"]["TEMPLATE"] = template
    for alias, name in db_names.items():
        connections[alias].settings_dict["TEST"]["NAME"] = name
