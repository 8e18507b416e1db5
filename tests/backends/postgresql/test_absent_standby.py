"""While the synchronous standby is down, requests neither succeed nor pile up on the server."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from tests.backends.postgresql.databases import NewPostgreSQL, require_standby, waiting_commits
from tests.support.fixture_types import Connect, NewContender
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.programs import ROOT
from tests.support.waiting import eventually, queue_up, reaches
from tests.tools.faults.tasks import Loop

PATIENT = {"ttl": 3600, "socket_timeout": 60}


def end_all_waits(server: PostgreSQLLockServer, function: str, call: Future[Any]) -> None:
    """Cancel or terminate each commit that waits for the standby, until the call has ended."""
    while not call.done():
        server.sql(f"SELECT {function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        wait([call], timeout=0.02)


@pytest.mark.parametrize(
    ("function", "messages"),
    [
        ("pg_cancel_backend", "notice"),
        ("pg_cancel_backend", "error"),  # which hides the only sign of the cancellation
        ("pg_terminate_backend", "notice"),
    ],
)
def test_a_commit_whose_standby_wait_is_aborted_is_not_a_success(
    function: str,
    messages: str,
    start: NewPostgreSQL,
    connect: Connect,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A retry finds its change already committed locally, but must still wait for the standby."""
    server = start(client_min_messages=messages)
    client = connect(server.url, ttl=3600, socket_timeout=1, outage_timeout=0.5)
    locks = {
        name: fencedlock.Lock(name, client=client)
        for name in ("renew", "detach", "attach", "keep", "release")
    }
    sender = fencedlock.Lock("attach", client=connect(server.url, **PATIENT))
    sender.acquire()
    secret = sender.detach()
    for name in ("renew", "detach", "keep", "release"):
        assert locks[name].acquire(timeout=60)
    require_standby(server)
    failing: list[Callable[[], object]] = [
        partial(fencedlock.Lock("free", client=client).acquire, blocking=False),
        partial(fencedlock.Lock("retried", client=client).acquire, timeout=0.5),
        locks["renew"].renew,
        locks["detach"].detach,
        partial(locks["attach"].attach, secret),
        partial(client.raise_floor, fencedlock.FencingToken("floor", 2**52)),
    ]
    with ThreadPoolExecutor(1) as thread:
        for call in failing:
            future = thread.submit(call)
            end_all_waits(server, function, future)
            assert isinstance(future.exception(), fencedlock.BackendUnavailableError), call
        end_all_waits(server, function, thread.submit(locks["keep"].release, keep=60))
        assert "the release of lock 'keep' was not confirmed" in caplog.text
        caplog.set_level("DEBUG", "fencedlock")
        end_all_waits(server, function, thread.submit(locks["release"].release))
        attempts = partial(eventually, lambda: caplog.text.count("may not be durable yet") >= 2)
        future = thread.submit(attempts)
        end_all_waits(server, function, future)
        assert future.result()
    require_standby(server, "")
    locks["renew"].release()


@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_a_request_that_times_out_is_cancelled_on_the_server(
    kind: str, own_server: Callable[..., Any], connect: Connect
) -> None:
    server = own_server(any_postgresql() if kind == "direct" else kind)
    client = connect(server.url, socket_timeout=0.5, ttl=3600)
    connect(server.url).ping()
    require_standby(server)

    def try_to_lock(number: int) -> None:
        with pytest.raises(fencedlock.BackendUnavailableError):
            fencedlock.Lock(f"orders/{number}", client=client).acquire(blocking=False)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(try_to_lock, range(9)))
    # The withdrawals go on for a while, one at a time.
    eventually(lambda: len(waiting_commits(server)) <= 1, 20)
    client.close()
    eventually(lambda: not waiting_commits(server), 20)


