"""A short outage_timeout limits all calls, but does not mistake a slow server for a dead one."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import BackendUnavailableError
from tests.support.fixture_types import Connect, NewServer
from tests.support.proxy import Proxy
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually, reaches

LONG_SECONDS = 20
SOON_SECONDS = 8
HASTY = {"outage_timeout": 0.001, "socket_timeout": LONG_SECONDS, "ttl": 600}


@pytest.mark.parametrize("outage", ["kill", "freeze"])
def test_outage_timeout_limits_every_kind_of_call(
    outage: str, new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    client = connect(server.url, **HASTY)
    eventually(lambda: reaches(client))
    renewed, released, detached, *members = locks = [
        fencedlock.Lock(name, client=client) for name in "abcde"
    ]
    for lock in locks:
        lock.acquire()
    secret = detached.detach()
    calls: list[Callable[[], object]] = [
        partial(fencedlock.RLock("x", client=client).acquire, timeout=LONG_SECONDS),
        partial(fencedlock.RLock("x", client=client).acquire, blocking=False),
        fencedlock.FairLock("y", client=client).acquire,
        partial(fencedlock.Semaphore("s", 2, client=client).acquire, timeout=LONG_SECONDS),
        partial(fencedlock.RWLock("rw", client=client).read.acquire, timeout=LONG_SECONDS),
        partial(
            fencedlock.MultiLock([fencedlock.Lock("m", client=client)]).acquire,
            timeout=LONG_SECONDS,
        ),
        fencedlock.exclusive("f", timeout=LONG_SECONDS, client=client)(lambda: None),
        partial(fencedlock.Election("election", client=client).campaign, timeout=LONG_SECONDS),
        fencedlock.Election("election", client=client).leader,
        partial(detached.attach, secret),
        renewed.renew,
        fencedlock.Lock("x", client=client).locked,
        client.ping,
        partial(client.force_release, "x"),
        lambda: list(client.locks()),
    ]
    getattr(server, outage)()
    began_at = time.monotonic()
    with ThreadPoolExecutor(len(calls) + 2) as pool:
        failing = [pool.submit(call) for call in calls]
        releases = [pool.submit(each.release) for each in (released, fencedlock.MultiLock(members))]
    seconds = time.monotonic() - began_at
    server.kill()
    renewed.release()
    assert seconds < SOON_SECONDS
    assert [type(each.exception()) for each in failing] == [BackendUnavailableError] * len(calls)
    assert [each.exception() for each in releases] == [None, None]


def test_the_releases_of_many_tasks_time_out_concurrently(
    new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    client = connect(server.url, **HASTY)
    eventually(lambda: reaches(client))

    async def main() -> None:
        locks = [fencedlock.asyncio.Lock(str(number), client=client) for number in range(50)]
        for lock in locks:
            await lock.acquire()
        server.freeze()
        try:
            async with asyncio.timeout(SOON_SECONDS):
                await asyncio.gather(*[lock.release() for lock in locks])
        finally:
            server.thaw()

    asyncio.run(main())
    eventually(lambda: reaches(client) and not list(client.locks()))


@pytest.fixture
def link(family: str, new_server: NewServer, connect: Connect) -> Iterator[tuple[Proxy, str]]:
    """A proxy that can delay the traffic of a server, and its URL."""
    server: Any = new_server()
    connect(server.url).ping()
    with closing(Proxy(server.port)) as proxy:
        url = server.url.replace(str(server.port), str(proxy.port))
        yield proxy, f"{url}?sslmode=disable" if family == "postgresql" else url


@pytest.mark.parametrize("world", ["threads", "tasks"])
def test_a_slow_first_call_does_not_trigger_outage_timeout(
    world: str, link: tuple[Proxy, str], connect: Connect
) -> None:
    proxy, url = link
    proxy.round_trip_seconds = 0.6
    client = connect(url, outage_timeout=1)

    async def main() -> None:
        async with fencedlock.asyncio.RLock("x", client=client):
            pass

    if world == "tasks":
        asyncio.run(main())
    else:
        with fencedlock.RLock("x", client=client):
            pass


def test_a_held_lock_is_renewed_while_other_calls_time_out(
    link: tuple[Proxy, str], connect: Connect
) -> None:
    proxy, url = link
    client = connect(url, outage_timeout=0.001, ttl=9)
    eventually(lambda: reaches(client))
    lock = fencedlock.RLock("held", client=client)
    with lock:
        proxy.round_trip_seconds = 0.6
        first_lease_ends_at = time.monotonic() + 9
        while time.monotonic() < first_lease_ends_at:
            with (
                suppress(BackendUnavailableError),
                fencedlock.RLock(str(time.monotonic()), client=client),
            ):
                pass
        lock.ensure_held()
        proxy.round_trip_seconds = 0.001


def test_a_busy_lock_does_not_trigger_outage_timeout(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, **HASTY)
    with fencedlock.Lock(name, client=connect(backend.url)), ThreadPoolExecutor(5) as pool:
        waiters = [
            pool.submit(fencedlock.RLock(name, client=client).acquire, timeout=1.2)
            for _ in range(5)
        ]
        assert [each.result() for each in waiters] == [False] * 5


def test_a_blocked_event_loop_does_not_trigger_outage_timeout(
    server: RedisServer, connect: Connect, name: str
) -> None:
    client = connect(server.url, **HASTY)

    async def main() -> None:
        asyncio.get_running_loop().call_soon(time.sleep, 1)
        async with fencedlock.asyncio.RLock(name, client=client):
            pass

    asyncio.run(main())
