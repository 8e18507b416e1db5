"""A client needs only a few PostgreSQL connections, even under load or after timeouts."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from typing import Any

import psutil
import pytest

import fencedlock
import fencedlock.asyncio
from tests.backends.postgresql.databases import Database
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.proxy import HOLD
from tests.support.waiting import eventually, is_free, reaches

CROWD = 1000


def in_threads(client: fencedlock.Client, names: list[str]) -> list[fencedlock.FencingToken]:
    with ThreadPoolExecutor(len(names)) as threads:
        return list(
            threads.map(visit, [fencedlock.FairLock(name, client=client) for name in names])
        )


def in_tasks(client: fencedlock.Client, names: list[str]) -> list[fencedlock.FencingToken]:
    async def take(name: str) -> fencedlock.FencingToken:
        async with fencedlock.asyncio.FairLock(name, client=client) as token:
            return token

    async def take_all() -> list[fencedlock.FencingToken]:
        return await asyncio.gather(*map(take, names))

    return asyncio.run(take_all())


def ports_connected_to(port: int) -> set[int]:
    """Return the local ports of this process's connections to a server."""
    sockets = psutil.Process().net_connections("tcp4")
    return {each.laddr.port for each in sockets if each.raddr and each.raddr.port == port}


@pytest.mark.parametrize(("locks", "limit"), [(1, 3), (CROWD, 4)])
@pytest.mark.parametrize("run", [in_threads, in_tasks])
@pytest.mark.alone
def test_a_thousand_waiters_share_a_few_connections(
    run: Callable[..., list[Any]], locks: int, limit: int, database: Database, connect: Connect
) -> None:
    """Only the requests for many locks queue up, so that the client opens its fourth connection."""
    server = database.server
    # The holder uses the unix socket, so that only the client's connections are counted.
    holder = connect(database.url(host=str(server.socket_folder), application_name="holder"))
    # A request that times out is cancelled through one more connection.
    client = connect(database.url(durable="false"), socket_timeout=60, ttl=600)
    names = [str(number % locks) for number in range(CROWD)]
    statistics = client.statistics()
    others = ports_connected_to(server.port)
    counts = []

    def count_until(condition: Callable[[], bool]) -> None:
        while not condition():
            counts.append(len(ports_connected_to(server.port) - others))
            wait([crowd], timeout=0.05)

    def waiting() -> float:
        return sum(each.value for each in statistics.samples() if each.name == "waiting")

    with ThreadPoolExecutor(1) as background:
        with fencedlock.MultiLock([fencedlock.RLock(name, client=holder) for name in set(names)]):
            crowd = background.submit(run, client, names)
            count_until(lambda: crowd.done() or waiting() == CROWD)
        count_until(crowd.done)
    assert len(crowd.result()) == CROWD
    assert 2 <= max(counts) <= limit
    client.close()
    eventually(lambda: not database.sessions())


def test_a_request_that_exceeds_the_buffer_of_the_socket_is_sent_completely(
    database: Database, connect: Connect
) -> None:
    # The buffer of a unix socket is much smaller than that of a local TCP connection.
    client = connect(database.url(host=str(database.server.socket_folder)), socket_timeout=60)
    backend: Any = client._state.backend
    size = 8 * 2**20
    assert backend._server.value(f"SELECT length('{'x' * size}')", 60) == str(size)


def test_timeouts_do_not_pile_up_connection_attempts(
    postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    with closing(postgresql.proxy()) as link:
        client = connect(f"{link.url}&connect_timeout=600", socket_timeout=1, max_connections=5)
        backend: Any = client._state.backend
        eventually(lambda: reaches(client))
        link.rule = lambda request: HOLD if b"database\0" in request else None
        for _ in range(10):
            backend._server.pool.discard_idle()  # as after a request that has timed out
            with pytest.raises(fencedlock.BackendUnavailableError):
                backend.ping(0.05)
        link.wait_for(lambda: len(link.held) > 1)
        assert len(ports_connected_to(link.port)) <= 3


def test_one_connection_is_enough_if_the_server_allows_no_more(
    database: Database, connect: Connect
) -> None:
    role = database.new_role("CONNECTION LIMIT 1")
    database.sql(f"GRANT CREATE ON DATABASE {database.name} TO {role}")
    client = connect(database.url(role))
    with database.connect(user=role):
        with pytest.raises(fencedlock.BackendUnavailableError, match="too many connections"):
            fencedlock.RLock("x", client=client).acquire(timeout=0.3)
    assert len({int(token) for token in in_threads(client, ["x"] * 20)}) == 20


def test_a_client_waits_until_the_server_has_a_free_connection(
    own_server: Callable[..., Any], connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    server = own_server("postgresql", max_connections="2", superuser_reserved_connections="0")
    with ThreadPoolExecutor(1) as threads:
        with server.connect(), server.connect():
            token = threads.submit(visit, fencedlock.RLock("x", client=connect(server.url)))
            eventually(lambda: "too many clients" in caplog.text)
        assert token.result(60)


def test_requests_do_not_pile_up_behind_a_locked_table(
    database: Database, connect: Connect
) -> None:
    connect(database.url(application_name="first")).ping()
    client = connect(database.url(), socket_timeout=0.2, ttl=3600)
    with database.connect(autocommit=False) as administrator:
        administrator.execute("LOCK TABLE fencedlock.locks, fencedlock.waiters")
        for call in 3 * [
            lambda: fencedlock.RLock("x", client=client).acquire(timeout=0.1),
            client.ping,
        ]:
            with pytest.raises(fencedlock.BackendUnavailableError):
                call()
        with pytest.raises(fencedlock.BackendUnavailableError):
            list(client.locks())
        waiting = set(database.sessions("wait_event_type = 'Lock'"))
        eventually(lambda: waiting.isdisjoint(database.sessions("wait_event_type = 'Lock'")), 20)
    patient = connect(database.url())
    eventually(lambda: is_free(patient, "x"))
