from pathlib import Path
from uuid import uuid4

import fencedlock
import pytest
from alembic import command
from alembic.config import Config
from fastapi.testclient import TestClient
from models import DATABASE_URL
from service import app, get_session
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.orm import Session


def administer(statement):
    url = make_url(DATABASE_URL).set(database="postgres")
    engine = create_engine(
        url, isolation_level="AUTOCOMMIT", poolclass=NullPool
    )
    with engine.connect() as connection:
        connection.execute(text(statement))


@pytest.fixture(scope="session")
def database_url():
    """Create a test database. Each worker of pytest-xdist gets its own."""
    name = f"test_orders_{uuid4().hex}"
    administer(f"CREATE DATABASE {name}")
    url = make_url(DATABASE_URL).set(database=name)
    yield url.render_as_string(hide_password=False)
    administer(f"DROP DATABASE {name}")


@pytest.fixture(scope="session")
def alembic_config(database_url):
    ini_file = Path(__file__).with_name("alembic.ini")
    return Config(ini_file, attributes={"url": database_url})


@pytest.fixture(scope="session", autouse=True)
def engine(database_url, alembic_config):
    """Migrate the test database, and keep the locks in it."""
    command.upgrade(alembic_config, "head")
    client = fencedlock.configure(database_url)
    yield create_engine(database_url, poolclass=NullPool)
    client.close()


@pytest.fixture
def connection(engine):
    """Run the test in one transaction, and roll it back."""
    with engine.connect() as connection, connection.begin() as transaction:
        yield connection
        transaction.rollback()


@pytest.fixture
def http(connection):
    """Send requests whose commits only release a savepoint."""

    def get_test_session():
        with Session(
            connection, join_transaction_mode="create_savepoint"
        ) as session:
            yield session

    app.dependency_overrides[get_session] = get_test_session
    yield TestClient(app)
    app.dependency_overrides.clear()
