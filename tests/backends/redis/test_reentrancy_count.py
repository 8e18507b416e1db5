"""The hash of a held lock has the field ``count`` from the first acquisition on."""

import asyncio
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.redis.scripts import lock_key
from tests.backends.redis.redis_helpers import has_all, url_of
from tests.support.fixture_types import Connect, NewContender, NewRedis
from tests.support.servers import RedisServer, end_lease
from tests.support.waiting import eventually


def stored_count(raw: Any, name: str) -> int | None:
    count = raw.hget(lock_key("fencedlock", name), "count")
    return None if count is None else int(count)


def nest(lock: fencedlock.RLock, raw: Any) -> None:
    """Acquire a held lock again, and wait until the server has the new count."""
    lock.acquire()
    eventually(lambda: stored_count(raw, lock.name) == 2)


@pytest.mark.parametrize("lock_type", [fencedlock.RLock, fencedlock.FairLock])
def test_the_count_follows_the_depth_and_is_deleted_by_the_release(
    lock_type: type[fencedlock.RLock], raw: Any, client: fencedlock.Client, name: str
) -> None:
    lock = lock_type(name, client=client)
    with lock:
        assert stored_count(raw, name) == 1
    assert stored_count(raw, name) is None
    with lock:
        nest(lock, raw)
        lock.release()
        eventually(lambda: stored_count(raw, name) == 1)
    assert stored_count(raw, name) is None


def test_a_lock_held_by_a_task_has_a_count(raw: Any, client: fencedlock.Client, name: str) -> None:
    async def main() -> None:
        async with fencedlock.asyncio.RLock(name, client=client):
            assert stored_count(raw, name) == 1

    asyncio.run(main())
    assert stored_count(raw, name) is None


@pytest.mark.parametrize("was_nested", [False, True])
def test_the_count_is_one_after_a_hand_off(
    was_nested: bool,
    raw: Any,
    client: fencedlock.Client,
    connect: Connect,
    server: RedisServer,
    contender: NewContender,
    name: str,
) -> None:
    waiter = contender("thread", connect(server.url))
    waiter.ask("make", name, "FairLock")
    lock = fencedlock.FairLock(name, client=client)
    with lock:
        waiter.tell("acquire", name)
        eventually(lambda: client.inspect(name).waiters)
        if was_nested:
            nest(lock, raw)
            lock.release()
    assert stored_count(raw, name) == 1
    assert waiter.answer() is True
    waiter.ask("release", name)
    assert stored_count(raw, name) is None


def test_the_count_is_one_after_the_takeover_of_a_nested_hold(
    raw: Any, server: RedisServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    expired = fencedlock.RLock(name, client=client, raise_on_release_error=False)
    with expired, server.client() as undecoded:
        nest(expired, raw)
        end_lease(undecoded, name)
        with fencedlock.RLock(name, client=connect(server.url)):
            assert stored_count(raw, name) == 1
        expired.release()


def test_the_count_is_one_while_a_lock_is_detached_and_after_it_is_attached(
    raw: Any, client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    lock.acquire()
    nest(lock, raw)
    lock.release()
    secret = lock.detach()
    assert stored_count(raw, name) == 1
    with lock.attaching(secret):
        assert stored_count(raw, name) == 1
    assert stored_count(raw, name) is None


def test_each_server_of_a_quorum_has_the_count(own_server: NewRedis, connect: Connect) -> None:
    nodes = [own_server() for _ in range(3)]
    lock = fencedlock.RLock("x", client=connect(url_of(nodes)))
    with lock:
        eventually(partial(has_all, lock, nodes))
        for node in nodes:
            with node.client() as raw:
                assert stored_count(raw, "x") == 1
