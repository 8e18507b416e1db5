"""The locks that are compared. Each function creates a lock with the given name.

Other libraries are imported lazily, so that each process imports only the library that it runs.
"""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import socket
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import redis

import fencedlock
from fencedlock._backends.etcd.connections import TXN
from fencedlock._backends.etcd.messages import CREATE, EQUAL
from tests.tools.benchmarks.etcd_recipe import M, RecipeMutex, calls

LEASE_SECONDS = 30
_NO_END = timedelta(days=1)

# fencedlock would warn that the server does not persist its data, which is intended here.
logging.getLogger("fencedlock").setLevel(logging.ERROR)
logging.getLogger("redis_lock").setLevel(logging.ERROR)  # it warns of each failed try


class Lock(NamedTuple):
    """One lock of one library, for one thread, as two or three functions."""

    acquire: Callable[[], object]
    release: Callable[[], object]
    attempt: Callable[[], object] | None = None
    """Try once, without waiting."""


Make = Callable[[int, str], Lock]


def ours(scheme: str, kind: str, port: int, name: str) -> Lock:
    client = fencedlock.connect(f"{scheme}://127.0.0.1:{port}", ttl=LEASE_SECONDS)
    lock = getattr(fencedlock, kind)(name, client=client)
    return Lock(lock.acquire, lock.release, partial(lock.acquire, False))


def on_quorum(ports: Sequence[int], name: str) -> Lock:
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    url = f"redis+quorum://{hosts}/0?quarantine=0"
    lock = fencedlock.RLock(name, client=fencedlock.connect(url, ttl=LEASE_SECONDS))
    return Lock(lock.acquire, lock.release)


def redis_py(port: int, name: str, sleep_seconds: float = 0.1) -> Lock:
    """Polls the server, every 0.1 s by default."""
    lock = _client(port).lock(f"redis-py/{name}", timeout=LEASE_SECONDS, sleep=sleep_seconds)
    return Lock(lock.acquire, lock.release, partial(lock.acquire, blocking=False))


def python_redis_lock(port: int, name: str) -> Lock:
    """BLPOP on a list wakes its waiters. The first one that asks gets the lock."""
    import redis_lock

    lock = redis_lock.Lock(_client(port), name, expire=LEASE_SECONDS)
    return Lock(lock.acquire, lock.release, partial(lock.acquire, blocking=False))


def pottery_redlock(port: int, name: str, *others: int) -> Lock:
    """Redlock, on a single server or on several. It polls at intervals of up to 0.2 s, and starts a
    pool of threads for each call.
    """
    import pottery

    masters = {_client(each) for each in (port, *others)}
    lock = pottery.Redlock(key=name, masters=masters, auto_release_time=LEASE_SECONDS)
    return Lock(partial(_must, lock.acquire), lock.release)


def py_redis_semaphore(port: int, name: str) -> Lock:
    """BLPOP wakes its waiters. It has a fencing token, and starts a thread for each hold."""
    import redis_semaphore

    lock = redis_semaphore.Mutex(_client(port), name, lock_timeout=float(LEASE_SECONDS))
    return Lock(lambda: _must(lambda: lock.acquire().success), partial(_must, lock.release))


def fifo_lock(port: int, name: str) -> Lock:
    """A lock for asyncio with a strict queue, a notification for each waiter and a fencing token.

    Each process has one event loop.
    """
    import asyncio

    import redis.asyncio
    import redis_fifo_lock

    loop = asyncio.new_event_loop()
    lock = redis_fifo_lock.FifoLock(
        redis.asyncio.Redis(port=port, socket_timeout=None), name, lease_ms=LEASE_SECONDS * 1000
    )
    leases: list[Any] = []

    def acquire() -> None:
        leases.append(loop.run_until_complete(lock.acquire()))

    return Lock(acquire, lambda: loop.run_until_complete(lock.release(leases.pop())))


def fencekit_lock(port: int, name: str) -> Lock:
    """A lock with a fencing token. It polls every 0.05 s."""
    import fencekit

    lock = fencekit.DistributedLock(
        redis.Redis(port=port, socket_timeout=None, decode_responses=True)
    )
    handles: list[Any] = []

    def acquire() -> None:
        handles.append(
            lock.acquire(name, ttl=timedelta(seconds=LEASE_SECONDS), blocking=True, wait=_NO_END)
        )

    return Lock(acquire, lambda: lock.release(handles.pop()))


def two_round_trips(port: int, name: str) -> Lock:
    """Not a lock, but two PINGs on a raw socket, to see what they cost."""
    ping = _bare_call(port, b"PING\r\n")
    return Lock(ping, ping, ping)


_LEAST_ACQUIRE = """
local time = redis.call('TIME')
local state = redis.call('HMGET', KEYS[1], 'owner', 'token')
local token = time[1] * 1000000 + time[2]
if state[1] or token <= tonumber(state[2] or 0) then return 0 end
redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'token', token)
return token
"""
_LEAST_RELEASE = """
if redis.call('HGET', KEYS[1], 'owner') ~= ARGV[1] then return 0 end
return redis.call('HDEL', KEYS[1], 'owner')
"""


def least_scripts(port: int, name: str) -> Lock:
    """Two scripts on a raw socket, with just the commands that an owner and a fencing token need.
    There is no lease, no queue and nothing that survives a fault, so no real lock can be faster.
    """
    raw = _client(port)

    def script(text: str) -> Callable[[], None]:
        return _bare_call(port, f"EVALSHA {raw.script_load(text)} 1 least/{name} me\r\n".encode())

    return Lock(script(_LEAST_ACQUIRE), script(_LEAST_RELEASE))


