"""The pool of connections, where a test has to decide which slots are in use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import any_postgresql


@pytest.mark.slow
def test_a_refused_connection_is_not_retried_because_the_reserved_slot_has_one(
    own_server: Callable[..., Any], connect: Connect
) -> None:
    """The caller used to reconnect without a pause until its timeout."""
    server = own_server(any_postgresql())
    from fencedlock._backends.postgresql.pool import MAX_CONNECTIONS, Loan

    server.sql("CREATE ROLE limited LOGIN")
    server.sql("GRANT CREATE ON DATABASE postgres TO limited")
    client = connect(server.url.replace("postgres@", "limited@"))
    backend: Any = client._state.backend
    pool = backend._server.pool
    loans = [Loan(60, is_urgent=True) for _ in range(MAX_CONNECTIONS)]
    connections = [pool.take(loan) for loan in loans]
    for connection in connections[:-1]:
        connection.close()
    for loan in loans:
        pool.give_back(loan)

    server.sql("ALTER ROLE limited CONNECTION LIMIT 1")
    client.ping()
    assert (server.folder / "log").read_text().count("too many connections") == 1

    server.kill()
    with pytest.raises(fencedlock.BackendUnavailableError):
        client.ping()
