"""Every fence accepts the tokens of a memory:// client, and refuses those that are stale."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import httpx
import pytest
from fastapi.responses import Response
from freezegun import freeze_time

from fencedlock import Client, FencingToken, StaleTokenError
from fencedlock.fencing.etcd import EtcdFence
from fencedlock.fencing.http import HEADER, ASGIFencing, WSGIFencing, raise_if_stale
from fencedlock.fencing.memory import MonotonicFence
from tests.fencing.counters import COUNTERS
from tests.fencing.stores import Store
from tests.support.fixture_types import Connect

SQL = ["psycopg", "asyncpg", "pymysql", "sqlite3", "sqlalchemy-postgresql", "django-postgresql"]
OTHERS = ["redis", "etcd", "s3", "mongodb", "mongodb transaction"]
IN_PROCESS = ["etcd in memory", "monotonic", "wsgi", "asgi"]

Write = Callable[[FencingToken], object]


def over_http(kind: str) -> Write:
    def wsgi(_environ: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [b""]

    over_wsgi = httpx.WSGITransport(WSGIFencing(wsgi, MonotonicFence()))
    over_asgi = httpx.ASGITransport(ASGIFencing(Response(), MonotonicFence()))

    def write(token: FencingToken) -> None:
        request: Any = {"url": "http://shop/", "headers": {HEADER: str(token)}}
        if kind == "wsgi":
            response = httpx.Client(transport=over_wsgi).post(**request)
        else:
            response = asyncio.run(httpx.AsyncClient(transport=over_asgi).post(**request))
        raise_if_stale(response)
        response.raise_for_status()

    return write


def open_fence(kind: str, fixture: Callable[[str], Any], client: Any, stack: ExitStack) -> Write:
    """Return a function that writes through a fence. ``client()`` returns the current client."""
    if kind in SQL:
        store: Store = fixture("open_store")(kind)

        def update(token: FencingToken) -> None:
            store.update(token, lambda _: None)

        return update
    if kind in OTHERS:
        if kind in ("redis", "etcd"):
            database = {"port": str(fixture("server_of")(kind).port)}
        else:
            database = fixture("new_database")(kind.partition(" ")[0])
        counter = stack.enter_context(closing(COUNTERS[kind](kind, database)))
        return lambda token: counter.update(token, lambda count: count + 1)
    if kind == "etcd in memory":
        return lambda token: EtcdFence(client()).transaction(token, put={"a": "b"})
    return MonotonicFence().check if kind == "monotonic" else over_http(kind)


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=[pytest.mark.slow] if kind.startswith(("s3", "mongo")) else [])
        for kind in [*SQL, *OTHERS, *IN_PROCESS]
    ],
)
def test_a_fence_accepts_new_tokens_and_refuses_stale_ones(
    kind: str, request: pytest.FixtureRequest, connect: Connect, name: str
) -> None:
    """The fence outlives each memory:// backend, as a table outlives a test or a test run."""
    client: Client
    with ExitStack() as stack:
        write = open_fence(kind, request.getfixturevalue, lambda: client, stack)
        for number in range(2):
            client = connect(f"memory://{request.node.nodeid.encode().hex()}-{number}")
            with client.Lock(name) as old:
                write(old)
            with client.Lock(name) as new:
                write(new)
                with pytest.raises(StaleTokenError):
                    write(old)


def test_tokens_still_increase_when_freezegun_moves_the_clock_back(
    connect: Connect, name: str
) -> None:
    fence = MonotonicFence()
    for year in (2100, 2001):
        with freeze_time(f"{year}-01-01"), connect(f"memory://{year}").Lock(name) as token:
            fence.check(token)


def test_an_in_memory_etcd_fence_stores_only_accepted_writes(connect: Connect, name: str) -> None:
    client = connect("memory://")
    fence, key = EtcdFence(client), f"{name}/a"
    with client.Lock(name) as token:
        first = fence.transaction(token, put={key: "1", name: "2"})
        assert fence.transaction(token, delete=[name]) > first
    with pytest.raises(StaleTokenError, match="nobody holds it now"):
        fence.transaction(token, put={key: "3"})
    reader = EtcdFence(connect("memory://"))
    assert (reader.get(key), reader.get(name)) == (b"1", None)


@pytest.mark.parametrize("in_memory", [False, True])
def test_etcd_fence_accepts_the_same_tokens_on_etcd_and_in_memory(
    in_memory: bool, request: pytest.FixtureRequest, connect: Connect, name: str
) -> None:
    client = connect("memory://" if in_memory else request.getfixturevalue("etcd_server").url)
    fence = EtcdFence(client)

    def accepts(token: FencingToken) -> bool:
        try:
            return bool(fence.transaction(token, put={name: ""}))
        except StaleTokenError:
            return False

    with client.Semaphore(f"{name}/permits", 3).permit(2) as permit:
        tokens = permit.tokens
        assert all(map(accepts, tokens))
        assert not accepts(FencingToken(f"{name}/permits#slot2", tokens[0].value))
    assert not any(map(accepts, tokens))

    with client.RWLock(f"{name}/shared").read as token:
        assert accepts(token)
    assert not accepts(token)

    lock = client.Lock(name)
    lock.acquire()
    token = lock.token
    secret = lock.detach(ttl=600)
    assert accepts(token)
    lock.attach(secret)
    lock.release(keep=600)
    if in_memory:  # On etcd, the lock's key remains until the keep period ends.
        assert not accepts(token)
