"""Server and database fixtures for the PostgreSQL-specific tests."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from tests.backends.postgresql.calls import Calls
from tests.backends.postgresql.databases import Database, NewDatabase, NewPostgreSQL
from tests.backends.postgresql.services import SAME_NAME_US, NewService, Service, Tasks
from tests.support.any_server import shared_server
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.servers import LockServer


@pytest.fixture
def postgresql(_servers: dict[str, LockServer], short_folder: Path) -> PostgreSQLLockServer:
    """The server that the tests of this worker share."""
    return shared_server(_servers, short_folder, any_postgresql())  # type: ignore[no-any-return]


@pytest.fixture
def start(own_server: Callable[..., Any]) -> NewPostgreSQL:
    """A function that starts servers for this test alone."""
    return lambda **settings: own_server(any_postgresql(), **settings)


@pytest.fixture
def new_database(_servers: dict[str, LockServer], short_folder: Path) -> Iterator[NewDatabase]:
    """Makes empty databases on the shared server of a kind. "direct" is any PostgreSQL."""
    made: list[Database] = []

    def make(kind: str = "direct", options: str = "") -> Database:
        kind = any_postgresql() if kind == "direct" else kind
        made.append(Database(shared_server(_servers, short_folder, kind), options))
        return made[-1]

    yield make
    for each in made:
        each.drop()


@pytest.fixture
def database(new_database: NewDatabase) -> Database:
    return new_database()


@pytest.fixture
def calls(database: Database) -> Iterator[Calls]:
    with database.connect(prepare_threshold=None) as connection:
        yield Calls(connection)


@pytest.fixture
def new_service(
    new_database: NewDatabase, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> Iterator[NewService]:
    # The sizes of the groups must not depend on the load of the machine.
    monkeypatch.setattr(SAME_NAME_US, 10**9)
    with ExitStack() as stack:

        def make(database: Database | None = None, **settings: Any) -> Service:
            return Service(database or new_database(), connect, stack, **settings)

        yield make


@pytest.fixture(params=["direct", "pgbouncer"])
def service(
    request: pytest.FixtureRequest, new_database: NewDatabase, new_service: NewService
) -> Service:
    return new_service(new_database(request.param))


@pytest.fixture
def tasks(new_service: NewService) -> Iterator[Tasks]:
    with closing(Tasks(new_service())) as made:
        yield made
