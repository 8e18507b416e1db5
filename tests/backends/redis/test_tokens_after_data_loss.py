"""Fencing tokens keep increasing after a Redis server loses its data."""

import time
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._backends import floors
from fencedlock._backends.redis.scripts import lock_key
from tests.support.fixture_types import Connect, NewRedis
from tests.support.proxy import HOLD_AND_CUT, Proxy
from tests.support.servers import RedisServer


def test_tokens_increase_across_flushall_and_restart(
    own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    client, stranger = connect(server.url), connect(server.url)
    lock = fencedlock.RLock("x", client=client)
    with lock as first:
        pass
    with server.client() as raw:
        raw.flushall()  # while free
        with fencedlock.RLock("x", client=stranger) as second:
            assert second > first
        lock.acquire()
        third = lock.token
        assert third > second
        raw.flushall()  # while held
    with fencedlock.RLock("x", client=stranger) as fourth:
        assert fourth > third
    with pytest.raises(fencedlock.LockLostError):
        lock.release()
    server.kill()
    server.start()  # it has lost all data
    with lock as fifth:
        assert fifth > fourth


def test_tokens_do_not_fall_below_what_the_client_has_seen(
    own_server: NewRedis, connect: Connect
) -> None:
    """The last token is ahead of the server's clock, and the server forgets it.

    The same happens after a failover to a server whose clock is behind.
    """
    server = own_server()
    client = connect(server.url)
    ahead = int((time.time() + 3600) * 1e6)
    with server.client() as raw:
        raw.hset("fencedlock:{x}", "token", ahead)
        with fencedlock.RLock("x", client=client) as before:
            assert int(before) >= ahead + 16
        raw.flushall()
    with fencedlock.RLock("x", client=client) as after:
        assert after > before


@pytest.mark.parametrize("bound", ["ahead_us", "min_ahead_us"])
def test_reconnecting_raises_the_floor_only_to_the_server_clock(
    bound: str, server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    """A bound is too high after a slow first response, or after the clock was set back."""
    with fencedlock.RLock(name, client=client):
        pass
    backend: Any = client._state.backend
    setattr(backend, bound, getattr(backend, bound) + 3600 * 10**6)
    backend.floors.of_all = 0
    backend._connected_anew()
    with server.client() as raw:
        seconds, micros = raw.time()
    assert abs(backend.floors.of_all - (seconds * 10**6 + micros)) < 60 * 10**6


@pytest.mark.parametrize("kind", ["Lock", "Semaphore"])
def test_a_repeated_release_reports_a_grant_that_the_server_has_rolled_back(
    kind: str, server: RedisServer, proxy: Callable[..., Proxy], connect: Connect, name: str
) -> None:
    """A snapshot or a lagging replica has clean releases from before and after the lost hold."""

    def lock_of(client: fencedlock.Client) -> Any:
        return (
            fencedlock.Lock(name, client=client)
            if kind == "Lock"
            else fencedlock.Semaphore(name, 1, client=client).permit()
        )

    wire = proxy(server)
    held = lock_of(connect(wire.url, ttl=600))
    other = lock_of(connect(server.url))
    with held:
        pass
    with server.client() as raw:
        key = lock_key("fencedlock", name)
        snapshot: Any = raw.dump(key)
        held.acquire()
        raw.restore(key, 600_000, snapshot, replace=True)
    with other:
        pass
    wire.rule = lambda request: None if wire.held or b"EVAL" not in request else HOLD_AND_CUT
    with pytest.raises(fencedlock.LockLostError):
        held.release()
    assert wire.held


def test_a_raised_floor_survives_many_new_names_and_a_loss_of_data(
    own_server: NewRedis, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(floors, "MAX_LIFTED", 20)
    server = own_server()
    client = connect(server.url)
    client.raise_floor(fencedlock.FencingToken("raised", 2**52))
    with fencedlock.RLock("raised", client=client) as before:
        pass
    ahead = int((time.time() + 3600) * 1e6)
    with server.client() as raw:
        raw.hset("fencedlock:high-water", "token", ahead)  # as after the clock was set back
        for number in range(100):
            with fencedlock.RLock(f"order/{number}", client=client) as token:
                assert ahead < int(token) < 2**52
        raw.flushall()
    backend: Any = client._state.backend
    assert len(backend.floors.of_lifted) <= 20
    with fencedlock.RLock("raised", client=client) as after:
        assert after > before
