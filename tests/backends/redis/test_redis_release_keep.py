"""``release(keep=...)`` on Redis: maxmemory, the notification of waiters, and key expiry."""

import time
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from tests.support.detaching import attached
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer, queue_entry
from tests.support.waiting import eventually


@pytest.mark.parametrize("waits", [False, True])
def test_release_with_keep_works_at_maxmemory(
    waits: bool, own_server: Callable[..., Any], connect: Callable[..., Any], name: str
) -> None:
    server = own_server()
    lock, other = (
        fencedlock.RLock(name, client=connect(server.url, ttl=60)),
        connect(server.url, ttl=60),
    )
    lock.acquire()
    with server.client() as raw:
        if waits:
            raw.zadd(f"fencedlock:{{{name}}}:queue", {queue_entry("somebody/1/1"): 1})
        raw.config_set("maxmemory", "1")
        lock.release(keep=600)
        assert raw.hget(f"fencedlock:{{{name}}}", "owner") == b"kept"
        assert 590 < other.inspect(name).remaining <= 600
        raw.config_set("maxmemory", "0")
    assert fencedlock.RLock(name, client=other).acquire(timeout=0) is False
    assert other.force_release(name) is not None
    with fencedlock.RLock(name, client=other):
        assert other.inspect(name).acquisition_id != "kept"


def test_release_with_keep_notifies_the_first_reachable_waiter(
    server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    lock, key = fencedlock.RLock(name, client=client), f"fencedlock:{{{name}}}"
    lock.acquire()
    with server.client() as raw, raw.pubsub() as ears:
        seconds, _ = raw.time()
        for waiter, age_seconds in {"late": 20, "deaf": 1, "alive": 0}.items():
            arrival_us = (seconds - age_seconds) * 1_000_000
            raw.zadd(f"{key}:queue", {queue_entry(f"{waiter}/1/1"): arrival_us})
        for heard in ("late", "alive"):  # the waiter "deaf" is not subscribed
            ears.subscribe(f"fencedlock:inbox:{heard}")
            assert eventually(ears.get_message)["type"] == "subscribe"
        lock.release(keep=5)
        message = eventually(ears.get_message)
        assert (message["channel"], message["data"]) == (b"fencedlock:inbox:alive", b"alive/1 look")
        client.force_release(name)


def test_release_with_keep_raises_lock_lost_error_if_the_token_differs(
    server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    lock, key = fencedlock.RLock(name, client=client), f"fencedlock:{{{name}}}"
    lock.acquire()
    with server.client() as raw:
        raw.hset(key, "token", str(int(lock.token) + 1))
        with pytest.raises(fencedlock.LockLostError):
            lock.release(keep=600)
        assert raw.hget(key, "owner") != b"kept"
        assert client.inspect(name).remaining < 600 - 1


def test_the_key_outlives_token_memory_if_the_lease_is_longer(
    server: RedisServer, connect: Connect, name: str
) -> None:
    """Otherwise the lock would become free before its lease expires."""
    client, patient = connect(server.url, token_memory=60), connect(server.url, ttl=900)
    kept, detached, renewed = (
        fencedlock.RLock(f"{name}/{number}", client=client) for number in range(3)
    )
    for lock in (kept, detached, renewed):
        lock.acquire()
    kept.release(keep=600)
    secret = detached.detach(ttl=600)
    renewed.renew(ttl=600)
    client.raise_floor(fencedlock.FencingToken(kept.name, time.time_ns() // 1000 + 10**9))
    with server.client() as raw, fencedlock.RLock(f"{name}/3", client=patient) as token:
        for each in (kept.name, detached.name, renewed.name, token.lock):
            assert raw.pttl(f"fencedlock:{{{each}}}") > 500_000
    renewed.release()
    attached(client, secret, detached.name).release()
    with pytest.raises(fencedlock.ConfigurationError, match="forget who holds"):
        fencedlock.RLock(name, ttl=600, client=client)
    with pytest.raises(fencedlock.ConfigurationError, match="forget who holds"):
        connect(server.url, token_memory=60, ttl=600)


def test_the_key_does_not_expire_before_the_keep_time_ends(
    server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    lock, key, day = fencedlock.RLock(name, client=client), f"fencedlock:{{{name}}}", 24 * 3600
    lock.acquire()
    with server.client() as raw:
        raw.expire(key, 7 * day)  # as if nearly a day had passed since the period's first grant
        lock.release(keep=7.5 * day)
        assert raw.ttl(key) >= 7.5 * day - 60
        client.force_release(name)
