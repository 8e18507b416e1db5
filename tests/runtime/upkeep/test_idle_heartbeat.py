"""The heartbeat thread does not wake up while its client has no holders or waiters."""

import subprocess
import sys
import threading
from typing import Any

import pytest

import fencedlock
from fencedlock._platform.clock import now_seconds
from tests.support.fixture_types import Connect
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
    lock = fencedlock.Lock(name, max_hold=0.5, client=client)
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


def test_maintenance_that_is_requested_late_in_a_round_is_not_forgotten(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On PostgreSQL, a release asks for its confirmation in this way."""
    state = connect("memory://")._state
    rounds: list[float] = []
    has_returned = threading.Event()

    def maintain(now: float) -> None:
        if rounds and now >= rounds[0]:
            has_returned.set()
        elif not rounds and now >= first_at:
            rounds.append(now + 0.05)
            state.maintain_by(rounds[0])

    monkeypatch.setattr(state.backend, "maintain", maintain)
    first_at = now_seconds() + 0.2
    state.maintain_by(first_at)
    assert has_returned.wait(20)
