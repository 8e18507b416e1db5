"""Hand-offs on PostgreSQL: notifications, the listener, and the order of waiters."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import fencedlock
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.waiting import eventually, queue_up

BELLS = "SELECT bell FROM fencedlock.waiters WHERE bell IS NOT NULL"


def test_a_notification_never_grants_a_lock(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    """Any role can send a notification."""
    holder = connect(database.url(), ttl=3600)
    with closing(database.server.proxy()) as link:
        url = link.url.replace("/postgres?", f"/{database.name}?")
        waiter = contender("thread", connect(url, ttl=3600))
        with fencedlock.FairLock("x", client=holder) as token:
            queue_up(holder, "x", waiter)
            (bell,) = eventually(lambda: database.sql(BELLS))
            claim = holder.inspect("x").waiters[0].acquisition_id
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
    with fencedlock.FairLock("x", client=connect(database.url())):
        queue_up(client, "x", waiter)
        before = eventually(lambda: database.sql(BELLS))
        (listener,) = database.listeners()
        database.sql("SELECT pg_terminate_backend(%s)", [listener])
        eventually(lambda: database.sql(BELLS) not in ([], before))
    assert waiter.answer()


def test_holders_and_waiters_survive_idle_session_timeout(
    new_database: NewDatabase, connect: Connect, contender: NewContender
) -> None:
    database = new_database("postgresql18")
    client = connect(database.url(options="-c idle_session_timeout=200"), ttl=3600)
    waiter = contender("thread", client)
    lock = fencedlock.FairLock("x", client=client)
    with lock:
        queue_up(client, "x", waiter)
        for _ in range(2):
            before = set(eventually(database.sessions))
            eventually(lambda before=before: before.isdisjoint(database.sessions()))  # type: ignore[misc]
        lock.renew()
    assert waiter.answer()


@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_a_killed_first_waiter_is_skipped(
    kind: str, new_database: NewDatabase, connect: Connect, contender: NewContender
) -> None:
    database = new_database(kind)
    client = connect(database.url(), ttl=3600)
    first, second = contender("process", client), contender("thread", client)
    with fencedlock.FairLock("x", client=client):
        queue_up(client, "x", first, second)
        first.kill()
        eventually(lambda: len(database.listeners()) == (kind == "direct"))
    assert second.answer()
    assert not second.ask("abandoned", "x")


@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_waiters_get_the_lock_in_the_order_of_their_arrival(
    kind: str, new_database: NewDatabase, connect: Connect
) -> None:
    database = new_database(kind)
    clients = [connect(database.url()) for _ in range(8)]
    turns = []
    with ThreadPoolExecutor(32) as threads, fencedlock.FairLock("x", client=clients[0]):
        for number in range(32):
            turns.append(
                threads.submit(visit, fencedlock.FairLock("x", client=clients[number % 8]))
            )
            eventually(lambda: len(clients[0].inspect("x").waiters) == len(turns))
    tokens = [turn.result() for turn in turns]
    assert tokens == sorted(tokens)
