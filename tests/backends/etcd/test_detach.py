"""Detached holds on etcd: the leases that their keys depend on."""

from __future__ import annotations

from typing import Any

import pytest

import fencedlock
from fencedlock._backends.etcd.connections import LEASE_TIME_TO_LIVE, RANGE, LeaseGoneError
from fencedlock._backends.etcd.messages import messages
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect


@pytest.fixture
def client(backend: EtcdServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, ttl=10)


def test_attaching_ends_the_lease_of_the_detached_hold(
    client: fencedlock.Client, name: str
) -> None:
    connections: Any = client._state.backend.connections  # type: ignore[attr-defined]
    lock = client.RLock(name)
    lock.acquire()
    for _ in range(3):
        secret = lock.detach(ttl=600)
        key = client._state.backend.bind_lock(name).keys.holder  # type: ignore[attr-defined]
        (kv,) = connections.call(RANGE, messages().RangeRequest(key=key), 5).kvs
        lock.attach(secret)
        with pytest.raises(LeaseGoneError):
            request = messages().LeaseTimeToLiveRequest(ID=kv.lease)
            if connections.call(LEASE_TIME_TO_LIVE, request, 5).TTL < 0:
                raise LeaseGoneError("it has ended")
    lock.release()
