"""A release does not wait for the disk. Its client confirms it later, or repeats it."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any

import psutil
import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.postgresql import unconfirmed
from tests.backends.postgresql.databases import (
    Database,
    NewPostgreSQL,
    require_standby,
    url_of,
)
from tests.backends.postgresql.helpers import QUIET, crash
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.logs import messages_except_pauses
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.programs import ROOT
from tests.support.proxy import HOLD, LOSE_REPLY
from tests.support.waiting import eventually, reaches

PATIENT = {"ttl": 3600, "socket_timeout": 60}
NAMES = {"lock", "permit", "reader", "writer"}


def one_of_each(client: fencedlock.Client) -> list[Any]:
    return [
        fencedlock.FairLock("lock", client=client),
        fencedlock.Semaphore("permit", 1, client=client).permit(),
        fencedlock.RWLock("reader", client=client).read,
        fencedlock.RWLock("writer", client=client).write,
    ]


@contextmanager
def holding_all(client: fencedlock.Client) -> Iterator[None]:
    lock, permit, reader, writer = one_of_each(client)
    with lock, permit, reader, writer:
        yield


def held(server: Any) -> set[str]:
    rows = server.sql(
        "SELECT key FROM fencedlock.locks WHERE claim IS NOT NULL"
        " UNION SELECT key FROM fencedlock.holders"
    )
    return {key.partition("/")[2] for (key,) in rows}


def pending(client: fencedlock.Client) -> int:
    backend: Any = client._state.backend
    return len(backend._unconfirmed)


def assert_released(client: fencedlock.Client) -> None:
    for lock in [*one_of_each(client), fencedlock.RWLock("reader", client=client).write]:
        with lock.within(60):
            assert not lock.abandoned


@pytest.fixture
def resume(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Pauses the background confirmation of releases. Call the returned function to resume it."""
    real = unconfirmed.run_in_background  # type: ignore[attr-defined]
    monkeypatch.setattr(unconfirmed, "run_in_background", lambda *_: None)
    return lambda: monkeypatch.setattr(unconfirmed, "run_in_background", real)


# --- without faults


@pytest.mark.usefixtures("resume")
def test_the_next_grant_confirms_a_release(database: Database, connect: Connect) -> None:
    client = connect(database.url(), **PATIENT)
    for lock in one_of_each(client):
        visit(lock)
        assert pending(client) == 1
    with fencedlock.RLock("busy", client=connect(database.url(), **PATIENT)):
        assert not fencedlock.RLock("busy", client=client).acquire(timeout=0.05)
    assert pending(client) == 1


def test_without_durability_no_release_is_confirmed(database: Database, connect: Connect) -> None:
    client = connect(database.url(durable="false"))
    visit(fencedlock.RLock("x", client=client))
    assert not pending(client)


def test_one_request_confirms_many_releases(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str, resume: Callable[[], None]
) -> None:
    with closing(postgresql.proxy()) as link:
        client = connect(link.url, **PATIENT)
        locks = [fencedlock.Lock(f"{name}/{number}", client=client) for number in range(60)]
        for lock in locks:
            lock.acquire()
        for lock in locks:
            lock.release()
        link.requests.clear()
        resume()
        eventually(lambda: not pending(client))
        assert len(list(filter(link.is_operation, link.requests))) == 1


