"""A call skips only a lock that somebody holds, and only a scheduled job waits for the server."""

import asyncio
import logging
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._base.handle import handle_of
from tests.backends.redis.redis_helpers import restart
from tests.support.servers import KEEPS_DATA, free_port
from tests.support.waiting import eventually, reaches

FOREVER = 600
scheduled = partial(fencedlock.exclusive, busy="skip", at_least=0.01)


def run(url, *options):
    words = [sys.executable, "-m", "fencedlock", "run", "--url", url, "x", *options]
    return subprocess.run([*words, "--", "echo", "ran"], capture_output=True, text=True)


@pytest.fixture(params=["function", "coroutine", "generator", "limited"])
def call(request):
    """Makes a call that skips a busy lock "x", by default as a job. Returns "ran" or None."""
    if request.param == "limited":  # Only Celery can make that a job.
        app = pytest.importorskip("celery").Celery(set_as_current=False)

    def function():
        return "ran"

    async def coroutine():
        return "ran"

    def generator():
        yield "ran"

    def call(client, *, is_job=True, **options):
        options |= {"busy": "skip", "client": client}
        decorate = fencedlock.exclusive("x", at_least=0.01 * is_job, **options)
        match request.param:
            case "function":
                return decorate(function)()
            case "coroutine":
                return asyncio.run(decorate(coroutine)())
            case "generator":
                return "".join(decorate(generator)()) or None
        task = app.task(fencedlock.limited("x", 1, **options)(function), shared=False)
        return task.apply(throw=True).result if is_job else task()

    call.role = "permit" if request.param == "limited" else "lock"
    return call


def hold(role, client):
    if role in ("read", "write"):
        lock = getattr(fencedlock.RWLock("x", client=client), role)
    elif role == "permit":
        lock = fencedlock.Semaphore("x", 1, client=client).permit()
    else:
        lock = fencedlock.Lock("x", client=client)
    lock.acquire()
    return lock


def test_a_job_that_is_due_in_a_pause_runs_after_it(call, own_server, connect):
    server = own_server()
    client = connect(server.url, quarantine=1.5)
    client.ping()
    began = time.monotonic()
    restart(server)
    assert call(client) == "ran"
    assert time.monotonic() - began > 1.5


def test_an_explicit_timeout_fails_in_a_pause(call, own_server, connect):
    server = own_server()
    client = connect(server.url, ttl=FOREVER)
    client.ping()
    restart(server)
    with pytest.raises(fencedlock.BackendUnavailableError, match="has restarted"):
        call(client, timeout=0)


@pytest.mark.parametrize("trouble", ["pause", "outage"])
def test_a_call_that_is_no_job_does_not_wait_for_the_server(trouble, call, own_server, connect):
    server = own_server()
    client = connect(server.url, ttl=FOREVER, outage_timeout=FOREVER)
    client.ping()
    restart(server) if trouble == "pause" else server.kill()
    with pytest.raises(fencedlock.BackendUnavailableError, match=r"has restarted|connect"):
        call(client, is_job=False)


@pytest.mark.parametrize("is_job", [True, False])
def test_a_job_that_is_running_is_skipped_in_a_pause(is_job, call, own_server, connect, caplog):
    caplog.set_level(logging.INFO, "fencedlock")
    server = own_server()
    client = connect(server.url, ttl=FOREVER)
    client.ping()
    held = hold(call.role, connect(server.url, ttl=FOREVER))
    restart(server)
    eventually(lambda: "was reclaimed" in caplog.text)
    assert call(client, is_job=is_job) is None
    assert " ago)" in next(line for line in caplog.messages if line.startswith("skipped a call"))
    held.release()


@pytest.mark.parametrize(
    ("role", "options", "output"),
    [
        ("read", ["--write"], ""),
        ("write", ["--read"], ""),
        ("read", ["--read"], "ran\n"),
        ("permit", ["--permits", "2"], "ran\n"),
    ],
)
def test_a_command_in_a_pause_skips_only_if_it_has_no_room(
    role, options, output, own_server, connect, caplog
):
    server = own_server()
    held = hold(role, connect(server.url, ttl=FOREVER))
    restart(server)
    eventually(lambda: "was reclaimed" in caplog.text)
    url = f"{server.url}?quarantine={4 if output else FOREVER}"
    done = run(url, "--no-wait", "-E", "0", *options)
    assert (done.returncode, done.stdout) == (0, output)
    held.release()


def test_a_long_ttl_does_not_lengthen_the_pause_of_a_command(own_server, connect):
    server = own_server()
    client = connect(server.url)
    client.ping()
    restart(server)
    eventually(lambda: reaches(client))
    assert run(f"{server.url}?ttl=2", "--no-wait", "--ttl", "1h").stdout == "ran\n"


