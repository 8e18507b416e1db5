"""A holder whose connection breaks verifies its hold, long before its next renewal is due."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import LockLostError
from fencedlock._core.capabilities import Feature
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewProxy, NewServer
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.servers import RedisServer

TTL_SECONDS = 600
SOON_SECONDS = 30

HOLDS: dict[str, Callable[[Any, fencedlock.Client], Any]] = {
    "lock": lambda module, client: module.RLock("x", client=client),
    "permit": lambda module, client: module.Semaphore("x", 2, client=client).permit(),
    "reader": lambda module, client: module.RWLock("x", client=client).read,
}


def restart_empty(server: Any, while_down: Callable[[], object]) -> None:
    server.kill()
    while_down()
    if isinstance(server, EtcdServer):
        shutil.rmtree(server.folder / "data")
    elif isinstance(server, PostgreSQLLockServer):
        server.erase()
    server.start()


@pytest.mark.slow
@pytest.mark.parametrize("world", ["thread", "task"])
@pytest.mark.parametrize(
    "hold",
    [
        "lock",
        *(
            pytest.param(each, marks=pytest.mark.needs(Feature.SHARED_LOCKS))
            for each in ("permit", "reader")
        ),
    ],
)
def test_on_lost_is_called_soon_after_a_restart_with_data_loss(
    hold: str, world: str, new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    lost = threading.Event()
    at_risk = threading.Event()
    client = connect(
        server.url,
        ttl=TTL_SECONDS,
        on_lost=lambda *_: lost.set(),
        on_at_risk=lambda *_: at_risk.set(),
    )

    def in_thread() -> None:
        with HOLDS[hold](fencedlock, client):
            restart_empty(server, lambda: at_risk.wait(SOON_SECONDS))
            assert lost.wait(SOON_SECONDS)

    async def in_task() -> None:
        async with HOLDS[hold](fencedlock.asyncio, client):
            await asyncio.to_thread(restart_empty, server, lambda: None)
            assert await asyncio.to_thread(lost.wait, SOON_SECONDS)

    with pytest.raises(LockLostError):
        in_thread() if world == "thread" else asyncio.run(in_task())


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["sentinel", "cluster", "quorum"])
def test_on_at_risk_is_called_soon_after_the_servers_die(
    topology: str, own_server: Callable[..., Any], connect: Connect
) -> None:
    server = own_server(topology)
    at_risk = threading.Event()
    client = connect(server.url, ttl=TTL_SECONDS, on_at_risk=lambda *_: at_risk.set())
    with client.RLock("x"):
        server.kill()
        assert at_risk.wait(SOON_SECONDS)


def test_a_disconnection_triggers_a_renewal_and_keeps_the_lock(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    wire = proxy(server)
    lock = connect(wire.url, ttl=TTL_SECONDS).RLock(name)
    with lock:
        wire.cut()
        wire.wait_for(lambda: any(wire.is_call(each, "renew") for each in wire.requests))
        lock.ensure_held()
