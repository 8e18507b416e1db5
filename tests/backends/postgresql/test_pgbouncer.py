"""Locks behind PgBouncer: session state, notifications and restarts."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest

import fencedlock
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.support.fixture_types import Connect, NewContender
from tests.support.logs import messages_except_pauses
from tests.support.postgresql_servers import PgBouncerServer
from tests.support.waiting import eventually, queue_up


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
                assert not fencedlock.FairLock("x", client=client).acquire(timeout=0.05)

    with fencedlock.RLock("x", client=connect(database.url(), socket_timeout=60, ttl=200)):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(contend, range(8)))
        contend(0)
        assert state_of_sessions(database) == []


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
def test_waiters_are_notified_if_listen_works_and_poll_otherwise(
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
    with fencedlock.FairLock("x", client=holder):
        queue_up(holder, "x", waiter)
        eventually(lambda: database.notified_waiters() == [is_notified])
        if listen_url and not is_notified:
            eventually(lambda: "Set listen_url= to a URL of the same database" in caplog.text)
        else:
            assert not messages_except_pauses(caplog)
    assert waiter.answer()


def test_holders_and_waiters_survive_a_pgbouncer_restart(
    own_server: Callable[..., PgBouncerServer], connect: Connect, contender: NewContender
) -> None:
    server = own_server("pgbouncer")
    client = connect(server.url, ttl=3600)
    waiter = contender("thread", connect(server.url, ttl=3600))
    lock = fencedlock.FairLock("x", client=client)
    with lock:
        queue_up(client, "x", waiter)
        before = client.inspect("x").waiters[0].acquisition_id
        server.kill_pooler()
        server.start()
        lock.renew()
    assert waiter.answer()
    assert client.inspect("x").acquisition_id == before
