"""``max_hold=``: a lock that is held for too long is lost."""

import math
import threading
import time
from typing import Any

import pytest

import fencedlock
from fencedlock._core.claims import Hold
from fencedlock._platform.clock import now_seconds
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually


def wait_until_the_lease_reaches(limit_at: float, hold: Hold) -> None:
    """Fail if the lock is lost while its lease ends more than a twentieth before the limit."""
    earliest = limit_at - hold.lease_seconds / 20
    eventually(lambda: hold.deadline >= earliest or not hold.is_active())
    assert hold.deadline >= earliest


class TestMaxHoldDoesNotEndEarly:
    def test_after_another_lock_of_the_client(self, client: fencedlock.Client, name: str) -> None:
        """On etcd, the locks of a client share a lease, which may have begun a while ago."""
        with fencedlock.Lock(f"{name}/earlier", ttl=6, client=client):
            reused_at = now_seconds() + 0.7
        eventually(lambda: now_seconds() > reused_at)
        lock = fencedlock.Lock(name, max_hold=6, client=client)
        with lock:
            wait_until_the_lease_reaches(reused_at + 6, lock._handle.own_hold())

    def test_if_the_last_renewal_has_to_be_retried(
        self, client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        lock = fencedlock.Lock(name, ttl=6, max_hold=7, client=client)
        renew = client._state.backend.renew
        failed_at: list[float] = []

        def fail_at_first(holds: list[Hold], timeout_seconds: float) -> object:
            if not failed_at:
                failed_at.append(now_seconds())
                return [fencedlock.BackendUnavailableError("no response") for _ in holds]
            return renew(holds, timeout_seconds)

        monkeypatch.setattr(client._state.backend, "renew", fail_at_first)
        begun = now_seconds()
        with lock:
            eventually(lambda: failed_at)
            wait_until_the_lease_reaches(begun + 7, lock._handle.own_hold())

    def test_after_a_failed_request_for_a_longer_lease(
        self, client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def refuse(holds: list[Hold], *_timeout: float, **_options: bool) -> object:
            return [fencedlock.BackendError("refused") for _ in holds]

        lock = fencedlock.Lock(name, ttl=10, max_hold=30, client=client)
        with lock:
            hold = lock._handle.own_hold()
            with monkeypatch.context() as patch:
                patch.setattr(client._state.backend, "renew", refuse)
                with pytest.raises(fencedlock.BackendError):
                    lock.renew(ttl=3600)
                assert not hold.is_in_last_lease(hold.limit_at)
            eventually(lambda: lock.remaining() > 3000)

    def test_if_the_heartbeat_is_late_after_a_hand_off(
        self, client: fencedlock.Client, connect: Connect, backend: LockServer, name: str
    ) -> None:
        """The first lease after a hand-off can be much shorter than the lock's own."""
        busy = connect(backend.url)
        lock = fencedlock.Lock(name, max_hold=30, client=busy)
        is_stuck, may_go_on = threading.Event(), threading.Event()

        def block_the_heartbeat(_timeout_seconds: float) -> None:
            is_stuck.set()
            may_go_on.wait(60)

        with fencedlock.Lock(name, client=client):
            waiter = threading.Thread(target=lock.acquire)
            waiter.start()
            eventually(lambda: client.inspect(name).waiters)
            busy._state.scheduler.clean_up("a test", block_the_heartbeat, lambda: math.inf)
            assert is_stuck.wait(60)
            begun = now_seconds()
        waiter.join()
        late_at = now_seconds() + 0.3
        eventually(lambda: now_seconds() > late_at)
        may_go_on.set()
        wait_until_the_lease_reaches(begun + 30, lock._handle.own_hold())
        lock.release()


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

    def test_a_loss_is_detected_after_a_renewal_beyond_the_limit(
        self, client: fencedlock.Client, connect: Connect, backend: LockServer, name: str
    ) -> None:
        lock = fencedlock.Lock(name, ttl=10, max_hold=300, client=client)
        lock.acquire()
        lock.renew(ttl=600)
        connect(backend.url).force_release(name)
        client._state.scheduler.add(lock._handle.own_hold(), 0.0)  # as after a failover
        assert lock.lost.wait(30)
        with pytest.raises(fencedlock.LockLostError):
            lock.release()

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
