"""A holder whose connection breaks verifies its hold, long before its next renewal is due."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect, NewProxy
from tests.support.servers import RedisServer

TTL_SECONDS = 600
SOON_SECONDS = 30


@pytest.mark.parametrize("topology", ["sentinel", "cluster", "quorum"])
def test_on_at_risk_is_called_soon_after_the_servers_die(
    topology: str, own_server: Callable[..., Any], connect: Connect
) -> None:
    server = own_server(topology)
    at_risk = threading.Event()
    client = connect(server.url, ttl=TTL_SECONDS, on_at_risk=lambda *_: at_risk.set())
    with fencedlock.RLock("x", client=client):
        server.kill()
        assert at_risk.wait(SOON_SECONDS)


def test_a_disconnection_triggers_a_renewal_and_keeps_the_lock(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    wire = proxy(server)
    lock = fencedlock.RLock(name, client=connect(wire.url, ttl=TTL_SECONDS))
    with lock:
        wire.cut()
        wire.wait_for(lambda: any(wire.is_call(each, "renew") for each in wire.requests))
        lock.ensure_held()
