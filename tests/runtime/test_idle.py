"""The heartbeat of a client that holds and awaits nothing does not wake up."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

import fencedlock
from tests.support.waiting import eventually, wait_for_heartbeat


def waits_only_for_mail(client: fencedlock.Client) -> bool:
    """Return True if the heartbeat is blocked in the scheduler, and not in a timed sleep."""
    thread: Any = client._state.scheduler._worker._thread
    return sys._current_frames()[thread.ident].f_code.co_qualname == "Scheduler.sleep"


@pytest.mark.parametrize("server", ["redis"], indirect=True)
def test_an_idle_heartbeat_sleeps_until_the_next_lock(client: fencedlock.Client, name: str) -> None:
    client._state.scheduler.start()
    wait_for_heartbeat(client)
    eventually(lambda: waits_only_for_mail(client), 20)
    lock = client.Lock(name, max_hold=0.5)
    lock.acquire()
    assert lock.lost.wait(60)


def test_an_idle_heartbeat_does_not_block_greenlets() -> None:
    pytest.importorskip("gevent")
    program = """
from gevent import idle, monkey
monkey.patch_all(queue=False)
import fencedlock
client = fencedlock.connect("memory://")
client._state.scheduler.start()
while not client._state.scheduler._worker.running:
    idle()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
