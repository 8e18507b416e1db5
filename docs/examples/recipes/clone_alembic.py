"""A conftest.py that migrates once, and clones the database for each worker.

- Set URL to the URL of your development database, which is never changed.
- alembic.ini must be in pytest's root directory, and env.py must use
  sqlalchemy.url if that option is set.
- The tests of one worker share a clone, so roll back or delete their data.
"""

from unittest import mock

import pytest
from alembic import command
from alembic.config import Config
from fencedlock.testing import one_of, shared_fixture
from sqlalchemy import Engine, NullPool, create_engine, event, make_url

URL = make_url("postgresql+psycopg://localhost/shop")

db_number = one_of("test-database", range(100), scope="session")


def execute(statement):
    server = create_engine(URL.set(database="postgres"), poolclass=NullPool)
    with server.connect().execution_options(
        isolation_level="AUTOCOMMIT"
    ) as connection:
        connection.exec_driver_sql(statement)


def drop(name):
    execute(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')


def migrate(name, config):
    def refuse_other_databases(connection):
        if connection.engine.url.database != name:
            raise RuntimeError(
                f"env.py must use sqlalchemy.url, not {connection.engine.url}"
            )

    url = URL.set(database=name).render_as_string(hide_password=False)
    config.set_main_option("sqlalchemy.url", url.replace("%", "%%"))
    event.listen(Engine, "engine_connect", refuse_other_databases)
    try:
        with mock.patch(
            "logging.config.fileConfig"
        ):  # env.py would disable your loggers.
            command.upgrade(config, "heads")
    finally:
        event.remove(Engine, "engine_connect", refuse_other_databases)


@pytest.fixture(scope="session")
def db_name(db_number):
    """Name this worker's database, and drop its databases at the end."""
    name = f"test_{URL.database}_{db_number}"
    yield name
    drop(name)
    drop(f"{name}_template")


@shared_fixture
def db_template(db_name, pytestconfig):
    """Create and migrate the template, in one worker."""
    template = f"{db_name}_template"
    drop(template)
    execute(f'CREATE DATABASE "{template}"')
    migrate(template, Config(pytestconfig.rootpath / "alembic.ini"))
    execute(  # PostgreSQL can't clone a database that has connections.
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
        f" WHERE datname = '{template}' AND usename = session_user"
    )
    return template


@pytest.fixture(scope="session")
def db_engine(db_name, db_template):
    """An engine for this worker's clone of the template."""
    drop(db_name)
    execute(f'CREATE DATABASE "{db_name}" TEMPLATE "{db_template}"')
    engine = create_engine(URL.set(database=db_name))
    yield engine
    engine.dispose()
