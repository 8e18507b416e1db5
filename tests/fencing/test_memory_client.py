"""Every fence accepts the tokens of a memory:// client, and refuses those that are stale."""

from contextlib import ExitStack

import pytest
from freezegun import freeze_time

import fencedlock
from fencedlock import Client, FencingToken, StaleTokenError
from fencedlock.fencing.etcd import EtcdFence
from fencedlock.fencing.memory import MonotonicFence
from tests.fencing.writers import IN_PROCESS, OTHERS, each_fence, open_fence
from tests.support.fixture_types import Connect

SQL = ["psycopg", "asyncpg", "pymysql", "sqlite3", "sqlalchemy-postgresql", "django-postgresql"]


@each_fence(*SQL, *OTHERS, *IN_PROCESS)
def test_a_fence_accepts_new_tokens_and_refuses_stale_ones(
    kind: str, request: pytest.FixtureRequest, connect: Connect, name: str
) -> None:
    """The fence outlives each memory:// backend, as a table outlives a test or a test run."""
    client: Client
    with ExitStack() as stack:
        write = open_fence(kind, request.getfixturevalue, lambda: client, stack)
        for number in range(2):
            client = connect(f"memory://{request.node.nodeid.encode().hex()}-{number}")
            with fencedlock.Lock(name, client=client) as old:
                write(old)
            with fencedlock.Lock(name, client=client) as new:
                write(new)
                with pytest.raises(StaleTokenError):
                    write(old)


def test_tokens_still_increase_when_freezegun_moves_the_clock_back(
    connect: Connect, name: str
) -> None:
    fence = MonotonicFence()
    for year in (2100, 2001):
        with (
            freeze_time(f"{year}-01-01"),
            fencedlock.Lock(name, client=connect(f"memory://{year}")) as token,
        ):
            fence.check(token)


def test_an_in_memory_etcd_fence_stores_only_accepted_writes(connect: Connect, name: str) -> None:
    client = connect("memory://")
    fence, key = EtcdFence(client), f"{name}/a"
    with fencedlock.Lock(name, client=client) as token:
        first = fence.transaction(token, put={key: "1", name: "2"})
        assert fence.transaction(token, delete=[name]) > first
    with pytest.raises(StaleTokenError, match="nobody holds the lock now"):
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

    with fencedlock.Semaphore(f"{name}/permits", 3, client=client).permit(2) as permit:
        tokens = permit.tokens
        assert all(map(accepts, tokens))
        assert not accepts(FencingToken(f"{name}/permits#slot2", tokens[0].value))
    assert not any(map(accepts, tokens))

    with fencedlock.RWLock(f"{name}/shared", client=client).read as token:
        assert accepts(token)
    assert not accepts(token)

    lock = fencedlock.Lock(name, client=client)
    lock.acquire()
    token = lock.token
    secret = lock.detach(ttl=600)
    assert accepts(token)
    lock.attach(secret)
    lock.release(keep=600)
    if in_memory:  # On etcd, the lock's key remains until the keep period ends.
        assert not accepts(token)
