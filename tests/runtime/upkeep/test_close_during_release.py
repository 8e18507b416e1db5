"""``Client.close`` lets a concurrent ``release`` finish, and reports no false loss."""

import logging
import threading
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.redis.lock import RedisLock
from fencedlock._core.leases import CLOSED_REASON
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer


@pytest.mark.parametrize("closes", ["before", "beside", "after"])
def test_close_concurrent_with_release_reports_no_false_loss(
    closes: str, server: RedisServer, connect: Connect, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    told: list[str] = []
    with caplog.at_level(logging.WARNING, "fencedlock"):
        for number in range(20):
            client = connect(server.url, ttl=10, on_lost=lambda lock, reason: told.append(reason))
            lock = fencedlock.RLock(f"{name}/{number}", client=client)
            lock.acquire()
            closer = threading.Thread(target=client.close)
            if closes != "after":
                closer.start()
            if closes == "before":
                closer.join()
            try:
                lock.release()
            except fencedlock.NotOwnedError, fencedlock.LockLostError:
                assert closes != "after"
            if closes == "after":
                closer.start()
            closer.join()
            # If close() comes before the release starts, the holder really loses the lock.
            assert set(told) <= ({CLOSED_REASON} if closes != "after" else set())
            with server.client() as raw:
                assert not raw.hexists(f"fencedlock:{{{lock.name}}}", "owner")
    lost = [line for line in caplog.text.splitlines() if "lost" in line]
    assert not [line for line in lost if CLOSED_REASON not in line]


def test_close_waits_for_a_release_in_progress(
    server: RedisServer, connect: Connect, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    client = connect(server.url, ttl=10)
    lock = fencedlock.RLock(name, client=client)
    lock.acquire()
    table, closed = client._state, threading.Event()
    backend, release = table.backend, RedisLock.release
    close = backend.close
    closer = threading.Thread(target=client.close)

    def release_beside(bound: RedisLock, *arguments: Any) -> Any:
        closer.start()
        closed.wait(0.5)  # the client is not closed meanwhile
        return release(bound, *arguments)

    def close_and_tell(timeout_seconds: float) -> None:
        close(timeout_seconds)
        closed.set()

    monkeypatch.setattr(backend, "close", close_and_tell)
    monkeypatch.setattr(RedisLock, "release", release_beside)
    lock.release()
    closer.join(20)
    assert closed.is_set()
    with server.client() as raw:
        assert not raw.hexists(f"fencedlock:{{{name}}}", "owner")
