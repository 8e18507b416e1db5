"""Garbage collection of locks and clients: held locks, reference cycles and finalizers."""

import asyncio
import contextlib
import gc
import os
import pickle
import subprocess
import sys
import weakref
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._base.handle import handle_of
from fencedlock._platform.clock import Deadline
from fencedlock._runtime.upkeep.lifecycle import close_by_force
from tests.runtime import helpers
from tests.support.fixture_types import Connect
from tests.support.programs import ROOT
from tests.support.servers import LockServer
from tests.support.waiting import collect_garbage, eventually, wait_for_heartbeat

server = helpers.server  # runs a test once on each family of servers


@pytest.mark.parametrize("cls", ["RLock", "Lock", "Semaphore", "Election"])
@pytest.mark.parametrize("server", ["redis", "etcd", "postgresql"], indirect=True)
def test_a_held_lock_outlives_the_programs_last_reference(
    cls: str, server: LockServer, client: fencedlock.Client, name: str
) -> None:
    own_client = fencedlock.connect(server.url)
    state = own_client._state
    lock = getattr(fencedlock, cls)(name, client=own_client)
    assert lock.campaign() if cls == "Election" else lock.acquire()
    kept_client: Any = weakref.ref(own_client)
    del lock, own_client
    collect_garbage()
    try:
        assert not state.closed
        wait_for_heartbeat(kept_client())
        assert client.inspect(name).locked
    finally:
        close_by_force(state)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_new_lock_object_finds_the_hold_of_a_dropped_one(
    is_lost: bool, client: fencedlock.Client, name: str
) -> None:
    def order_lock() -> fencedlock.RLock:
        return fencedlock.RLock(name, client=client)

    first = order_lock()
    first.acquire()
    dropped = weakref.ref(first)
    if is_lost:
        client.force_release(name)
        with pytest.raises(fencedlock.LockLostError):
            first.renew()
    del first
    collect_garbage()
    assert order_lock().depth == 1
    with pytest.raises(fencedlock.LockLostError) if is_lost else contextlib.nullcontext():
        order_lock().release()
    assert not client.inspect(name).locked
    collect_garbage()
    assert dropped() is None


def test_a_task_keeps_its_dropped_lock_until_it_ends(client: fencedlock.Client, name: str) -> None:
    async def main() -> None:
        await fencedlock.asyncio.RLock(name, client=client).acquire()
        collect_garbage()
        wait_for_heartbeat(client)
        assert client.inspect(name).locked

    asyncio.run(main())
    eventually(lambda: not client.inspect(name).locked)


def test_a_lock_object_has_no_reference_cycles(client: fencedlock.Client, name: str) -> None:
    gc.disable()
    try:
        lock = fencedlock.RLock(name, client=client)
        with lock, lock:
            pass
        dead = weakref.ref(lock)
        del lock
        assert dead() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
def test_requests_to_postgresql_leave_no_cycles_and_no_sessions(
    server: Any, connect: Connect, proxy: Callable[..., Any], name: str
) -> None:
    wire = proxy(server)
    application = f"test{os.getpid()}"
    client = connect(f"{wire.url}&application_name={application}", socket_timeout=1)
    unreachable = connect("postgresql://127.0.0.1:1")
    sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name = %s"

    def use() -> None:
        with fencedlock.Lock(name, client=client):
            assert not fencedlock.Lock(name, client=client).acquire(timeout=0.05)
        wire.cut()
        client.ping()
        with contextlib.suppress(fencedlock.BackendUnavailableError):
            unreachable.ping()

    use()  # run the one-time setup
    collect_garbage()
    gc.disable()
    try:
        use()
        assert server.sql(sessions, [application])
        client.close()
        eventually(lambda: not server.sql(sessions, [application]))
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        modules = {str(type(each).__module__) for each in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert [each for each in modules if each.startswith(("fencedlock", "psycopg"))] == []


def test_collecting_a_client_stops_its_heartbeat_thread(server: LockServer, name: str) -> None:
    dropped = fencedlock.connect(server.url)
    with fencedlock.RLock(name, client=dropped):
        heartbeat = dropped._state.scheduler
        assert heartbeat.started
    del dropped
    collect_garbage()
    heartbeat.wait(Deadline(10))
    assert heartbeat._worker.ended.is_set()


def test_a_client_that_outlives_the_librarys_modules_ends_silently() -> None:
    """The cache of another package can keep a client until the end of the interpreter."""
    code = "import os, sys, fencedlock; os.kept = fencedlock.connect('memory://'), {**sys.modules}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, cwd=ROOT, check=True)
    assert done.stderr == b""


def test_unpickled_locks_share_a_client_that_survives_their_collection(
    server: LockServer, name: str
) -> None:
    client = fencedlock.connect(server.url, ttl=9)
    packed = pickle.dumps(fencedlock.RLock(name, client=client))
    client.close()
    copies = [pickle.loads(packed) for _ in range(5)]
    assert len({id(handle_of(copy).client) for copy in copies}) == 1
    again = handle_of(copies[0]).client
    del copies
    collect_garbage()
    assert handle_of(pickle.loads(packed)).client is again
    again.close()


def test_a_running_task_keeps_no_hold_that_it_has_released(connect: Connect, name: str) -> None:
    """A worker's task may run as long as its process, so each kept hold would leak memory."""
    lock = fencedlock.asyncio.RLock(name, client=connect("memory://"))

    async def main() -> None:
        async with lock:
            released = weakref.ref(handle_of(lock).hold())
        async with lock:  # The lock itself may remember its latest hold.
            collect_garbage()
            assert released() is None

    asyncio.run(main())


class _LocksWhenCollected:
    def __init__(self, lock: fencedlock.RLock) -> None:
        self.lock = lock

    def __del__(self) -> None:
        if self.lock.acquire(timeout=5):
            self.lock.release()


def test_a_finalizer_that_locks_under_internal_mutexes_does_not_deadlock(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(f"{name}/destructor", client=client)
    table = client._state
    with table.mutex, table.scheduler._mutex:
        doomed = _LocksWhenCollected(lock)
        del doomed
    assert not lock._is_owned()
