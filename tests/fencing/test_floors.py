"""Each store keeps the highest floor, and refuses the numbers below it."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from contextlib import closing, nullcontext
from typing import Any

import pytest

from fencedlock import FencingToken, StaleTokenError
from fencedlock.fencing.etcd import EtcdFence
from fencedlock.fencing.http import format_token, parse_token
from fencedlock.fencing.memory import MonotonicFence
from fencedlock.fencing.redis import RedisFence
from tests.conftest import Connect
from tests.databases import s3_client
from tests.etcd_servers import EtcdServer
from tests.fencing.stores import STORES, Store

# The number, its floor, and whether it passes.
STORY = [
    (12, 9, True),
    (9, 9, True),
    (8, 8, False),
    (14, 12, True),
    (13, 9, True),
    (11, 9, False),
    (12, 9, True),
    (15, 15, True),
    (14, 12, False),
]


def tell(name: str, check: Callable[[FencingToken], object], base: int = 2**50) -> None:
    for value, floor, passes in STORY:
        with nullcontext() if passes else pytest.raises(StaleTokenError):
            check(FencingToken(name, base + value, base + floor))


@pytest.mark.parametrize("kind", STORES)
def test_in_sql(kind: str, open_store: Callable[..., Store]) -> None:
    store = open_store(kind)

    def check(token: FencingToken) -> None:
        store.begin()
        try:
            store.check(token)
        finally:
            store.commit()

    tell("x", check)


def test_in_memory_over_http_and_in_redis(raw: Any, name: str) -> None:
    fence = MonotonicFence()
    tell(
        name,
        lambda token: fence.check(pickle.loads(pickle.dumps(parse_token(format_token(token))))),
    )
    tell(name, lambda token: RedisFence().delete(raw, token, name), base=0)


@pytest.mark.slow
def test_in_s3_and_mongodb(new_database: Callable[[str], Any], name: str) -> None:
    from pymongo import MongoClient

    from fencedlock.fencing.mongodb import MongoFence
    from fencedlock.fencing.s3 import S3Fence

    with closing(s3_client(new_database("s3")["port"])) as s3:
        tell(name, S3Fence(s3, "shop").check)
    with MongoClient[Any]("127.0.0.1", int(new_database("mongodb")["port"])) as client:
        tell(name, lambda token: MongoFence(client.floors.fences).update(token, name))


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