@contextmanager
def callers(
    kind: str, client: fencedlock.Client, *, blocking: bool
) -> Iterator[Callable[[str], Future[Any]]]:
    """Yield a function that begins to acquire a name in a new thread or task."""

    async def in_task(name: str) -> object:
        return await fencedlock.asyncio.Lock(name, client=client).acquire(blocking)

    def begin(name: str) -> Future[Any]:
        if kind == "task":
            return asyncio.run_coroutine_threadsafe(in_task(name), loop.loop)
        return threads.submit(fencedlock.Lock(name, client=client).acquire, blocking)

    with ThreadPoolExecutor(100) as threads, closing(Loop()) as loop:
        yield begin


@pytest.mark.parametrize("other_request", ["keepalive", "ping", "busy try"])
@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize("kind", ["thread", "task"])
def test_responses_that_need_no_commit_keep_no_caller_in_the_queue(
    kind: str, blocking: bool, other_request: str, start: NewPostgreSQL, connect: Connect
) -> None:
    """The callers give up together, instead of waiting for the standby one after the other."""
    server = start()
    leader = fencedlock.Lock("leader", client=connect(server.url, **PATIENT))
    leader.acquire()
    # The other requests get a connection even while a commit hangs.
    client = connect(server.url, ttl=3600, socket_timeout=2, outage_timeout=2, max_connections=4)
    eventually(partial(reaches, client))
    require_standby(server)
    requests: dict[str, Callable[[], object]] = {
        "keepalive": lambda: client._state.backend._server.ask(  # type: ignore[attr-defined]
            lambda _: "SELECT 1", 2, is_urgent=True
        ),
        "ping": client.ping,
        "busy try": partial(fencedlock.Lock("leader", client=client).acquire, blocking=False),
    }
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(0.02):
            with suppress(fencedlock.BackendUnavailableError):
                requests[other_request]()

    with ThreadPoolExecutor(1) as thread, callers(kind, client, blocking=blocking) as begin:
        repeating = thread.submit(repeat)
        calls = [begin(f"orders/{number}") for number in range(24)]
        late_calls = wait(calls, timeout=20).not_done
        is_over.set()
        repeating.result()
        require_standby(server, "")
    assert not late_calls
    assert {type(call.exception()) for call in calls} == {fencedlock.BackendUnavailableError}


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_tries_do_not_wait_in_turn_for_the_commit_of_another_client(
    kind: str, start: NewPostgreSQL, connect: Connect
) -> None:
    """That commit keeps the name's mutex, for which each request waits half of its time."""
    server = start()
    other = connect(server.url, **PATIENT)
    held = fencedlock.Lock("held", client=other)
    held.acquire()
    renewed = fencedlock.Lock("renewed", client=other)
    renewed.acquire()
    client = connect(server.url, ttl=3600, socket_timeout=2)
    eventually(partial(reaches, client))
    require_standby(server)
    with ThreadPoolExecutor(1) as thread, callers(kind, client, blocking=False) as begin:
        renewal = thread.submit(renewed.renew)
        eventually(lambda: waiting_commits(server))
        pairs = [(begin("renewed"), begin("held")) for _ in range(40)]
        calls = [call for call, _ in pairs]
        late_calls = wait(calls, timeout=20).not_done
        require_standby(server, "")
        renewal.result()
    assert not late_calls
    assert {type(call.exception()) for call in calls} == {fencedlock.BackendUnavailableError}


@pytest.mark.parametrize("kind", ["thread", "task"])
@pytest.mark.parametrize("block", ["LOCK fencedlock.locks", "TABLE fencedlock.locks FOR UPDATE"])
def test_a_crowd_waits_for_another_session_longer_than_the_outage_timeout(
    block: str, kind: str, start: NewPostgreSQL, connect: Connect
) -> None:
    """Its requests hang like commits, but the server works."""
    server = start()
    client = connect(server.url, outage_timeout=4)
    names = [f"orders/{number}" for number in range(24)]
    for name in names:
        with fencedlock.Lock(name, client=client):
            pass
    with server.connect() as db, callers(kind, client, blocking=True) as begin:
        with db.transaction():
            db.execute(block)
            calls = list(map(begin, names))
            assert not wait(calls, timeout=12, return_when="FIRST_COMPLETED").done
        assert [call.result() for call in calls] == [True] * len(names)


