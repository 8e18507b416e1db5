"""``memory://`` is lightweight and local to one process. The contract tests also run on it."""

import pickle
import queue
import subprocess
import sys
import threading

import pytest

import fencedlock
from fencedlock._backends.memory import store
from fencedlock._base.handle import handle_of
from tests.support.fixture_types import Connect
from tests.support.waiting import eventually


def test_memory_needs_no_thread_and_no_heavy_import() -> None:
    program = """if True:
        import sys, threading, fencedlock.testing
        client = fencedlock.connect("memory://")
        lock = fencedlock.RLock("x", client=client)
        with lock, lock:
            pass
        assert not client._state.scheduler.started and threading.active_count() == 1
        assert not {"redis", "asyncio", "pytest"} & set(sys.modules)
    """
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


def test_a_memory_lock_cannot_be_unpickled_in_another_process(connect: Connect) -> None:
    command = [sys.executable, "-c", "import pickle, sys; pickle.load(sys.stdin.buffer)"]
    lock = pickle.dumps(fencedlock.RLock("x", client=connect("memory://")))
    said = subprocess.run(command, input=lock, capture_output=True).stderr
    assert b"can't be passed to another process" in said


@pytest.mark.parametrize("lock_delay", [0, 600])
def test_the_lock_of_an_ended_thread_is_lost_and_is_free_after_the_lock_delay(
    lock_delay: int, connect: Connect, name: str
) -> None:
    reasons = queue.Queue[str]()
    client = connect("memory://", ttl=600, lock_delay=lock_delay, namespace=name)
    lock = fencedlock.RLock("x", client=client, on_lost=lambda _, reason: reasons.put(reason))
    holder = threading.Thread(target=lock.acquire)
    holder.start()
    holder.join()
    (hold,) = handle_of(lock).record.entry.holds.values()
    eventually(lambda: not hold.owner.alive())

    successor = fencedlock.RLock("x", client=connect("memory://", namespace=name))
    if lock_delay:
        assert not successor.acquire(blocking=False)
    else:
        assert successor.acquire(blocking=False)
        assert successor.abandoned
        successor.release()
    assert "thread ended without a release" in reasons.get(timeout=60)


def test_a_store_forgets_idle_names_and_nothing_else(
    connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_NAMES", 50)
    client = connect("memory://", namespace=name)
    client.raise_floor(fencedlock.FencingToken("raised", 2**52))
    idle, held, broken = (
        fencedlock.Lock("idle", client=client),
        fencedlock.Lock("held", client=client),
        fencedlock.Lock("broken", client=client),
    )
    with idle as first:
        pass
    held.acquire()
    secret = held.detach()
    with pytest.raises(fencedlock.LockLostError), broken:
        client.force_release("broken")
    for number in range(1000):
        with fencedlock.RLock(f"order/{number}", client=client):
            pass
    # A name whose token is from the current tick of the clock is not idle yet.
    assert len(list(client._state.backend.lock_names(""))) < 500
    with idle as second:  # The lock object is older than the record that it now uses.
        assert second > first
        assert not fencedlock.Lock("idle", client=client).acquire(blocking=False)
    with broken, held.attaching(secret), fencedlock.Lock("raised", client=client) as token:
        assert broken.abandoned
        assert int(token) > 2**52
