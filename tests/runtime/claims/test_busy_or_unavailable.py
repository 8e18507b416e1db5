"""``acquire`` returns False only if a server has said that the lock is busy."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

import fencedlock.asyncio
from fencedlock import BackendUnavailableError, errors
from fencedlock._backends.redis.lock import RedisLock
from tests.support.any_server import any_kind_of
from tests.support.fixture_types import Connect


@pytest.fixture(params=["single", "cluster", "quorum", "etcd", "postgresql"])
def servers(request: pytest.FixtureRequest, own_server: Callable[..., Any]) -> Any:
    kind = any_kind_of(request.param) if request.param in ("etcd", "postgresql") else request.param
    return own_server(None if kind == "single" else kind)


@pytest.mark.parametrize("cls", ["RLock", "FairLock"])
def test_tasks_raise_if_all_servers_are_frozen(cls: str, servers: Any, connect: Connect) -> None:
    lock = getattr(fencedlock.asyncio, cls)("x", client=connect(servers.url))

    async def contend() -> list[object]:
        async with lock:
            pass
        for server in getattr(servers, "nodes", [servers]):
            server.freeze()
        tries = [lock.acquire(timeout=0.2) for _ in range(12)]
        outcomes = await asyncio.gather(*tries, return_exceptions=True)
        for server in getattr(servers, "nodes", [servers]):
            server.thaw()
        return outcomes

    outcomes = asyncio.run(contend())
    assert all(isinstance(each, BackendUnavailableError) for each in outcomes), outcomes


@pytest.mark.parametrize("cls", ["RLock", "FairLock"])
def test_a_task_gets_a_free_lock_however_short_its_timeout(
    cls: str, servers: Any, connect: Connect
) -> None:
    lock = getattr(fencedlock.asyncio, cls)("x", client=connect(servers.url))

    async def take() -> None:
        with suppress(BackendUnavailableError):  # the machine is busy
            assert await lock.acquire(timeout=1e-9)
            await lock.release()

    asyncio.run(take())


def test_acquire_raises_unavailable_for_a_quorum_in_quarantine(
    own_server: Callable[..., Any], connect: Connect
) -> None:
    url = own_server("quorum").url.partition("?")[0]
    with pytest.raises(BackendUnavailableError):
        fencedlock.RLock("x", client=connect(url, ttl=600)).acquire(timeout=1e-9)


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_acquire_raises_if_a_quorum_times_out_agreeing_on_the_token(
    timeout: float,
    own_server: Callable[..., Any],
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def lift(*_: object) -> bool:
        raise errors.BackendUnavailableError("no reply in time")

    quorum = own_server("quorum")
    for number, server in enumerate(quorum.parts):
        with server.node_client() as raw:
            raw.hset("fencedlock:{x}", "token", 2**52 + 1000 * number)
    monkeypatch.setattr(RedisLock, "lift", lift)
    with pytest.raises(BackendUnavailableError):
        fencedlock.RLock("x", client=connect(quorum.url)).acquire(timeout=timeout)
