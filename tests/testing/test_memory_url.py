"""``memory://`` is lightweight and local to one process. The contract tests also run on it."""

from __future__ import annotations

import pickle
import subprocess
import sys

from tests.support.fixture_types import Connect


def test_memory_needs_no_thread_and_no_heavy_import() -> None:
    program = """if True:
        import sys, threading, fencedlock.testing
        client = fencedlock.connect("memory://")
        lock = client.RLock("x")
        with lock, lock:
            pass
        assert not client._state.scheduler.started and threading.active_count() == 1
        assert not {"redis", "asyncio", "pytest"} & set(sys.modules)
    """
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


def test_a_memory_lock_cannot_be_unpickled_in_another_process(connect: Connect) -> None:
    command = [sys.executable, "-c", "import pickle, sys; pickle.load(sys.stdin.buffer)"]
    lock = pickle.dumps(connect("memory://").RLock("x"))
    said = subprocess.run(command, input=lock, capture_output=True).stderr
    assert b"can't be passed to another process" in said
