"""A lock becomes free when the thread or process that holds it exits without a release."""

import multiprocessing
import subprocess
import sys
import threading

import pytest

import fencedlock
from tests.runtime import helpers
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually

server = helpers.server  # runs a test once on each family of servers

TTL_SECONDS = 0.6


def test_the_lock_of_an_exited_thread_expires_and_is_reported_lost(
    server: LockServer, connect: Connect, name: str
) -> None:
    lost: list[tuple[str, str]] = []
    # The lease must outlast the check below, also on a busy machine.
    client = connect(
        server.url, ttl=4, on_lost=lambda lock, reason: lost.append((lock.name, reason))
    )
    lock = fencedlock.RLock(name, client=client)
    thread = threading.Thread(target=lock.acquire)
    thread.start()
    thread.join()
    assert lock.locked()
    with fencedlock.FairLock(name, client=client):
        assert lock.abandoned is True
    reason = "its thread ended without a release (to keep a lock after its thread ends, use Lock)"
    eventually(lambda: lost == [(name, reason)])
    assert server.leftovers(name) == set()


def test_the_lock_of_an_exited_low_level_thread_expires(
    server: LockServer, connect: Connect, name: str
) -> None:
    import _thread

    client = connect(server.url, ttl=TTL_SECONDS)
    lock = fencedlock.RLock(name, client=client)
    _thread.start_new_thread(lock.acquire, ())
    eventually(lambda: lock.locked())
    assert lock.acquire(timeout=20) is True
    lock.release()


SCRIPT = """
import sys, threading, fencedlock
client = fencedlock.connect(sys.argv[1], ttl=30)
held = fencedlock.RLock(sys.argv[2], client=client)
awaited = fencedlock.FairLock(sys.argv[3], client=client)
held.acquire()
threading.Thread(target=awaited.acquire, daemon=True).start()
print("ready", flush=True)
sys.stdin.readline()
if sys.argv[4] == "raise":
    raise SystemExit(3)
"""


@pytest.mark.parametrize("end", ["return", "raise"])
def test_interpreter_exit_releases_locks_and_removes_waiters(
    server: LockServer, client: fencedlock.Client, name: str, end: str
) -> None:
    awaited = f"{name}/awaited"
    with fencedlock.FairLock(awaited, client=client):
        command = [sys.executable, "-W", "error", "-c", SCRIPT, server.url, name, awaited, end]
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            assert client.inspect(name).locked
            eventually(lambda: client.inspect(awaited).waiters)
            _, errors = process.communicate("go\n", timeout=20)
        assert "Traceback" not in errors, errors
        assert server.leftovers(name) == set()
        assert client.inspect(awaited).waiters == ()


def test_a_multiprocessing_child_releases_its_locks_at_exit(
    server: LockServer, client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    with pytest.MonkeyPatch.context():
        child = multiprocessing.get_context("fork").Process(target=lock.acquire)
        child.start()
        child.join(20)
    assert child.exitcode == 0
    assert server.leftovers(name) == set()


ENDED = """
import fencedlock, signal, sys
assert fencedlock.asyncio.Lock
fencedlock.configure(sys.argv[1], exit_on_sigterm=True)
with fencedlock.RLock(sys.argv[2]):
    signal.raise_signal(signal.SIGTERM)
"""


def test_exit_on_sigterm_releases_held_locks(
    server: LockServer, client: fencedlock.Client, name: str
) -> None:
    assert subprocess.run([sys.executable, "-c", ENDED, server.url, name]).returncode == 143
    assert not client.inspect(name).locked


WITH_OWN_HANDLER = """
import fencedlock, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
fencedlock.configure("memory://", exit_on_sigterm=True)
signal.raise_signal(signal.SIGTERM)
"""


def test_exit_on_sigterm_keeps_an_existing_handler() -> None:
    assert subprocess.run([sys.executable, "-c", WITH_OWN_HANDLER]).returncode == 7


EXIT_AFTER_LOSS = """
import logging, sys, fencedlock
logging.disable()
client = fencedlock.connect("memory://")
with fencedlock.RLock("x", raise_on_release_error={raises}, client=client):
    if {is_lost}:
        client.force_release("x")
    sys.exit({code})
"""


@pytest.mark.parametrize(
    ("is_lost", "raises", "code", "status"),
    [
        (True, True, 0, 1),
        (True, True, None, 1),
        (True, True, 3, 3),
        (True, False, 0, 0),
        (False, True, 0, 0),
    ],
)
def test_an_exit_in_a_block_whose_lock_was_lost_does_not_report_success(
    is_lost: bool, raises: bool, code: int | None, status: int
) -> None:
    script = EXIT_AFTER_LOSS.format(is_lost=is_lost, raises=raises, code=code)
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert done.returncode == status
    assert ("lock 'x' was lost while held" in done.stderr) == (status == 1)
