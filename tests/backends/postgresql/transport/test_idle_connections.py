"""A client without holders or waiters closes its connections, so that the database can suspend."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

import fencedlock
from tests.backends.postgresql.databases import Database
from tests.support.fixture_types import Connect, NewContender
from tests.support.waiting import eventually, queue_up

HEARD = "SELECT fencedlock.is_listening_v1(bell) FROM fencedlock.waiters WHERE ticket > 0"

SetIdle = Callable[[float], None]


@pytest.fixture
def set_idle(database: Database, monkeypatch: pytest.MonkeyPatch) -> SetIdle:
    """Sets the time after which connections are idle. It is short at first."""
    package = "fencedlock._backends.postgresql"
    monkeypatch.setattr(f"{package}.listener.PING_SECONDS", 0.05)
    monkeypatch.setattr(f"{package}.transport.pool.IDLE_SECONDS", 0.5)

    def set_for_listener(seconds: float) -> None:
        monkeypatch.setattr(f"{package}.listener.IDLE_SECONDS", seconds)

    set_for_listener(0.0)
    return set_for_listener


@pytest.mark.usefixtures("set_idle")
def test_a_client_that_has_never_held_a_lock_disconnects(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    for _ in range(2):
        client.ping()
        eventually(lambda: not database.sessions())


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_an_idle_client_disconnects_and_its_next_waiter_is_notified(
    kind: str, set_idle: SetIdle, database: Database, connect: Connect, contender: NewContender
) -> None:
    holder = connect(database.url(application_name="holder"), ttl=3600)
    waiter = contender(kind, connect(database.url(), ttl=3600))
    for _ in range(2):
        set_idle(3600)
        with fencedlock.FairLock("x", client=holder):
            queue_up(holder, "x", waiter)
            eventually(lambda: database.notified_waiters() == [True])
        assert waiter.answer()
        waiter.ask("release", "x")
        set_idle(0)
        eventually(lambda: not database.sessions())


@pytest.mark.usefixtures("set_idle")
def test_a_holder_keeps_one_connection_to_notice_a_restart(
    database: Database, connect: Connect
) -> None:
    lock = fencedlock.Lock("x", client=connect(database.url(), ttl=3600))
    other = connect(database.url(application_name="other"))
    lock.acquire()
    other.ping()
    others = "SELECT pid FROM pg_stat_activity WHERE application_name = 'other'"
    eventually(lambda: not database.sql(others))
    assert len(database.sessions()) == 1
    lock.release()


def test_an_idle_listener_stops_reconnecting(
    set_idle: SetIdle, database: Database, connect: Connect
) -> None:
    set_idle(3600)
    with closing(database.server.proxy()) as link:
        client = connect(database.url(listen_url=link.url))
    backend: Any = client._state.backend
    client._state.listen(60)
    set_idle(0)
    eventually(lambda: backend._server.listening._resumed._sleepers)


@pytest.mark.parametrize("late", ["request", "response"])
def test_a_waiter_that_joins_while_the_listener_closes_is_notified(
    late: str, set_idle: SetIdle, database: Database, connect: Connect, contender: NewContender
) -> None:
    """The request refers to a listener connection that closes before the waiter sleeps."""
    set_idle(3600)
    holder = connect(database.url(application_name="holder"), ttl=3600)
    lock = fencedlock.FairLock("x", client=holder)
    lock.acquire()
    with closing(database.server.proxy()) as link:
        url = link.url.replace("/postgres?", f"/{database.name}?")
        client = connect(url, ttl=3600, socket_timeout=60)
        client._state.listen(60)
        (listener,) = eventually(database.listeners)
        closed: list[bool] = []

        def close_listener(packet: bytes) -> None:
            if not closed and (b"'join'" in packet or b"waiting " in packet):
                set_idle(0)
                eventually(lambda: not database.sessions(f"pid = {listener}"))
                set_idle(3600)
                closed.append(True)

        setattr(link, "rule" if late == "request" else "reply_rule", close_listener)
        waiter = contender("thread", client)
        queue_up(holder, "x", waiter)
        eventually(lambda: closed and database.sql(HEARD) == [True])
        lock.release()
        assert waiter.answer()
        waiter.ask("release", "x")
