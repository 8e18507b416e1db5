"""A bridge holds the original's key and a native lock, or neither."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import redis

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, FencingToken
from fencedlock.compat import _steps as steps
from fencedlock.compat import client_of, redis_lock, redis_py
from fencedlock.compat._keys import TOKEN_KEY
from tests.support.drop_ins import BRIDGES, NOT_OWNED, Locks, Uniform, each_of, original_of
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewProxy, NewRedis, ServerOf
from tests.support.proxy import HOLD_AND_CUT, LOSE, Proxy
from tests.support.servers import RedisServer
from tests.support.waiting import eventually, is_free

each_bridge = each_of(*BRIDGES)


def with_client(cls: type, client: Client) -> type:
    return type("Bridge", (cls,), {"client": client})


@each_bridge
def test_it_excludes_native_locks(cls: type, locks: Locks, client: Client, raw: Any) -> None:
    bridge, native = locks(cls), client.RLock(locks.key)
    assert bridge.acquire()
    first = bridge.token
    assert not native.acquire(blocking=False)
    bridge.release()
    with native as second:
        assert not native.abandoned
        assert bridge.locked()
        assert not bridge.acquire()
        assert not bridge.acquire(1)
        assert not raw.exists(locks.key)
        assert not client.inspect(locks.key).waiters
    assert bridge.acquire()
    assert first < second < bridge.token


@each_bridge
def test_it_waits_in_the_native_queue_without_the_key(
    cls: type, locks: Locks, client: Client, raw: Any
) -> None:
    bridge, first, last = locks(cls), client.Lock(locks.key), client.Lock(locks.key)
    with ThreadPoolExecutor() as pool:
        with first:
            has_bridge = pool.submit(bridge.acquire, None)
            eventually(lambda: client.inspect(locks.key).waiters)
            assert not raw.exists(locks.key)
            has_last = pool.submit(last.acquire)
            eventually(lambda: len(client.inspect(locks.key).waiters) == 2)
        assert has_bridge.result()
        assert client.inspect(locks.key).remaining > 500
        bridge.release()
        assert has_last.result()
    last.release()


@each_bridge
def test_it_waits_for_the_key_without_the_native_lock(
    cls: type, locks: Locks, client: Client
) -> None:
    bridge, old, native = locks(cls), locks(original_of(cls)), client.Lock(locks.key)
    with ThreadPoolExecutor() as pool:
        with native as token:
            has_bridge = pool.submit(bridge.acquire, 60)
            eventually(lambda: client.inspect(locks.key).waiters)
            assert old.acquire()
        eventually(lambda: client.inspect(locks.key).issued != int(token))
        eventually(lambda: is_free(client, locks.key))
        assert not has_bridge.done()
        old.release()
        assert has_bridge.result()


@each_bridge
@pytest.mark.parametrize("by", ["timeout", "extend"])
def test_both_halves_expire(cls: type, by: str, locks: Locks, client: Client, raw: Any) -> None:
    bridge = locks(cls, 1 if by == "timeout" else 6000)
    assert bridge.acquire()
    native = client.Lock(locks.key)
    with ThreadPoolExecutor() as pool:
        has_native = pool.submit(native.acquire, timeout=60)
        if by == "extend":
            eventually(lambda: client.inspect(locks.key).waiters)
            bridge.set_expiry(1)
        assert has_native.result()
    assert not raw.exists(locks.key)
    assert native.abandoned
    assert not bridge.owned()
    native.release()


@each_bridge
@pytest.mark.parametrize("half", ["key", "native"])
@pytest.mark.parametrize("call", ["release", "extend"])
def test_the_loss_of_one_half_ends_the_other(
    cls: type, half: str, call: str, locks: Locks, client: Client, raw: Any
) -> None:
    bridge = locks(cls)
    assert bridge.acquire()
    assert raw.delete(locks.key) if half == "key" else client.force_release(locks.key)
    with pytest.raises(NOT_OWNED):
        bridge.release() if call == "release" else bridge.set_expiry(60)
    assert not raw.exists(locks.key)
    assert is_free(client, locks.key)


@each_of(redis_py.BridgeLock, redis_py.AsyncBridgeLock)
@pytest.mark.parametrize("half", ["key", "native"])
def test_nothing_stays_held_when_owned_says_no(
    cls: type, half: str, locks: Locks, client: Client, raw: Any
) -> None:
    bridge = locks(cls)
    assert bridge.acquire()
    assert raw.delete(locks.key) if half == "key" else client.force_release(locks.key)
    assert not bridge.owned()
    assert not raw.exists(locks.key)
    assert is_free(client, locks.key)


def test_reset_ends_both_halves(locks: Locks, client: Client) -> None:
    assert locks(redis_lock.BridgeLock).acquire()
    other = locks(redis_lock.BridgeLock)
    other.lock.reset()
    assert not other.locked()
    assert is_free(client, locks.key)


def test_auto_renewal_renews_both_halves(raw: Any, client: Client, name: str) -> None:
    class ReleasedWhenCollected(redis_lock.BridgeLock):
        def __del__(self) -> None:
            with suppress(redis_lock.NotAcquired):
                self.release()

    lock: Any = ReleasedWhenCollected(raw, name, expire=6, auto_renewal=True)
    with lock:
        eventually(lambda: client.inspect(f"lock:{name}").remaining < 4)
        eventually(lambda: client.inspect(f"lock:{name}").remaining > 4)
    lock.__class__ = redis_lock.BridgeLock  # its clients are closed before it is collected


@each_bridge
def test_a_release_succeeds_while_only_the_native_client_fails(
    cls: type,
    locks: Locks,
    client: Client,
    raw: Any,
    server: RedisServer,
    proxy: NewProxy,
    connect: Connect,
) -> None:
    link = proxy(server)
    bridge = locks(with_client(cls, connect(link.url)), None)
    assert bridge.acquire()
    outage = Outage(link, 0, of_response=False)
    bridge.release()
    assert not raw.exists(locks.key)
    outage.end()
    eventually(lambda: is_free(client, locks.key))


def test_a_cancelled_waiter_leaves_a_key_with_its_value_alone(
    server: RedisServer, client: Client, raw: Any, name: str
) -> None:
    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as ours:
            task = asyncio.create_task(redis_py.AsyncBridgeLock(ours, name).acquire(token="host"))
            await asyncio.to_thread(eventually, lambda: client.inspect(name).waiters)
            raw.set(name, "host")
            task.cancel()
            await asyncio.wait([task])

    with client.Lock(name):
        asyncio.run(main())
    assert raw.get(name) == "host"


def test_a_key_that_expires_at_once_does_not_pass_a_native_lock(
    raw: Any, client: Client, name: str
) -> None:
    class Slow(redis_py.BridgeLock, ExpiresAtOnce):
        pass

    with client.Lock(name):
        assert not Slow(raw, name).acquire(blocking=False)


class ExpiresAtOnce(redis.lock.Lock):
    def do_acquire(self, token: str) -> bool:
        return super().do_acquire(token) and bool(self.redis.delete(self.name))


def test_the_token_is_above_that_of_a_drop_in_that_came_between_the_halves(
    raw: Any, client: Client, name: str
) -> None:
    tokens = []

    class Overtaken(redis.lock.Lock):
        def do_acquire(self, token: str) -> bool:
            other = redis_py.Lock(raw, name)
            with other:
                tokens.append(other.fencing_token)
            return super().do_acquire(token)

    bridge = type("Bridge", (redis_py.BridgeLock, Overtaken), {})(raw, name, thread_local=False)
    with ThreadPoolExecutor() as pool:
        with client.Lock(name):
            has_bridge = pool.submit(bridge.acquire)
            eventually(lambda: client.inspect(name).waiters)
        assert has_bridge.result()
    assert len(tokens) > 1
    assert int(tokens[-1]) < int(bridge.fencing_token) == client.inspect(name).token


class Outage:
    """Begins at one request or response of a proxy, and lasts until it is ended."""

    def __init__(self, link: Proxy, at: int, *, of_response: bool) -> None:
        self.has_begun = False
        self._link = link
        self._numbers = itertools.count()
        self._at = at
        self._of_response = of_response
        link.rule, link.reply_rule = self._request, self._response

    def end(self) -> None:
        self._link.rule = self._link.reply_rule = lambda _: None

    def _request(self, request: bytes) -> str | None:
        is_counted = b"EVALSHA" in request or b"\r\nSET\r\n" in request
        if not self.has_begun and is_counted and next(self._numbers) == self._at:
            self.has_begun = True
            if self._of_response:
                return None
        return self._response(request)

    def _response(self, _: bytes) -> str | None:
        if not self.has_begun:
            return None
        self._link.cut()
        return LOSE


@each_of(redis_py.BridgeLock, redis_py.AsyncBridgeLock)
@pytest.mark.parametrize("of_response", [False, True], ids=["request", "response"])
@pytest.mark.parametrize("call", ["release", "extend"])
def test_an_outage_at_each_request_leaves_both_halves_or_neither(
    cls: type,
    call: str,
    of_response: bool,
    locks: Locks,
    client: Client,
    raw: Any,
    server: RedisServer,
    proxy: NewProxy,
    connect: Connect,
) -> None:
    link = proxy(server)
    cls = with_client(cls, connect(link.url))
    for at in itertools.count(-1):
        bridge = locks(cls, None if call == "release" else 600, link.url)
        assert bridge.acquire(60)
        outage = Outage(link, at, of_response=of_response)
        with suppress(redis.ConnectionError):
            bridge.release() if call == "release" else bridge.set_expiry(6000)
        outage.end()
        if bridge.owned():
            if call == "extend":
                assert abs(client.inspect(locks.key).remaining - raw.ttl(locks.key)) < 100
            assert client.inspect(locks.key).locked
            bridge.release()
        assert not raw.exists(locks.key)
        eventually(lambda: is_free(client, locks.key))
        if at >= 0 and not outage.has_begun:
            break
    assert at >= 3


@each_bridge
def test_a_failed_native_request_gives_the_key_back(
    cls: type,
    locks: Locks,
    client: Client,
    raw: Any,
    server: RedisServer,
    proxy: NewProxy,
    connect: Connect,
) -> None:
    link = proxy(server)
    for script in ("acquire", "leave"):
        link.rule = lambda sent, script=script: (  # type: ignore[misc]
            HOLD_AND_CUT if link.is_call(sent, script) else None
        )
        with pytest.raises(redis.ConnectionError):
            locks(with_client(cls, connect(link.url, socket_timeout=1))).acquire()
        assert not raw.exists(locks.key)
        eventually(lambda: is_free(client, locks.key))


def test_a_cancellation_at_any_moment_leaves_no_native_half_alone(
    server: RedisServer, client: Client, raw: Any, name: str
) -> None:
    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as ours:
            for turns in itertools.count():
                lock = with_client(redis_py.AsyncBridgeLock, client)(ours, f"{name}{turns}")

                async def use(lock: Any = lock) -> None:
                    async with lock:
                        pass

                task = asyncio.create_task(use())
                for _ in range(turns):
                    await asyncio.sleep(0.0002)
                if not task.cancel():
                    return
                await asyncio.wait([task])
                await asyncio.gather(*steps._tasks, return_exceptions=True)
                if await lock.owned():
                    await lock.release()
                await asyncio.to_thread(eventually, partial(is_free, client, lock.name))

    asyncio.run(main())


@each_bridge
def test_tokens_rise_between_drop_ins_and_native_locks_that_are_ahead(
    cls: type, locks: Locks, own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    native = connect(server.url)
    tokens: list[FencingToken] = []

    def use(cls: type) -> None:
        lock = locks(cls, server=server.url)
        assert lock.acquire()
        tokens.append(lock.token)
        lock.release()

    use(redis_py.Lock)
    with server.client() as admin:
        admin.set(TOKEN_KEY, int(tokens[0]) + 10**10)
    use(redis_py.Lock)
    use(cls)
    native.raise_floor(FencingToken(locks.key, int(tokens[-1]) + 10**10))
    with native.Lock(locks.key) as token:
        tokens.append(token)
    use(cls)
    use(redis_py.Lock)
    assert tokens == sorted(set(tokens))


@each_bridge
@pytest.mark.parametrize("others", ["old", "native"])
def test_it_gets_its_turns_in_a_busy_fleet(
    cls: type, others: str, locks: Locks, client: Client
) -> None:
    turns: Counter[int] = Counter()
    inside = threading.Lock()
    pause = threading.Event().wait
    total = 90

    def work(number: int, acquire: Callable[[], bool], release: Callable[[], None]) -> None:
        while turns.total() < total:
            assert acquire()
            assert inside.acquire(blocking=False), "two holders"
            turns[number] += 1
            pause(0.02)
            inside.release()
            release()
            pause(0.012)

    def methods(lock: Uniform) -> tuple[Any, Any]:
        return partial(lock.acquire, None), lock.release

    fleet = [methods(locks(cls))]
    for _ in range(2):
        native = client.Lock(locks.key)
        old = methods(locks(original_of(cls)))
        fleet.append(old if others == "old" else (native.acquire, native.release))
    with ThreadPoolExecutor() as pool:
        for done in [pool.submit(work, number, *each) for number, each in enumerate(fleet)]:
            done.result()
    assert turns[0] >= total / 9, turns


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_thousand_bridges_wait_behind_a_native_lock(
    own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    client = connect(server.url)
    tokens: list[FencingToken] = []

    async def use(raw: Any) -> None:
        async with with_client(redis_py.AsyncBridgeLock, client)(raw, "x", 600, sleep=1) as lock:
            tokens.append(lock.fencing_token)
            await asyncio.sleep(0)
            assert tokens[-1] == lock.fencing_token

    async def main() -> None:
        pool = redis.asyncio.BlockingConnectionPool(port=server.port, timeout=None)
        async with redis.asyncio.Redis.from_pool(pool) as raw, asyncio.TaskGroup() as tasks:
            async with fencedlock.asyncio.Lock("x", client=client):
                for _ in range(1000):
                    tasks.create_task(use(raw))
                    await asyncio.sleep(0.005)

    asyncio.run(main())
    assert len(tokens) == 1000
    assert tokens == sorted(set(tokens))


@each_bridge
def test_etcd_is_refused(
    cls: type, locks: Locks, etcd_server: EtcdServer, connect: Connect
) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="can't use etcd or a quorum"):
        locks(with_client(cls, connect(etcd_server.url)))


@pytest.mark.slow
@each_bridge
def test_the_native_lock_may_be_on_postgresql(
    cls: type, locks: Locks, server_of: ServerOf, connect: Connect, raw: Any
) -> None:
    client = connect(server_of("postgresql").url)
    test_it_excludes_native_locks(with_client(cls, client), locks, client, raw)


def test_clients_of_one_server_share_a_native_client(server: RedisServer) -> None:
    with server.client() as first, server.client(db=1) as other:
        assert client_of(first) is client_of(server.client())
        assert client_of(first) is not client_of(other)