def _bare_call(port: int, request: bytes) -> Callable[[], None]:
    """Return a function that sends this, and reads the answer, on a raw socket of its own."""
    wire = socket.create_connection(("127.0.0.1", port))
    wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def call() -> None:
        wire.sendall(request)
        if wire.recv(64) == b":0\r\n":
            raise RuntimeError("a script refused")

    return call


def of_one_process(port: int, name: str) -> Lock:
    lock = threading.RLock()
    return Lock(lock.acquire, lock.release)


def of_one_host(port: int, name: str) -> Lock:
    lock = multiprocessing.RLock()
    return Lock(lock.acquire, lock.release)


def etcd_recipe(port: int, name: str) -> Lock:
    mutex = RecipeMutex(port, f"recipe/{name}", 3600)
    return Lock(mutex.lock, mutex.unlock)


def two_transactions(port: int, name: str) -> Lock:
    """Not a lock, but two transactions, to see what they cost. One makes a key and one deletes it,
    each after a compare.
    """
    _, prepare = calls(port)
    transact, key = prepare(TXN), f"bare/{name}".encode()
    make = M.TxnRequest(
        compare=[M.Compare(result=EQUAL, target=CREATE, key=key, create_revision=0)],
        success=[M.RequestOp(request_put=M.PutRequest(key=key, value=b"x"))],
    )
    revisions: list[int] = []

    def first() -> None:
        revisions.append(transact(make).header.revision)

    def second() -> None:
        compare = M.Compare(result=EQUAL, target=CREATE, key=key, create_revision=revisions.pop())
        operation = M.RequestOp(request_delete_range=M.DeleteRangeRequest(key=key))
        assert transact(M.TxnRequest(compare=[compare], success=[operation])).succeeded

    return Lock(first, second)


def _client(port: int) -> redis.Redis:
    # With its default timeout, redis-py 8 would cut the long BLPOPs of some peers short.
    return redis.Redis(port=port, socket_timeout=None)


def _must(acquire: Callable[[], object]) -> None:
    if not acquire():
        raise RuntimeError("a lock gave up")


FAIR, PLAIN = "fencedlock FairLock", "fencedlock RLock"
OURS: dict[str, Make] = {
    FAIR: partial(ours, "redis", "FairLock"),
    PLAIN: partial(ours, "redis", "RLock"),
}
REDIS_PY, PEER = "redis-py Lock", "python-redis-lock"
PEERS: dict[str, Make] = {
    PEER: python_redis_lock,
    REDIS_PY: redis_py,
    "pottery Redlock": pottery_redlock,
    "py-redis-semaphore": py_redis_semaphore,
    "redis-fifo-lock": fifo_lock,
    "fencekit": fencekit_lock,
}
WIRE = "two bare round trips"
LEAST = "the least scripts, bare"
PROCESS, HOST = "threading.RLock", "multiprocessing.RLock"
LOCAL: dict[str, Make] = {PROCESS: of_one_process, HOST: of_one_host}
IMPATIENT = "redis-py Lock, polling every 1 ms"

ETCD_FAIR, ETCD_PLAIN = "fencedlock FairLock, etcd", "fencedlock RLock, etcd"
ETCD_OURS: dict[str, Make] = {
    ETCD_FAIR: partial(ours, "etcd", "FairLock"),
    ETCD_PLAIN: partial(ours, "etcd", "RLock"),
}
ETCD_PEER = "recipe of etcd's Go client"
ETCD_WIRE = "two bare transactions"


def permits(port: int, name: str) -> Lock:
    semaphore = fencedlock.Semaphore(
        name, 4, client=fencedlock.connect(f"redis://127.0.0.1:{port}")
    )
    return Lock(semaphore.acquire, semaphore.release)


def their_permits(port: int, name: str) -> Lock:
    """Two distributions have this module: py-redis-semaphore, and redis-semaphore."""
    module: Any = importlib.import_module("redis_semaphore")
    if hasattr(module, "SemaphoreConfig"):
        made = module.Semaphore(_client(port), module.SemaphoreConfig(name=name, limit=4))
    else:
        made = module.Semaphore(_client(port), 4, name, stale_client_timeout=LEASE_SECONDS)
    return Lock(made.acquire, made.release)


def permits_of_locks(port: int, name: str) -> Lock:
    """Tries four locks of redis-py, and again after a millisecond."""
    locks = [_client(port).lock(f"{name}/{slot}", timeout=LEASE_SECONDS) for slot in range(4)]

    def acquire() -> None:
        while not any(lock.acquire(blocking=False) for lock in locks):
            time.sleep(0.001)

    return Lock(acquire, lambda: next(lock for lock in locks if lock.local.token).release())


SEMAPHORES: dict[str, Make] = {
    "fencedlock": permits,
    "redis_semaphore": their_permits,
    "four locks of redis-py": permits_of_locks,
}

CONTESTANTS: dict[str, Make] = {
    **SEMAPHORES,
    **OURS,
    **PEERS,
    WIRE: two_round_trips,
    LEAST: least_scripts,
    IMPATIENT: partial(redis_py, sleep_seconds=0.001),
    **LOCAL,
    **ETCD_OURS,
    ETCD_PEER: etcd_recipe,
    ETCD_WIRE: two_transactions,
}
