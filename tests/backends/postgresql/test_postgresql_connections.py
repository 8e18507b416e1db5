"""A client needs few connections, leaves no state in a pooler's sessions, and wakes its waiters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from typing import Any

import psutil
import pytest

import fencedlock
import fencedlock.asyncio
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer
from tests.support.proxy import HOLD
from tests.support.waiting import eventually, is_free, queue_up, reaches

MAX_CONNECTIONS = 3
CROWD = 1000
BELLS = "SELECT bell FROM fencedlock.waiters WHERE bell IS NOT NULL"


def in_threads(client: fencedlock.Client, names: list[str]) -> list[fencedlock.FencingToken]:
    with ThreadPoolExecutor(len(names)) as threads:
        return list(threads.map(visit, map(client.FairLock, names)))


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


@pytest.mark.slow
@pytest.mark.parametrize("locks", [1, CROWD])
@pytest.mark.parametrize("run", [in_threads, in_tasks])
def test_a_thousand_waiters_share_three_connections(
    run: Callable[..., list[Any]], locks: int, database: Database, connect: Connect
) -> None:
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
        with fencedlock.MultiLock([holder.RLock(name) for name in set(names)]):
            crowd = background.submit(run, client, names)
            count_until(lambda: crowd.done() or waiting() == CROWD)
        count_until(crowd.done)
    assert len(crowd.result()) == CROWD
    assert 2 <= max(counts) <= MAX_CONNECTIONS
    client.close()
    eventually(lambda: not database.sessions())


@pytest.mark.slow
def test_timeouts_do_not_multiply_the_connections_that_are_being_opened(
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


@pytest.mark.slow
def test_one_connection_is_enough_if_the_server_allows_no_more(
    database: Database, connect: Connect
) -> None:
    role = database.new_role("CONNECTION LIMIT 1")
    database.sql(f"GRANT CREATE ON DATABASE {database.name} TO {role}")
    client = connect(database.url(role))
    with database.connect(user=role):
        with pytest.raises(fencedlock.BackendUnavailableError, match="too many connections"):
            client.RLock("x").acquire(timeout=0.3)
    assert len({int(token) for token in in_threads(client, ["x"] * 20)}) == 20


@pytest.mark.slow
def test_a_client_waits_until_the_server_has_a_free_connection(
    own_server: Callable[..., Any], connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    server = own_server("postgresql", max_connections="2", superuser_reserved_connections="0")
    with ThreadPoolExecutor(1) as threads:
        with server.connect(), server.connect():
            token = threads.submit(visit, connect(server.url).RLock("x"))
            eventually(lambda: "too many clients" in caplog.text)
        assert token.result(60)


# --- poolers


def state_of_sessions(database: Database) -> list[Any]:
    """Return the channels, settings, statements and locks of all of PgBouncer's sessions."""
    import psycopg

    query = (
        "SELECT pg_listening_channels()"
        " UNION ALL SELECT name FROM pg_settings WHERE source = 'session'"
        "   AND name NOT IN ('application_name', 'client_encoding') AND name !~ '^transaction_'"
        " UNION ALL SELECT name FROM pg_prepared_statements"
        " UNION ALL SELECT 'durable' WHERE current_setting('fencedlock.commit', true) <> ''"
        " UNION ALL SELECT locktype FROM pg_locks"
        "   WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    )
    state = []
    with ExitStack() as stack:  # Each open transaction occupies another session.
        for _ in database.sql(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
            " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )[:10]:
            connection = stack.enter_context(closing(psycopg.connect(database.url())))
            state += connection.execute(query).fetchall()
    return state


@pytest.mark.slow
@pytest.mark.parametrize(("round_robin", "size"), [("0", "10"), ("1", "2")])
def test_no_state_is_left_in_the_sessions_of_a_busy_pooler(
    round_robin: str, size: str, own_server: Callable[..., PgBouncerServer], connect: Connect
) -> None:
    server = own_server(
        "pgbouncer", pgbouncer_server_round_robin=round_robin, pgbouncer_default_pool_size=size
    )
    database = Database(server)

    def contend(_number: int) -> None:
        for _ in range(5):  # Each new client tests whether it may listen.
            with connect(database.url()) as client:
                assert not client.FairLock("x").acquire(timeout=0.05)

    with connect(database.url(), socket_timeout=60, ttl=200).RLock("x"):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(contend, range(8)))
        contend(0)
        assert state_of_sessions(database) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "is_notified"),
    [
        ("transaction mode", False),
        ("session mode", True),
        ("listen_url", True),
        ("listen_url of the pooler", False),
        ("listen_url of another database", False),
    ],
)
def test_waiters_are_notified_where_that_works_and_poll_elsewhere(
    way: str,
    is_notified: bool,
    new_database: NewDatabase,
    own_server: Callable[..., PgBouncerServer],
    connect: Connect,
    contender: NewContender,
    caplog: pytest.LogCaptureFixture,
) -> None:
    if way == "session mode":
        database = Database(own_server("pgbouncer", pgbouncer_pool_mode="session"))
    else:
        database = new_database("pgbouncer")
    listen_url = {
        "listen_url": database.direct_url(),
        "listen_url of the pooler": database.url(),
        "listen_url of another database": database.server.direct.url,
    }.get(way, "")
    holder = connect(database.url(), ttl=3600)
    waiter = contender("thread", connect(database.url(listen_url=listen_url), ttl=3600))
    with holder.FairLock("x"):
        queue_up(holder, "x", waiter)
        eventually(lambda: database.notified_waiters() == [is_notified])
        if listen_url and not is_notified:
            eventually(lambda: "Set listen_url= to a URL of the same database" in caplog.text)
        else:
            assert not caplog.text
    assert waiter.answer()


