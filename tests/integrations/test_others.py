"""The locks with the interfaces of other libraries, and those for frameworks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from typing import Any

import pytest
import redis
import redis_lock

import fencedlock
from fencedlock import compat
from fencedlock.compat import redis_lock as ours
from fencedlock.compat import redis_py
from tests.conftest import eventually
from tests.servers import RedisServer


@pytest.fixture(autouse=True)
def _close_clients() -> Any:
    yield
    while compat._clients:
        compat._clients.popitem()[1].close()


def test_redis_pys_lock(raw: Any, server: RedisServer, name: str) -> None:
    first, second = (
        each.lock(name, 60, lock_class=redis_py.Lock) for each in (raw, server.client())
    )
    assert first._client is second._client
    with pytest.raises(redis.exceptions.LockNotOwnedError), first:
        assert (first.owned(), second.owned(), second.locked()) == (True, False, True)
        assert not second.acquire(blocking_timeout=0.01)
        assert first.extend(600)
        assert first._client.inspect(name).remaining > 500
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            second.do_release("another token")
        second.do_release(first.local.token)
        with second:
            assert second.fencing_token > first.fencing_token


def test_a_lock_that_is_dropped_lasts_for_its_timeout(
    raw: Any, client: fencedlock.Client, name: str
) -> None:
    assert raw.lock(name, 600, lock_class=redis_py.Lock).acquire(blocking=False)
    eventually(lambda: client.inspect(name).owner == "kept")
    assert client.inspect(name).remaining > 500


@pytest.mark.parametrize("key", [3312345, b"\xff"])
def test_a_name_is_whatever_redis_py_takes(raw: Any, key: object) -> None:
    with redis_py.Lock(raw, key):
        assert not redis_py.Lock(raw, key).acquire(blocking=False)


def test_python_redis_locks_lock(raw: Any, name: str) -> None:
    with pytest.raises(ours.NotAcquired), ours.Lock(raw, name, id="ä b") as lock:
        assert ours.Lock(raw, name).get_owner_id() == "ä b"
        with pytest.raises(ours.AlreadyAcquired):
            lock.acquire()
        ours.reset_all(raw)
    with pytest.raises(ours.NotAcquired), ours.Lock(raw, name, expire=1) as lock:
        eventually(lambda: not lock.locked())
    lock = ours.Lock(raw, name)
    assert lock.acquire()
    lock.reset()
    with pytest.raises(ours.NotAcquired):
        _ = lock.fencing_token


@pytest.mark.parametrize(("old", "new"), [(redis.lock, redis_py), (redis_lock, ours)])
def test_a_bridge_excludes_the_old_lock_and_the_new_one(
    old: Any, new: Any, raw: Any, name: str
) -> None:
    bridge = new.BridgeLock(raw, name, 60)
    for other in (old.Lock(raw, name, 60), new.Lock(raw, name, 60)):
        for holder, rival in ((bridge, other), (other, bridge)):
            with holder:
                assert not rival.acquire(blocking=False)
    assert not bridge.locked()


def test_the_same_with_asyncio(server: RedisServer, name: str) -> None:
    async def main() -> None:
        raw: Any = redis.asyncio.Redis(port=server.port)
        async with raw, raw.lock(name, 60, lock_class=redis_py.AsyncBridgeLock) as lock:
            assert await lock.reacquire()
            assert await lock.owned()
            for cls in (None, redis_py.AsyncLock):
                assert not await raw.lock(name, lock_class=cls).acquire(blocking=False)
        assert not lock._client.inspect(name).locked

    asyncio.run(main())


def test_a_busy_task_of_celery_is_retried(client: fencedlock.Client, name: str) -> None:
    app, holder = pytest.importorskip("celery").Celery(set_as_current=False), client.Lock(name)

    @app.task(bind=True, on_retry=lambda *_: holder.release())
    @fencedlock.exclusive(name, busy="retry", client=client)
    def task(self: Any) -> Any:
        return self.request.retries

    holder.acquire()
    assert task.apply().get() == 1


@pytest.mark.slow
def test_agents_of_pydantic_ai_share_a_limit(client: fencedlock.Client, name: str) -> None:
    from pydantic_ai import Agent

    from fencedlock.contrib.pydantic_ai import Limiter

    two, held = asyncio.Barrier(2), []

    async def tool() -> None:
        await two.wait()
        held.append(len(client.inspect(name).holders))
        await two.wait()

    async def main() -> None:
        agents = [
            Agent("test", tools=[tool], max_concurrency=Limiter(name, 2, client=client))
            for _ in range(6)
        ]
        await asyncio.gather(*(each.run("go") for each in agents))

    asyncio.run(main())
    assert held == [2] * 6


def test_redis_py_s_timeout_ends_the_hold_of_a_thread_that_has_ended(
    server: RedisServer, name: str
) -> None:
    with server.client() as raw:
        lock = raw.lock(name, timeout=1, lock_class=redis_py.Lock)
        thread = threading.Thread(target=lock.acquire)
        thread.start()
        thread.join()
        lock.timeout = 60
        assert lock.acquire(blocking_timeout=60)
        lock.release()
        with pytest.raises(redis.exceptions.LockNotOwnedError) as raised:
            lock.do_release("other")
        assert raised.value.lock_name == name


def test_a_forked_child_releases_redis_py_s_lock(server: RedisServer, name: str) -> None:
    program = f"""if True:
        import os, redis, fencedlock.compat.redis_py as ours
        lock = redis.Redis.from_url({server.url!r}).lock({name!r}, 60, lock_class=ours.Lock)
        lock.acquire()
        os.wait() if os.fork() else lock.release()
        os._exit(lock.locked())
    """
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_wrong_password_is_redis_py_s_error(server: RedisServer) -> None:
    raw = redis.Redis.from_url(server.url, username="nobody", password="wrong")
    with raw, pytest.raises(redis.AuthenticationError):
        raw.lock("x", lock_class=redis_py.Lock).acquire()
