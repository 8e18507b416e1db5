"""``max_hold=``: a lock that is held for too long is lost."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually


class TestMaxHold:
    @pytest.mark.parametrize("cls", ["RLock", "FairLock", "Lock"])
    @pytest.mark.parametrize("max_hold", [1.0, 1.2, 2.5])
    def test_a_lock_held_too_long_is_lost_and_reports_the_reason(
        self, cls: str, max_hold: float, connect: Connect, backend: LockServer, name: str
    ) -> None:
        reasons: list[str] = []
        client = connect(backend.url, ttl=1, on_lost=lambda _, reason: reasons.append(reason))
        lock = getattr(fencedlock, cls)(name, max_hold=max_hold, client=client)
        other = fencedlock.RLock(name, client=connect(backend.url, ttl=10))
        begun = time.monotonic()
        lock.acquire()
        acquired = time.monotonic()
        assert lock.lost.wait(60)
        assert time.monotonic() - begun > max_hold - 0.4
        assert "max_hold" in eventually(lambda: reasons)[0]
        with pytest.raises(fencedlock.LockLostError, match="max_hold"):
            lock.release()
        assert other.acquire(timeout=60)
        assert acquired - begun < 60
        other.release()

    def test_a_nested_acquire_restarts_max_hold(self, client: fencedlock.Client, name: str) -> None:
        lock = fencedlock.RLock(name, ttl=2, max_hold=2, client=client)
        with lock:
            until = time.monotonic() + 5
            while time.monotonic() < until:
                with lock:
                    time.sleep(0.01)
            lock.ensure_held()

    def test_the_time_limit_also_applies_after_a_hand_off(
        self, client: fencedlock.Client, connect: Connect, backend: LockServer, name: str
    ) -> None:
        limited = fencedlock.FairLock(name, max_hold=2, client=connect(backend.url, ttl=2))
        got = threading.Event()

        def wait() -> None:
            limited.acquire()
            got.set()
            assert limited.lost.wait(60)
            with pytest.raises(fencedlock.LockLostError, match="max_hold"):
                limited.release()

        with fencedlock.FairLock(name, client=client):
            thread = threading.Thread(target=wait)
            thread.start()
            eventually(lambda: client.inspect(name).waiters)
        assert got.wait(60)
        begun = time.monotonic()
        thread.join()
        assert time.monotonic() - begun > 1

    def test_a_lock_released_before_max_hold_is_not_lost(
        self, client: fencedlock.Client, name: str
    ) -> None:
        with fencedlock.RLock(name, ttl=1, max_hold=1, client=client) as token:
            assert token
        with fencedlock.RLock(name, ttl=1, max_hold=60, client=client) as later:
            time.sleep(1.5)
        assert later > token

    @pytest.mark.parametrize("wrong", [0, -1, "1", True, float("nan")])
    def test_an_invalid_max_hold_is_rejected(
        self, client: fencedlock.Client, name: str, wrong: Any
    ) -> None:
        with pytest.raises(fencedlock.ConfigurationError, match="max_hold must be a number"):
            fencedlock.RLock(name, ttl=1, max_hold=wrong, client=client)

    def test_a_max_hold_below_an_explicit_ttl_is_rejected(self) -> None:
        with pytest.raises(fencedlock.ConfigurationError, match="leave out ttl"):
            fencedlock.RLock("x", ttl=20, max_hold=10)