@pytest.mark.parametrize("kind", ["valkey", "quorum"])
def test_a_short_ttl_does_not_shorten_the_pause_of_a_command(kind, own_server, connect):
    server = own_server(kind)
    url = f"{server.url.partition('?')[0]}?ttl={FOREVER}"
    if kind != "quorum":  # Its new servers are in quarantine.
        client = connect(url)
        client.ping()
        restart(server)
        eventually(lambda: reaches(client))
    done = run(url, "--ttl", "1", "--timeout", "3")
    assert (done.returncode, done.stdout) == (125, "")


@pytest.mark.parametrize("family", ["redis", "postgresql"])
@pytest.mark.parametrize("settings", [{"ttl": FOREVER}, {"quarantine": FOREVER}])
def test_a_long_lease_is_renewed_every_ten_seconds(settings, family, server_of, connect, name):
    client = connect(server_of(family).url, **settings)
    lock = fencedlock.Lock(name, ttl=FOREVER, client=client)
    with lock:
        assert handle_of(lock).record.renewal_seconds == 10


def test_a_client_that_has_never_connected_waits_for_its_server(new_server, connect, caplog):
    server = new_server()
    server.kill()
    job = scheduled("x", client=connect(server.url, outage_timeout=FOREVER))
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(job(lambda: "ran"))
        eventually(lambda: "Retrying until" in caplog.text or result.done())
        server.start()
        assert result.result() == "ran"


def test_a_wrong_address_is_logged_once_and_fails_after_the_outage_timeout(call, connect, caplog):
    client = connect(f"redis://127.0.0.1:{free_port()}", outage_timeout=1)
    began = time.monotonic()
    with pytest.raises(fencedlock.BackendUnavailableError, match="can't connect"):
        call(client)
    assert time.monotonic() - began >= 1
    assert caplog.text.count("can't connect") == 1


def test_a_command_says_why_it_waits():
    done = run(f"redis://127.0.0.1:{free_port()}?outage_timeout=4", "--no-wait", "-E", "0")
    assert done.returncode == 125
    assert "waiting for the lock server: can't connect" in done.stderr


def test_a_job_that_waits_through_an_outage_lets_the_holder_reclaim_first(
    own_server, proxy, connect, caplog
):
    server = own_server()
    link = proxy(server)
    held = hold("lock", connect(link.url, ttl=FOREVER))
    link.switch(free_port())
    server.kill()
    client = connect(server.url, ttl=FOREVER, outage_timeout=FOREVER)
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(scheduled("x", client=client)(lambda: "ran"))
        eventually(lambda: "check the" in caplog.text.lower() or result.done())
        server.start()
        eventually(lambda: client._state.backend.durability.run_id)
        link.switch(server.port)
        held.renew()
        assert result.result() is None
    held.release()


def test_closing_the_client_ends_the_wait(call, connect, caplog):
    client = connect(f"redis://127.0.0.1:{free_port()}", outage_timeout=FOREVER)
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(call, client)
        eventually(lambda: "can't connect" in caplog.text)
        client.close()
        with pytest.raises(fencedlock.AcquireCancelledError):
            result.result()


def test_a_command_in_a_pause_skips_if_a_later_name_is_held(own_server, connect, caplog):
    server = own_server()
    held = hold("lock", connect(server.url, ttl=FOREVER))
    restart(server)
    eventually(lambda: "was reclaimed" in caplog.text)
    assert run(f"{server.url}?ttl={FOREVER}", "a", "--no-wait").returncode == 75
    held.release()


def test_a_job_sees_its_holder_as_soon_as_the_server_is_back(
    own_server, connect, monkeypatch, caplog
):
    server = own_server(**KEEPS_DATA)
    hold("lock", connect(server.url, ttl=FOREVER)).detach()
    monkeypatch.setattr("fencedlock._backends.redis.durability.survey.HEAD_START_SECONDS", FOREVER)
    server.kill()
    job = scheduled("x", client=connect(server.url, ttl=5 * FOREVER, outage_timeout=FOREVER))
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(job(lambda: "ran"))
        eventually(lambda: "can't connect" in caplog.text)
        server.start()
        assert result.result() is None


def test_a_locked_row_counts_as_an_outage(server_of, connect, name):
    server = server_of("postgresql")
    client = connect(server.url, outage_timeout=1)
    job = scheduled(name, client=client)(lambda: "ran")
    assert job() == "ran"
    eventually(lambda: not client.inspect(name).locked)
    with server.connect() as db, db.transaction():
        db.execute("SELECT FROM fencedlock.locks FOR UPDATE")
        with pytest.raises(fencedlock.BackendUnavailableError, match=r"blocked by|has locked"):
            job()
