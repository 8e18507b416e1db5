"""The cases of the primitives, the decorators and the listing."""

import asyncio
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, NamedTuple

import fencedlock
import fencedlock.asyncio
from tests.tools.benchmarks.breadth.cases import LEASE_SECONDS, Bench, Call, Calls, case
from tests.tools.benchmarks.lock_service import LockService

PEERS = {"redis": "redis-py Lock", "etcd": "Lock service", "postgresql": "advisory lock"}
REDIS_PY = {"redis": PEERS["redis"]}


class Lock(NamedTuple):
    acquire: Call
    release: Call


def peer_locks(bench: Bench, names: list[str]) -> list[Any]:
    """Return the best-known exclusive locks of the server."""
    driver = bench.driver()
    if bench.server == "redis":
        return [driver.lock(name, timeout=LEASE_SECONDS) for name in names]
    if bench.server == "etcd":
        service = LockService(bench.url, driver)
        return [Lock(*service.calls(name)) for name in names]
    return [
        Lock(
            partial(driver.execute, "SELECT pg_advisory_lock(%s)", [key]),
            partial(driver.execute, "SELECT pg_advisory_unlock(%s)", [key]),
        )
        for key in (zlib.crc32(name.encode()) for name in names)
    ]


def hold_all(locks: list[Any]) -> None:
    for lock in locks:
        lock.acquire()
    for lock in locks:
        lock.release()


def beside_peer(bench: Bench, locks: list[Any], names: list[str]) -> Calls:
    return partial(hold_all, locks), partial(hold_all, peer_locks(bench, names))


def exclusive_locks(kind: str, bench: Bench) -> Calls:
    make = partial(getattr(fencedlock, kind), client=bench.connect())
    return beside_peer(bench, list(map(make, bench.names)), bench.names)


case("RLock: {} at once", (1, 300), PEERS)(partial(exclusive_locks, "RLock"))
case("FairLock: {} at once", (1, 300), REDIS_PY)(partial(exclusive_locks, "FairLock"))
case("Lock: {} at once", (1, 300), REDIS_PY)(partial(exclusive_locks, "Lock"))


@case("asyncio Lock: {} at once", (1, 300), REDIS_PY)
def locks_of_a_task(bench: Bench) -> Calls:
    import redis.asyncio

    runner = bench.enter_context(asyncio.Runner())
    client = bench.connect()
    driver = redis.asyncio.Redis.from_url(bench.url)
    bench.callback(lambda: runner.run(driver.aclose()))

    async def hold(locks: list[Any]) -> None:
        async with AsyncExitStack() as stack:
            for lock in locks:
                await stack.enter_async_context(lock)

    ours = [fencedlock.asyncio.Lock(name, client=client) for name in bench.names]
    theirs = [driver.lock(name, timeout=LEASE_SECONDS) for name in bench.names]
    return lambda: runner.run(hold(ours)), lambda: runner.run(hold(theirs))


@case("drop-in Lock for redis-py: {} at once", (1, 300), REDIS_PY)
def drop_in(bench: Bench) -> Calls:
    from fencedlock.compat.redis_py import Lock as DropIn

    make = partial(DropIn, bench.driver(), timeout=LEASE_SECONDS)
    return beside_peer(bench, list(map(make, bench.names)), bench.names)


@case("MultiLock: {} names", (2, 300), PEERS)
def multi_lock(bench: Bench) -> Calls:
    client = bench.connect()
    multi = fencedlock.MultiLock([fencedlock.RLock(name, client=client) for name in bench.names])
    return beside_peer(bench, [multi], bench.names)


def hold_in_threads(bench: Bench, make: Callable[[], Any]) -> None:
    """Let as many threads as the size says hold a shared lock until the row is finished."""
    threads = bench.enter_context(ThreadPoolExecutor(bench.size + 1))
    is_finished = threading.Event()
    bench.callback(is_finished.set)
    entered = threading.Semaphore(0)

    def hold() -> None:
        with make():
            entered.release()
            is_finished.wait()

    for _ in range(bench.size):
        threads.submit(hold)
        assert entered.acquire(timeout=60), "a thread did not get its lock"


@case("Semaphore: beside {} holders", (0, 100), PEERS)
def semaphore(bench: Bench) -> Calls:
    permits = fencedlock.Semaphore(bench.name, 1000, client=bench.connect())
    hold_in_threads(bench, permits.permit)
    return beside_peer(bench, [permits], [bench.name])


@case("RWLock.read: beside {} readers", (0, 100), PEERS)
def read_lock(bench: Bench) -> Calls:
    lock = fencedlock.RWLock(bench.name, client=bench.connect())
    hold_in_threads(bench, lambda: lock.read)
    return beside_peer(bench, [lock.read], [bench.name])


@case("RWLock.write: {} at once", (1, 300), PEERS)
def write_lock(bench: Bench) -> Calls:
    client = bench.connect()
    locks = [fencedlock.RWLock(name, client=client).write for name in bench.names]
    return beside_peer(bench, locks, bench.names)


@case("Election: {} terms at once", (1, 300), PEERS)
def election(bench: Bench) -> Calls:
    client = bench.connect()
    elections = [fencedlock.Election(name, client=client) for name in bench.names]
    return beside_peer(bench, [Lock(each.campaign, each.resign) for each in elections], bench.names)


def decorated(make: Callable[..., Any], bench: Bench) -> Calls:
    driver = bench.driver()

    @make(bench.prefix + "{number}", client=bench.connect())
    def ours(number: int) -> None:
        if number > 1:
            ours(number - 1)

    def theirs(number: int) -> None:
        with driver.lock(f"{bench.prefix}{number}", timeout=LEASE_SECONDS):
            if number > 1:
                theirs(number - 1)

    return partial(ours, bench.size), partial(theirs, bench.size)


case("@exclusive: {} calls deep", (1, 50), REDIS_PY)(partial(decorated, fencedlock.exclusive))
case("@limited: {} calls deep", (1, 50), REDIS_PY)(
    partial(decorated, partial(fencedlock.limited, value=5))
)


@case("@requires: {} held locks", (1, 1000), {"redis": "redis-py Lock.owned()"})
def requires(bench: Bench) -> Calls:
    bench.hold(bench.connect(), bench.names)
    [peer] = peer_locks(bench, [bench.name])
    bench.enter_context(peer)

    @fencedlock.requires(bench.prefix + "{number}")
    def ours(number: int) -> None:
        pass

    return partial(ours, 0), peer.owned


LISTINGS = {"redis": "KEYS and MGET", "etcd": "one Range", "postgresql": "pg_locks"}


@case("locks(): {} held", (10, 1000), LISTINGS)
def listing(bench: Bench) -> Calls:
    client = bench.connect()
    bench.hold(client, bench.names)
    for lock in peer_locks(bench, bench.names):
        lock.acquire()
        bench.callback(lock.release)
    return lambda: list(client.locks(bench.prefix)), list_peer_locks(bench)


def list_peer_locks(bench: Bench) -> Call:
    driver = bench.driver()
    if bench.server == "redis":
        return lambda: driver.mget(driver.keys(f"{bench.prefix}*"))
    if bench.server == "postgresql":
        return lambda: driver.execute("SELECT * FROM pg_locks").fetchall()
    from fencedlock._backends.etcd.transport.messages import messages

    start = bench.prefix.encode()
    request = messages().RangeRequest(key=start, range_end=start + b"\xff").SerializeToString()
    read = driver.unary_unary("/etcdserverpb.KV/Range")
    return lambda: [each.key for each in messages().RangeResponse.FromString(read(request)).kvs]