@pytest.mark.slow
def test_a_restart_of_the_pooler_costs_no_lock_and_no_place(
    own_server: Callable[..., PgBouncerServer], connect: Connect, contender: NewContender
) -> None:
    server = own_server("pgbouncer")
    client = connect(server.url, ttl=3600)
    waiter = contender("thread", connect(server.url, ttl=3600))
    lock = client.FairLock("x")
    with lock:
        queue_up(client, "x", waiter)
        before = client.inspect("x").waiters[0].owner
        server.kill_pooler()
        server.start()
        lock.renew()
    assert waiter.answer()
    assert client.inspect("x").owner == before


# --- waking


def test_a_notification_never_grants_a_lock(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    """Any role can send one."""
    holder = connect(database.url(), ttl=3600)
    with closing(database.server.proxy()) as link:
        url = link.url.replace("/postgres?", f"/{database.name}?")
        waiter = contender("thread", connect(url, ttl=3600))
        with holder.FairLock("x") as token:
            queue_up(holder, "x", waiter)
            (bell,) = eventually(lambda: database.sql(BELLS))
            claim = holder.inspect("x").waiters[0].owner
            with database.connect(user=database.new_role()) as guest:
                for payload in (f"{claim} {2**62} 0", "", claim):
                    link.requests.clear()
                    guest.execute("SELECT pg_notify(%s, %s)", [f"fencedlock_{bell}", payload])
            link.wait_for(lambda: any(link.is_call(each, "acquire") for each in link.requests))
            assert not waiter.answered()
        assert waiter.answer()
        assert int(token) < int(waiter.ask("token", "x")) < 2**62
        waiter.ask("release", "x")


def test_the_listener_reconnects(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url(), ttl=3600)
    waiter = contender("thread", client)
    with connect(database.url()).FairLock("x"):
        queue_up(client, "x", waiter)
        before = eventually(lambda: database.sql(BELLS))
        (listener,) = database.listeners()
        database.sql("SELECT pg_terminate_backend(%s)", [listener])
        eventually(lambda: database.sql(BELLS) not in ([], before))
    assert waiter.answer()


@pytest.mark.slow
def test_a_server_that_ends_idle_sessions_costs_no_lock_and_no_hand_off(
    new_database: NewDatabase, connect: Connect, contender: NewContender
) -> None:
    database = new_database("postgresql18")
    client = connect(database.url(options="-c idle_session_timeout=200"), ttl=3600)
    waiter = contender("thread", client)
    lock = client.FairLock("x")
    with lock:
        queue_up(client, "x", waiter)
        for _ in range(2):
            before = set(eventually(database.sessions))
            eventually(lambda before=before: before.isdisjoint(database.sessions()))  # type: ignore[misc]
        lock.renew()
    assert waiter.answer()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_a_killed_first_waiter_is_skipped(
    kind: str, new_database: NewDatabase, connect: Connect, contender: NewContender
) -> None:
    database = new_database(kind)
    client = connect(database.url(), ttl=3600)
    first, second = contender("process", client), contender("thread", client)
    with client.FairLock("x"):
        queue_up(client, "x", first, second)
        first.kill()
        eventually(lambda: len(database.listeners()) == (kind == "direct"))
    assert second.answer()
    assert not second.ask("abandoned", "x")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_waiters_get_the_lock_in_the_order_of_their_arrival(
    kind: str, new_database: NewDatabase, connect: Connect
) -> None:
    database = new_database(kind)
    clients = [connect(database.url()) for _ in range(8)]
    turns = []
    with ThreadPoolExecutor(32) as threads, clients[0].FairLock("x"):
        for number in range(32):
            turns.append(threads.submit(visit, clients[number % 8].FairLock("x")))
            eventually(lambda: len(clients[0].inspect("x").waiters) == len(turns))
    tokens = [turn.result() for turn in turns]
    assert tokens == sorted(tokens)


@pytest.mark.slow
def test_requests_do_not_pile_up_behind_a_locked_table(
    database: Database, connect: Connect
) -> None:
    connect(database.url(application_name="first")).ping()
    client = connect(database.url(), socket_timeout=0.2, ttl=3600)
    with database.connect(autocommit=False) as administrator:
        administrator.execute("LOCK TABLE fencedlock.locks, fencedlock.waiters")
        for call in 3 * [lambda: client.RLock("x").acquire(timeout=0.1), client.ping]:
            with pytest.raises(fencedlock.BackendUnavailableError):
                call()
        with pytest.raises(fencedlock.BackendUnavailableError):
            list(client.locks())
        waiting = set(database.sessions("wait_event_type = 'Lock'"))
        eventually(lambda: waiting.isdisjoint(database.sessions("wait_event_type = 'Lock'")), 20)
    patient = connect(database.url())
    eventually(lambda: is_free(patient, "x"))
