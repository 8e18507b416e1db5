"""The heartbeat sends the renewals of several locks in one round trip."""

from __future__ import annotations

import time

import fencedlock
from tests.support.fixture_types import Connect, NewProxy
from tests.support.proxy import Proxy
from tests.support.servers import RedisServer
from tests.support.waiting import eventually


def test_renewals_due_at_about_the_same_time_are_batched(
    proxy: NewProxy, server: RedisServer, connect: Connect, name: str
) -> None:
    wire = proxy(server)
    crowd = connect(wire.url, ttl=6)
    locks = [fencedlock.RLock(f"{name}/{number}", client=crowd) for number in range(20)]
    for lock in locks:
        assert lock.acquire()
        time.sleep(0.005)  # so that each renewal is due at a different time
    before = _renewals(wire)
    eventually(lambda: all(lock.remaining() > 5 for lock in locks) and _renewals(wire) > before)
    assert _renewals(wire) - before <= 3
    for lock in locks:
        lock.release()


def _renewals(wire: Proxy) -> int:
    return len([request for request in wire.requests if Proxy.is_call(request, "renew")])
