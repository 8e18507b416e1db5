"""etcd fences the permits of a semaphore."""

from __future__ import annotations

import pytest

from fencedlock import StaleTokenError
from fencedlock.fencing.etcd import EtcdFence
from tests.conftest import Connect
from tests.etcd_servers import EtcdServer


def test_etcd_accepts_exactly_the_permits_that_are_held(
    etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    client = connect(etcd_server.url)
    semaphore, fence = client.Semaphore(name, 2), EtcdFence(client)
    with semaphore as old:
        with semaphore.permit() as permit:
            tokens = [permit.token, permit.slot_token]
            assert all(fence.transaction(each, put={name: ""}) for each in (*tokens, old))
        for each in tokens:
            with pytest.raises(StaleTokenError):
                fence.transaction(each, put={name: ""})
