"""The heartbeat sends the renewals of several locks in one round trip."""

import time
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._core.responses import Renewed, confirms_release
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


@pytest.mark.parametrize("kind", ["valkey", "cluster"])
def test_a_batch_loads_all_its_scripts_into_a_new_server(
    kind: str, own_server: Callable[..., Any], connect: Connect
) -> None:
    with connect(own_server(kind).url, ttl=600) as client:
        locks: list[Any] = [fencedlock.RLock(f"lock{each}", client=client) for each in range(9)]
        locks += [fencedlock.Semaphore(f"pool{each}", 2, client=client) for each in range(9)]
        for lock in locks:
            lock.acquire()
        backend = client._state.backend
        holds = client._state.scheduler.holds()
        assert [type(each) for each in backend.renew(holds, 60)] == [Renewed] * 18
        first_server = backend.server_of(holds[0].bound)
        together = [hold for hold in holds if backend.server_of(hold.bound) == first_server]
        responses = backend.release_some(together, 60)
        assert all(confirms_release(each, is_repeated=False) for each in responses)


def _renewals(wire: Proxy) -> int:
    return len([request for request in wire.requests if Proxy.is_call(request, "renew")])