@pytest.mark.usefixtures("resume")
def test_a_grant_does_not_confirm_a_later_release(
    database: Database, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread can use the connection before the acquiring thread handles its response."""
    client = connect(database.url(), **PATIENT)
    first = fencedlock.Lock("first", client=client)
    first.acquire()
    committed = unconfirmed.UnconfirmedReleases.committed

    def release_first(*arguments: Any) -> None:
        monkeypatch.setattr(unconfirmed.UnconfirmedReleases, "committed", committed)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(first.release).result()
        committed(*arguments)

    monkeypatch.setattr(unconfirmed.UnconfirmedReleases, "committed", release_first)
    with fencedlock.Lock("second", client=client):
        assert pending(client) == 1


def test_a_repeated_release_does_not_affect_the_next_holder(
    database: Database,
    connect: Connect,
    resume: Callable[[], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    client = connect(database.url(), **PATIENT)
    rows = (
        "SELECT l::text FROM fencedlock.locks AS l"
        " UNION SELECT h::text FROM fencedlock.holders AS h ORDER BY 1"
    )
    with holding_all(client):
        sessions = database.sessions()
    database.sql("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) AS pid", [sessions])
    eventually(lambda: not database.sessions())
    with holding_all(connect(database.url(), **PATIENT)):
        before = database.sql(rows)
        assert pending(client) == len(NAMES)
        resume()
        eventually(lambda: not pending(client))
        assert database.sql(rows) == before
    assert_released(client)
    assert not messages_except_pauses(caplog)


def test_a_confirmation_that_hangs_does_not_delay_renewals(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str
) -> None:
    with closing(postgresql.proxy()) as link:
        link.rule = lambda request: HOLD if link.is_call(request, "confirm") else None
        client = connect(link.url, **PATIENT)
        with fencedlock.RLock(name, ttl=4, client=client) as token:
            visit(fencedlock.RLock(f"{name}/other", client=client))
            link.wait_for(lambda: bool(link.held))
            link.requests.clear()
            link.wait_for(lambda: any(link.is_call(each, "renew") for each in link.requests), 20)
            assert connect(postgresql.url).inspect(name).token_number == int(token)
            assert len(link.held) == 1
            link.rule = lambda _request: None
            link.cut()
        client.close()


# --- crashes and failovers


def crash_one_process(server: PostgreSQLLockServer) -> None:
    """Make the server recover from a crash without changing its postmaster or start time."""
    import psycopg

    def writer() -> int:
        with suppress(psycopg.OperationalError, IndexError):
            query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
            return int(server.sql(query)[0][0])
        return 0

    old = eventually(writer)
    os.kill(old, signal.SIGKILL)
    eventually(lambda: not psutil.pid_exists(old) and writer())


@pytest.mark.parametrize("fault", [crash, crash_one_process])
@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_a_release_that_a_crash_has_undone_is_repeated(
    kind: str,
    fault: Callable[[PostgreSQLLockServer], None],
    own_server: Callable[..., Any],
    connect: Connect,
    resume: Callable[[], None],
) -> None:
    server = own_server(any_postgresql() if kind == "direct" else kind, **QUIET)
    client = connect(server.url, **PATIENT)
    with holding_all(client):
        server.direct.stop_background_writes()
    fault(server.direct)
    visit(fencedlock.RLock("other", client=client))  # This grant must not count as a confirmation.
    assert held(server) == NAMES
    resume()
    assert_released(client)
    eventually(lambda: not pending(client))


@pytest.mark.parametrize("fault", ["crash", "failover"])
def test_an_undone_release_is_repeated_within_two_seconds(
    fault: str, start: NewPostgreSQL, connect: Connect, resume: Callable[[], None]
) -> None:
    old = start(**QUIET)
    new = old.standby() if fault == "failover" else old
    if new is not old:
        require_standby(old)
    with closing(old.proxy()) as link:  # the address that follows the primary
        client = connect(link.url, **PATIENT)
        with holding_all(client):
            old.stop_background_writes()
        old.kill()
        link.switch(1)
        resume()
        if new is old:
            new.start()
        else:
            new.promote()
        assert held(new) == NAMES
        link.switch(new.port)
        began_at = time.monotonic()
        eventually(lambda: not held(new))
        assert time.monotonic() - began_at < 2
        assert_released(connect(new.url))
        client.close()


def test_a_release_on_an_old_primary_is_repeated_on_the_new_one(
    start: NewPostgreSQL, connect: Connect
) -> None:
    old = start()
    new = old.standby()
    require_standby(old)
    with holding_all(connect(url_of(old, new), ttl=3600, socket_timeout=1)):
        new.promote()
    assert_released(connect(new.url))


def test_the_release_of_a_task_is_repeated_after_its_loop_has_ended(
    start: NewPostgreSQL, connect: Connect, resume: Callable[[], None]
) -> None:
    server = start(**QUIET)
    client = connect(server.url, **PATIENT)

    async def work() -> None:
        async with fencedlock.asyncio.RLock("lock", client=client):
            server.stop_background_writes()

    asyncio.run(work())
    crash(server)
    assert held(server) == {"lock"}
    resume()
    assert_released(client)


@pytest.mark.usefixtures("resume")
def test_close_repeats_a_retried_release_that_a_crash_has_undone(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    with closing(server.proxy()) as link:
        client = connect(link.url, ttl=3600, socket_timeout=1)
        fates = iter([LOSE_REPLY])
        with fencedlock.RLock("lock", client=client):
            server.stop_background_writes()
            link.rule = lambda sent: next(fates, None) if link.is_call(sent, "release") else None
        crash(server)
        assert held(server) == {"lock"}
        eventually(lambda: reaches(client))
        server.stop_background_writes()
        client.close()
    crash(server)
    assert not held(server)


def test_a_release_is_forgotten_when_its_lease_would_have_ended(
    start: NewPostgreSQL, connect: Connect, resume: Callable[[], None]
) -> None:
    server = start()
    client = connect(server.url, ttl=2)
    visit(fencedlock.RLock("x", client=client))
    server.kill()
    assert pending(client)
    resume()
    eventually(lambda: not pending(client))


ENDINGS = {
    "released": "use()",
    "held": "lock.acquire()",
    "exit handler": "last.append(use)",
    "forked child": "use(); child = fork.Process(target=use); child.start(); child.join()\n"
    "os._exit(child.exitcode)",
}

PROGRAM = """
import atexit, multiprocessing, os, sys

last = []
atexit.register(lambda: [each() for each in last])  # runs after the handlers of fencedlock

import fencedlock

fork = multiprocessing.get_context("fork")
lock = fencedlock.RLock("lock", client=fencedlock.connect(sys.argv[1], ttl=3600))

def use():
    with lock:
        pass
"""


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_releases_of_a_process_are_durable_when_it_has_exited(
    ending: str, start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    connect(server.url).ping()
    server.stop_background_writes()
    command = [sys.executable, "-c", PROGRAM + ENDINGS[ending], server.url]
    subprocess.run(command, check=True, cwd=ROOT)
    crash(server)
    assert server.sql("SELECT claim FROM fencedlock.locks") == [(None,)]


def test_a_waiter_whose_withdrawal_a_crash_has_undone_is_skipped(
    start: NewPostgreSQL, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._core.claims.MAX_WAITER_TTL_SECONDS", 3600)
    server = start(**QUIET)
    holder = fencedlock.Lock("x", client=connect(server.url, **PATIENT))
    lock = fencedlock.Lock("x", client=connect(server.url, **PATIENT))
    cancel = fencedlock.Cancellation()
    with ThreadPoolExecutor(1) as pool, holder:
        server.stop_background_writes()
        waiting = pool.submit(lock.acquire, cancel=cancel)
        listening = "SELECT 1 FROM fencedlock.waiters WHERE bell IS NOT NULL"
        eventually(lambda: server.sql(listening))
        holder.renew()  # writes the waiter to the disk
        cancel.cancel()
        assert isinstance(waiting.exception(), fencedlock.AcquireCancelledError)
        eventually(lambda: not server.sql(listening))
        crash(server)
        assert server.sql(listening)
        waiting = pool.submit(lock.acquire, timeout=20)
        eventually(lambda: len(server.sql("SELECT 1 FROM fencedlock.waiters WHERE ticket > 0")) > 1)
    assert waiting.result()
    lock.release()
