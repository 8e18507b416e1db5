"""After ``os.fork``, the child owns none of its parent's locks, and can use its clients."""

import os
import subprocess
import sys
import threading

import pytest

import fencedlock
from tests.support.fixture_types import Connect, ServerOf
from tests.support.programs import ROOT
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually

FORKED = """
import gc, os, threading, weakref
import fencedlock

kept = [threading.Thread(target=int)]
kept[0].start()
kept[0].join()
seen = weakref.ref(kept[0])
pid = os.fork()
if pid:
    raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
kept.clear()
gc.collect()
os._exit(seen() is not None)
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork()")
def test_thread_objects_can_be_collected_after_os_fork() -> None:
    """The workaround for a crash of the child process is not needed here."""
    assert subprocess.run([sys.executable, "-c", FORKED], check=False, timeout=60).returncode == 0


REFUSED = """
import os, fencedlock

try:
    fencedlock.connect(object())
except fencedlock.ConfigurationError:  # its traceback keeps the partly initialized client alive
    if not os.fork():
        os._exit(0)
    print(os.wait()[1], end="")
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork()")
def test_fork_after_a_failed_connect_reports_no_error() -> None:
    command = [sys.executable, "-c", REFUSED]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT, timeout=60) == b"0"


DURING_FIRST_USE = """
import os, signal, sys, threading, fencedlock
from fencedlock._backends.redis.scripts import SharedLockScripts

semaphore = fencedlock.Semaphore(sys.argv[2], 2, client=fencedlock.connect(sys.argv[1]))
make, is_making, parent = SharedLockScripts.__init__, threading.Event(), os.getpid()

def make_slowly(*arguments, **options):
    if os.getpid() == parent:
        is_making.set()
        threading.Event().wait()
    make(*arguments, **options)

SharedLockScripts.__init__ = make_slowly
threading.Thread(target=semaphore.acquire, daemon=True).start()
is_making.wait()
if not os.fork():
    signal.alarm(30)
    with semaphore:
        pass
    os._exit(0)
os._exit(os.wait()[1] != 0)
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork()")
def test_a_fork_during_the_first_use_of_a_semaphore_does_not_hang_the_child(
    server: RedisServer, name: str
) -> None:
    command = [sys.executable, "-c", DURING_FIRST_USE, server.url, name]
    assert subprocess.run(command, timeout=90).returncode == 0


INTERRUPTED_RESET = """
import contextlib, itertools
from fencedlock._platform import process
from fencedlock._platform.interrupts import is_owned
from tests.support.interrupts import Interrupt, TimeLimit

for number in itertools.count(1):
    process.not_forked[0] = 0  # as after a fork from C
    interrupt = Interrupt(number, TimeLimit)
    with contextlib.suppress(TimeLimit):
        interrupt.run(process.reset_if_forked)
    assert not is_owned(process._resetting), interrupt.where
    if not interrupt.came:
        break
assert number > 5
"""


def test_no_interrupt_of_the_reset_after_a_fork_leaves_its_mutex_locked() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_RESET],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr


class TestForkWhileHolding:
    @pytest.fixture(params=["redis", "etcd", "postgresql"])
    def server(self, request: pytest.FixtureRequest, server_of: ServerOf) -> LockServer:
        """A lock server of each family."""
        return server_of(request.param)

    def test_a_forked_child_inherits_no_locks_and_can_acquire(
        self, server: LockServer, client: fencedlock.Client, connect: Connect, name: str
    ) -> None:
        observer, cancellation = connect(server.url), fencedlock.Cancellation()

        def wait() -> None:
            with pytest.raises(fencedlock.AcquireCancelledError):
                held.acquire(cancel=cancellation)

        held, free = (
            fencedlock.RLock(name, client=client),
            fencedlock.FairLock(f"{name}/free", client=client),
        )
        with held as token, free:
            free.release()
            waiting = threading.Thread(target=wait)
            waiting.start()
            eventually(
                lambda: observer.inspect(name).waiters
            )  # at the server, not only in the backlog
            pid = os.fork()
            if pid == 0:
                status = 1
                try:
                    status = _in_child(held, free)
                finally:
                    os._exit(status)
            cancellation.cancel()
            waiting.join()
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
            assert held.token == token
            held.ensure_held()
            assert client.inspect(name).token_number == int(token)
            free.acquire()
        assert server.leftovers(name) == set()


def _in_child(held: fencedlock.RLock, free: fencedlock.RLock) -> int:
    try:
        held.ensure_held()
    except fencedlock.NotOwnedError:
        pass
    else:
        return 2
    if held.acquire(False):
        return 3
    if not free.acquire(timeout=10):
        return 4
    free.release()
    return 0
