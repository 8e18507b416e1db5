"""The locks that ``overview.py`` compares."""

import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import psycopg
import redis

import fencedlock
from tests.tools.benchmarks import postgresql_peers
from tests.tools.benchmarks.lock_service import LockService

LEASE_SECONDS = 30

# fencedlock would warn that the server does not persist its data, which is intended here.
logging.getLogger("fencedlock").setLevel(logging.ERROR)
logging.getLogger("redis_lock").setLevel(logging.ERROR)  # it warns of each failed try


class Lock(NamedTuple):
    """One lock of one library, for one thread."""

    acquire: Callable[[], object]
    release: Callable[[], object]


class Addresses(NamedTuple):
    redis_port: int
    quorum_ports: list[int]
    etcd_url: str
    postgresql_url: str


def ours_on_redis(kind: str, servers: Addresses) -> Lock:
    return _ours(f"redis://127.0.0.1:{servers.redis_port}", kind, kind)


def ours_on_quorum(servers: Addresses) -> Lock:
    hosts = ",".join(f"127.0.0.1:{port}" for port in servers.quorum_ports)
    return _ours(f"redis+quorum://{hosts}/0?quarantine=0", "x")


def ours_on_etcd(servers: Addresses) -> Lock:
    return _ours(servers.etcd_url, "x")


def ours_on_postgresql(servers: Addresses) -> Lock:
    return _ours(servers.postgresql_url, "durable")


def ours_without_durability(servers: Addresses) -> Lock:
    return _ours(f"{servers.postgresql_url}?durable=false", "fast")


def redis_py(servers: Addresses) -> Lock:
    """Polls the server every 0.1 s."""
    lock = _client(servers.redis_port).lock("redis-py", timeout=LEASE_SECONDS)
    return Lock(lock.acquire, lock.release)


def python_redis_lock(servers: Addresses) -> Lock:
    """BLPOP on a list wakes its waiters. The first one that asks gets the lock."""
    import redis_lock

    lock = redis_lock.Lock(_client(servers.redis_port), "x", expire=LEASE_SECONDS)
    return Lock(lock.acquire, lock.release)


def pottery_redlock(servers: Addresses) -> Lock:
    """Polls at intervals of up to 0.2 s, and starts a pool of threads for each call."""
    import pottery

    masters = {_client(port) for port in servers.quorum_ports}
    lock = pottery.Redlock(key="x", masters=masters, auto_release_time=LEASE_SECONDS)

    def acquire() -> None:
        if not lock.acquire():
            raise RuntimeError("pottery's lock gave up")

    return Lock(acquire, lock.release)


def etcd_service(servers: Addresses) -> Lock:
    return Lock(*LockService(servers.etcd_url).calls("service"))


def advisory_lock(servers: Addresses) -> Lock:
    """A session-level advisory lock. It has no lease and no fencing token, and writes nothing."""
    connection = psycopg.connect(servers.postgresql_url, autocommit=True)
    return Lock(
        partial(connection.execute, "SELECT pg_advisory_lock(%s)", [42]),
        partial(connection.execute, "SELECT pg_advisory_unlock(%s)", [42]),
    )


def advisory_lock_with_counter(servers: Addresses) -> Lock:
    connection = postgresql_peers.connect(servers.postgresql_url)
    return Lock(*postgresql_peers.with_counter(connection, "x"))


def lease_table(servers: Addresses) -> Lock:
    connection = postgresql_peers.connect(servers.postgresql_url)
    return Lock(*postgresql_peers.with_lease_table(connection, "x"))


def _ours(url: str, name: str, kind: str = "RLock") -> Lock:
    lock = getattr(fencedlock, kind)(name, client=fencedlock.connect(url, ttl=LEASE_SECONDS))
    return Lock(lock.acquire, lock.release)


def _client(port: int) -> redis.Redis:
    # With its default timeout, redis-py 8 would cut the long BLPOPs of python-redis-lock short.
    return redis.Redis(port=port, socket_timeout=None)


CONTESTANTS: dict[str, Callable[[Addresses], Lock]] = {
    "Redis: fencedlock RLock": partial(ours_on_redis, "RLock"),
    "Redis: fencedlock FairLock": partial(ours_on_redis, "FairLock"),
    "Redis: redis-py Lock": redis_py,
    "Redis: python-redis-lock": python_redis_lock,
    "3 Redis servers: fencedlock RLock": ours_on_quorum,
    "3 Redis servers: pottery Redlock": pottery_redlock,
    "etcd: fencedlock RLock": ours_on_etcd,
    "etcd: its Lock service": etcd_service,
    "PostgreSQL: fencedlock RLock": ours_on_postgresql,
    "PostgreSQL: fencedlock, durable=false": ours_without_durability,
    "PostgreSQL: pg_advisory_lock": advisory_lock,
    "PostgreSQL: pg_advisory_lock and a counter": advisory_lock_with_counter,
    "PostgreSQL: a plain lease table": lease_table,
}
