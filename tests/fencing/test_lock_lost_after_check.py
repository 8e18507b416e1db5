"""With every fence, the release of a lost lock raises LockLostError after an accepted check."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest
import redis

import fencedlock
from fencedlock import Client, LockLostError
from fencedlock.fencing.etcd import EtcdFence
from fencedlock.fencing.redis import RedisFence
from tests.fencing.stores import STORES, Store
from tests.fencing.writers import IN_PROCESS, OTHERS, each_fence, open_fence
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.fixture_types import Connect, ServerOf

ADVICE = "do not repeat the committed"


@each_fence(*STORES, *OTHERS, *IN_PROCESS)
def test_a_loss_after_a_checked_write_is_raised(
    kind: str, request: pytest.FixtureRequest, client: Client, name: str
) -> None:
    with ExitStack() as stack:
        write = open_fence(kind, request.getfixturevalue, lambda: client, stack)
        with (
            pytest.raises(LockLostError, match=ADVICE),
            fencedlock.RLock(name, client=client) as token,
        ):
            write(token)
            client.force_release(name)


@pytest.mark.parametrize("store_name", STORES)
def test_a_loss_inside_a_checked_transaction_is_raised(
    store_name: str, open_store: Callable[..., Store], client: Client, name: str
) -> None:
    store = open_store(store_name)
    with pytest.raises(LockLostError, match=ADVICE), fencedlock.RLock(name, client=client) as token:
        store.begin()
        store.check(token)
        client.force_release(name)
        store.write(1, token)
        store.commit()
    assert store.read() == 1


def test_a_loss_inside_a_checked_redis_pipeline_is_raised(
    raw: redis.Redis, client: Client, name: str
) -> None:
    with (
        pytest.raises(LockLostError),
        fencedlock.RLock(name, client=client) as token,
        raw.pipeline() as pipeline,
    ):
        RedisFence().check(pipeline, token)
        client.force_release(name)


def test_a_loss_after_a_write_to_the_etcd_that_stores_the_lock_is_raised(
    server_of: ServerOf, connect: Connect, name: str
) -> None:
    client = connect(server_of("etcd").url)
    with pytest.raises(LockLostError), fencedlock.RLock(name, client=client) as token:
        EtcdFence(client).transaction(token, put={name: "paid"})
        client.force_release(name)
