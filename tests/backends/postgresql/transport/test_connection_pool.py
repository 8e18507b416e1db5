"""The PostgreSQL connection pool: ``max_connections``, priority for renewals, signal handlers."""

import itertools
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from queue import Queue, SimpleQueue
from typing import Any
from urllib.parse import urlencode

import pytest
import redis

import fencedlock
from fencedlock._platform.threads import Worker
from fencedlock._transport.retries import Retries
from fencedlock._transport.stalls import Stalls
from tests.backends.postgresql.databases import Database
from tests.backends.postgresql.helpers import pool_of
from tests.support.fixture_types import Connect, NewContender
from tests.support.interrupts import Handler, Interrupt, TimeLimit
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.proxy import HOLD
from tests.support.waiting import eventually, queue_up


def test_a_refused_connection_is_not_retried_while_another_one_is_open(
    own_server: Callable[..., Any], connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller waits for the open connection, instead of reconnecting until its timeout."""
    server = own_server(any_postgresql())
    from fencedlock._backends.postgresql.transport.pool import Loan

    monkeypatch.setattr("fencedlock._backends.postgresql.transport.pool.RESERVE_AFTER_SECONDS", 0.0)
    server.sql("CREATE ROLE limited LOGIN")
    server.sql("GRANT CREATE ON DATABASE postgres TO limited")
    client = connect(server.url.replace("postgres@", "limited@"), max_connections=5)
    pool = pool_of(client)
    loans = [Loan(60, is_urgent=True) for _ in range(4)]
    connections = [pool.take(loan) for loan in loans]
    for connection in connections[:-1]:
        connection.close()
    for loan in loans:
        pool.give_back(loan)

    server.sql("ALTER ROLE limited CONNECTION LIMIT 1")
    client.ping()
    busy = Loan(60)
    pool.take(busy)
    with ThreadPoolExecutor(1) as thread:
        refused = thread.submit(client.ping)
        eventually(pool._queued)
        pool.give_back(busy)
    refused.result()
    assert (server.folder / "log").read_text().count("too many connections") == 1

    server.kill()
    with pytest.raises(fencedlock.BackendUnavailableError):
        client.ping()


@pytest.mark.parametrize(
    ("options", "requests"),
    [({}, 1), ({"max_connections": "2"}, 1), ({"max_connections": "5"}, 3)],
)
def test_slow_requests_leave_one_connection_for_renewals(
    options: dict[str, str], requests: int, database: Database, connect: Connect
) -> None:
    with ThreadPoolExecutor(6) as threads, closing(database.server.proxy()) as link:
        url = link.url.replace("/postgres?", f"/{database.name}?")
        client = connect(f"{url}&{urlencode(options)}", ttl=3600, socket_timeout=60)
        lock = fencedlock.Lock("x", client=client)
        lock.acquire()
        link.rule = lambda request: HOLD if b"inspect_v1" in request else None
        for _ in range(6):
            threads.submit(client.ping)
        link.wait_for(lambda: len(link.held) == requests)
        eventually(lambda: len(pool_of(client)._queued()) == 6 - requests)
        for loan in pool_of(client)._queued():
            loan.reserve_at = 0.0  # Even after a long wait, the last connection stays reserved.
        pool_of(client)._serve()
        assert len(pool_of(client)._queued()) == 6 - requests
        lock.renew()
        assert len(link.held) == requests
        assert len(database.sessions()) == requests + 1
        link.rule = lambda _request: None
        link.cut()
        lock.release()


def test_a_renewal_waits_for_a_quick_request_instead_of_opening_a_connection(
    database: Database, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    monkeypatch.setattr(
        "fencedlock._backends.postgresql.transport.pool.RESERVE_AFTER_SECONDS", 60.0
    )
    pool = pool_of(connect(database.url()))
    request = Loan(600)
    renewal = Loan(600, is_urgent=True)
    connection = pool.take(request)
    with ThreadPoolExecutor(1) as thread:
        taken = thread.submit(pool.take, renewal)
        eventually(lambda: pool._queued() or taken.done())
        pool.give_back(request)
    assert taken.result() is connection
    pool.give_back(renewal)


def test_a_pause_before_a_request_is_sent_does_not_count_against_the_server(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checking a connection releases the GIL, which another thread may then keep for long."""
    from fencedlock._backends.postgresql.transport.connection import Connection

    timeout_seconds = 3
    pauses = {threading.get_ident(): timeout_seconds}
    is_alive = Connection.is_alive

    def is_alive_after_a_pause(connection: Connection) -> bool:
        time.sleep(pauses.pop(threading.get_ident(), 0))
        return is_alive(connection)

    with closing(postgresql.proxy()) as link, connect(link.url, ttl=60) as client:
        client.ping()
        link.round_trip_seconds = 0.3
        monkeypatch.setattr(Connection, "is_alive", is_alive_after_a_pause)
        lock = fencedlock.Lock(name, client=client)
        assert lock.acquire(timeout=timeout_seconds)
        assert not pauses
        lock.release()


def test_a_renewal_does_not_wait_for_a_handshake_that_hangs(
    postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    with closing(postgresql.proxy()) as link:
        client = connect(f"{link.url}&connect_timeout=600", ttl=3600, socket_timeout=20)
        lock = fencedlock.Lock("handshake", client=client)
        lock.acquire()
        link.rule = lambda request: HOLD if b"database\0" in request and not link.held else None
        while not link.held:
            pool_of(client).discard_idle()
            with suppress(fencedlock.BackendUnavailableError):
                client._state.backend.ping(0.05)
        lock.renew()
        link.cut()
        lock.release()


@pytest.mark.parametrize("caller", ["the same thread", "another thread"])
def test_a_request_paused_by_a_signal_handler_blocks_no_other_request(
    caller: str, postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    client = connect(postgresql.url, socket_timeout=20)
    pool = pool_of(client)
    interrupted = Loan(3600)
    pool.take(interrupted)
    if caller == "the same thread":
        client.ping()
    else:
        interrupted.until = 0.0
        with ThreadPoolExecutor(1) as thread:
            thread.submit(client.ping).result()
    pool.give_back(interrupted)

    pool.take(Loan(3600))  # The limit applies again.
    with ThreadPoolExecutor(1) as thread:
        assert "earlier requests" in str(thread.submit(pool.take, Loan(0.05)).exception())


def test_a_signal_handler_that_renews_unblocks_other_threads(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    client = connect(postgresql.url, ttl=3600)
    pool = pool_of(client)
    lock = fencedlock.Lock(name, client=client)
    with lock, ThreadPoolExecutor(1) as thread:
        slow = Loan(3600)
        pool.take(slow)
        thread.submit(pool.take, renewal := Loan(60, is_urgent=True)).result()
        pool.give_back(renewal)  # The spare connection is open now.
        lock.renew()
        thread.submit(client.ping).result()
        pool.give_back(slow)


@pytest.mark.parametrize("call", ["take", "take from the queue", "pass on", "was_disconnected"])
def test_the_pool_is_reentrant_from_a_signal_handler_at_any_point(
    call: str, postgresql: PostgreSQLLockServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler sends a request, and waits until another thread has taken a connection."""
    from fencedlock._backends.postgresql.transport.pool import Loan

    monkeypatch.setattr("fencedlock._backends.postgresql.transport.pool.RESERVE_AFTER_SECONDS", 0.0)
    client = connect(postgresql.url, socket_timeout=20)
    pool = pool_of(client)
    monkeypatch.setattr(pool, "trim", lambda _now: None)  # keeps the heartbeat out of the pool
    client.ping()
    kept: dict[object, Loan] = {}

    def keep(loan: Loan) -> object:
        connection = pool.take(loan)
        assert kept.setdefault(connection, loan) is loan
        return connection

    def give_back(connection: object) -> None:
        pool.give_back(kept.pop(connection))

    def request() -> None:
        give_back(keep(Loan(20)))

    def give_way(connection: object) -> None:
        eventually(pool._queued)
        give_back(connection)

    def handle() -> None:
        request()
        other.submit(request).result(20)
        other.submit(keep, Loan(20, is_urgent=True)).result(20)

    with ThreadPoolExecutor(1) as other:
        for number in itertools.count(1):
            handler = Handler(number, handle)
            if call == "take from the queue":
                first = other.submit(keep, Loan(20)).result()
                rival = other.submit(give_way, first)
                handler.run(request)
                rival.result()
            elif call == "pass on":
                first = keep(Loan(20))
                rival = other.submit(request)
                eventually(pool._queued)
                handler.run(partial(give_back, first))
                rival.result()
            else:
                handler.run(request if call == "take" else pool.was_disconnected)
            if not handler.came:
                break
            give_back(*kept)
    assert number > 10
    assert len(pool._connections()) <= 3


def test_a_signal_handler_overtakes_a_request_that_timed_out(
    postgresql: PostgreSQLLockServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    monkeypatch.setattr("fencedlock._backends.postgresql.transport.pool.CHECK_SECONDS", 3600.0)
    client = connect(postgresql.url)
    pool = pool_of(client)
    busy = Loan(3600)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(pool.take, busy).result()
        with pytest.raises(fencedlock.BackendUnavailableError):
            pool.take(Loan(0))  # The signal handler runs before this loan is given back.
        take_slot = pool._take_slot

        def free_and_take(loan: Loan) -> object:
            pool.give_back(busy)
            return take_slot(loan)

        monkeypatch.setattr(pool, "_take_slot", free_and_take)
        client.ping()


def test_an_interrupted_request_passes_its_connection_on_at_once(
    postgresql: PostgreSQLLockServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._backends.postgresql.transport.pool.CHECK_SECONDS", 3600.0)
    monkeypatch.setattr(
        "fencedlock._backends.postgresql.transport.pool.RESERVE_AFTER_SECONDS", 3600.0
    )
    client = connect(postgresql.url, socket_timeout=300)
    backend: Any = client._state.backend
    pool = pool_of(client)
    monkeypatch.setattr(pool, "trim", lambda _now: None)  # keeps the heartbeat out of the pool
    asked: SimpleQueue[bool] = SimpleQueue()  # Its put() is C code, which no interrupt can split.
    served: Queue[None] = Queue()
    pending = []

    def follow() -> None:
        while asked.get():
            backend.ping(300)
            served.put(None)

    def statement(_deadline_us: int) -> str:
        pending.append(True)
        asked.put(True)
        eventually(lambda: any(pool._queues))
        return "SELECT 1"

    with ThreadPoolExecutor(1) as thread:
        thread.submit(follow)
        try:
            for number in itertools.count(1):
                client.ping()
                interrupt = Interrupt(number, TimeLimit)
                with suppress(TimeLimit):
                    interrupt.run(partial(backend._server.ask, statement, 60))
                if pending:
                    assert not any(pool._queues), interrupt.where
                    served.get(timeout=20)
                    pending.clear()
                if not interrupt.came:
                    break
        finally:
            asked.put(False)
    assert number > 10


@pytest.mark.parametrize("awaited", ["a handshake", "a busy connection"])
def test_a_signal_handler_releases_mutexes_while_it_awaits_a_connection(
    awaited: str, postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    client = connect(postgresql.url)
    backend: Any = client._state.backend
    pool = pool_of(client)
    mutex = backend._server.floors._mutex
    client.ping()
    busy = Loan(3600)

    def finish() -> None:
        with mutex:
            pool.give_back(busy)

    with ThreadPoolExecutor(1) as thread:
        connection = thread.submit(pool.take, busy).result()
        if awaited == "a handshake":
            connection.close()
            pool.give_back(busy)
        with mutex:
            thread.submit(finish)
            client.ping()


def test_waiters_poll_if_max_connections_is_two(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    holder = connect(database.url(application_name="holder"))
    client = connect(database.url(), max_connections=2)
    waiter = contender("thread", client)
    with fencedlock.FairLock("x", client=holder):
        queue_up(holder, "x", waiter)
        assert database.notified_waiters() == [False]
        assert not database.listeners()
    assert waiter.answer()
    assert "max_connections=2" in client._state.backend.diagnose(60).describe()[1]


@pytest.mark.parametrize(
    ("url", "count", "words"),
    [
        ("postgresql://db/shop", 1, "at least 2"),
        ("postgresql://db/shop?max_connections=0", None, "at least 2"),
        ("postgresql://db/shop?max_connections=many", None, "whole number"),
        ("postgresql://db/shop", True, "whole number"),
        ("postgresql://db/shop", 10**9, "at most 100"),
        ("postgresql://db/shop?listen_url=postgresql%3A%2F%2Fdb", 2, "no connection for listen"),
        ("redis://host?max_connections=5", None, "only to PostgreSQL"),
        ("etcd://host", 5, "only to PostgreSQL"),
        ("memory://", 5, "only to PostgreSQL"),
        (redis.Redis(), 5, "only to PostgreSQL"),
    ],
)
def test_an_invalid_max_connections_is_rejected(url: object, count: Any, words: str) -> None:
    pytest.importorskip("psycopg", exc_type=ImportError)
    with pytest.raises(fencedlock.ConfigurationError, match=words):
        fencedlock.connect(url, max_connections=count)


def test_the_first_request_of_the_heartbeat_may_have_the_last_connection(
    database: Database, connect: Connect
) -> None:
    from fencedlock._backends.postgresql.transport.pool import Loan

    pool = pool_of(connect(database.url()))
    loan = Loan(60)
    heartbeat = Worker(partial(pool.take, loan), "fencedlock-heartbeat", is_heartbeat=True)
    heartbeat.start()
    heartbeat.wait(60)
    pool.give_back(loan)
    assert loan.is_urgent


def test_a_repeat_keeps_its_time_on_a_near_but_slow_server(
    postgresql: PostgreSQLLockServer,
    proxy: Callable[..., Any],
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Stalls, "is_busy", lambda _self: True)
    link = proxy(postgresql)
    client = connect(link.url, ttl=600, socket_timeout=600)
    lock = fencedlock.Lock(name, client=client)
    with lock:
        pass
    delayed = []

    def plan_repeat(*_: object) -> float:
        client.ping()  # Another caller has replaced the connection that has timed out.
        return 600  # The rule gives one second, which a busy machine could use up.

    def delay(request: bytes) -> None:
        if link.is_call(request, "acquire"):
            delayed.append(request)
            time.sleep(1.2)

    monkeypatch.setattr(Retries, "least_seconds", plan_repeat)
    link.rule = delay
    assert lock.acquire(timeout=0.01)
    assert len(delayed) >= 2
    lock.release()