GIVE_UP = """
import sys, threading, fencedlock

lock = fencedlock.Lock("x", client=fencedlock.connect(sys.argv[1], socket_timeout=60, ttl=3600))
if sys.argv[2] == "timeout":
    try:
        lock.acquire(timeout=0.5)
    except fencedlock.BackendUnavailableError:
        pass
else:
    threading.Thread(target=lock.acquire, daemon=True).start()
    sys.stdin.read()
"""


@pytest.mark.parametrize("way", ["timeout", "exit", "timeout with the system's libpq"])
def test_an_exiting_process_cancels_its_pending_requests(
    way: str, start: NewPostgreSQL, connect: Connect
) -> None:
    environment = dict(os.environ)
    if "libpq" in way:  # Before version 17, libpq has a different API for cancellation.
        environment["PSYCOPG_IMPL"] = "python"
        probe = [sys.executable, "-c", "import psycopg"]
        if subprocess.run(probe, env=environment, capture_output=True).returncode:
            pytest.skip("the system has no libpq")
    server = start()
    connect(server.url).ping()
    require_standby(server)
    command = [sys.executable, "-c", GIVE_UP, server.url, way.split(maxsplit=1)[0]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, cwd=ROOT) as process:
        eventually(lambda: waiting_commits(server) or process.poll() is not None)
    assert process.returncode == 0
    eventually(lambda: not waiting_commits(server), 20)


RELEASE_IN_THE_BACKGROUND = """
import asyncio, sys, fencedlock.asyncio

client = fencedlock.connect(sys.argv[1], socket_timeout=60, ttl=3600)
lock = fencedlock.asyncio.Lock("x", client=client)
asyncio.run(lock.acquire())
input("acquired\\n")
lock.release(keep=60)  # Without a running loop, the heartbeat sends the request.
sys.stdin.read()
"""


@pytest.mark.parametrize("kind", ["direct", "pgbouncer"])
def test_an_exiting_process_cancels_a_request_that_has_used_up_the_time_for_closing(
    kind: str, own_server: Callable[..., Any]
) -> None:
    server = own_server(any_postgresql() if kind == "direct" else kind)
    command = [sys.executable, "-c", RELEASE_IN_THE_BACKGROUND, server.url]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "acquired\n"
        require_standby(server)
        print(file=process.stdin, flush=True)
        eventually(lambda: waiting_commits(server))
    assert process.returncode == 0
    eventually(lambda: not waiting_commits(server), 20)


@pytest.mark.parametrize("change", ["release", "keep", "renew", "force_release"])
def test_a_commit_that_waits_for_the_standby_does_not_block_notify(
    change: str, start: NewPostgreSQL, connect: Connect, contender: NewContender
) -> None:
    """A transaction that notifies holds a server-wide lock until it has committed."""
    server = start()
    client = connect(server.url, **PATIENT)
    lock = fencedlock.Lock("x", client=client)
    lock.acquire()
    waiter = contender("thread", connect(server.url, **PATIENT))
    queue_up(client, "x", waiter)
    eventually(lambda: server.sql("SELECT 1 FROM fencedlock.waiters WHERE bell > 0"))
    require_standby(server)
    changes: dict[str, Callable[[], object]] = {
        "release": lock.release,
        "keep": partial(lock.release, keep=1),
        "renew": partial(lock.renew, 9),
        "force_release": partial(client.force_release, "x"),
    }
    with ThreadPoolExecutor(1) as thread:
        changing = thread.submit(changes[change])
        try:
            eventually(lambda: waiting_commits(server))
            server.sql("SET lock_timeout = '1s'; SET synchronous_commit = off; NOTIFY application")
        finally:
            require_standby(server, "")
        changing.result()
    with suppress(fencedlock.FencedLockError):
        lock.release()
    assert waiter.answer()
