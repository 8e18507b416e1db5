"""Two locks with a durable token, as an application would write them by hand.

Each is one prepared statement to acquire and one to release. Neither renews, reenters or notices a
loss. A function returns the calls that acquire and release the lock.
"""

import queue
import time
import zlib
from collections.abc import Callable
from functools import partial

import psycopg

POLL_SECONDS = 0.01

type Calls = tuple[Callable[[], object], Callable[[], object]]

_TABLES = """
SELECT pg_advisory_xact_lock(0); -- All processes start at once.
CREATE TABLE IF NOT EXISTS counters (name text PRIMARY KEY, token bigint);
CREATE TABLE IF NOT EXISTS leases (name text PRIMARY KEY, token bigint, until timestamptz)
"""

_COUNT = """
INSERT INTO counters SELECT %s, 1 FROM pg_advisory_lock(%s::bigint)
ON CONFLICT (name) DO UPDATE SET token = counters.token + 1 RETURNING token
"""

_LEASE = """
INSERT INTO leases VALUES (%s, 1, now() + interval '30 s')
ON CONFLICT (name) DO UPDATE SET token = leases.token + 1, until = excluded.until
WHERE leases.until < now() RETURNING token
"""

_END_LEASE = "UPDATE leases SET until = '-infinity' WHERE name = %s AND token = %s"


def connect(url: str) -> psycopg.Connection:
    connection = psycopg.connect(url, autocommit=True)
    if connection.execute("SELECT pg_backend_pid()").fetchone() != (connection.info.backend_pid,):
        connection.prepare_threshold = None  # behind PgBouncer
    connection.execute(_TABLES)
    return connection


class Pool:
    """A few connections, of which each statement borrows one."""

    def __init__(self, url: str, size: int) -> None:
        self._free = queue.Queue[psycopg.Connection]()
        for _ in range(size):
            self._free.put(connect(url))

    def execute(self, sql: str, parameters: list[object]) -> psycopg.Cursor:
        connection = self._free.get()
        try:
            return connection.execute(sql, parameters)
        finally:
            self._free.put(connection)


def with_counter(connection: psycopg.Connection, name: str) -> Calls:
    """The least that a durable token costs: one commit while the lock is held. It has no lease."""
    key = zlib.crc32(name.encode())
    return (
        lambda: connection.execute(_COUNT, [name, key]).fetchone(),
        partial(connection.execute, "SELECT pg_advisory_unlock(%s::bigint)", [key]),
    )


def with_lease_table(connection: psycopg.Connection, name: str) -> Calls:
    """A row with a token and an end. Both calls commit, and waiters poll."""
    token = None

    def acquire() -> None:
        nonlocal token
        while not (row := connection.execute(_LEASE, [name]).fetchone()):
            time.sleep(POLL_SECONDS)
        (token,) = row

    return acquire, lambda: connection.execute(_END_LEASE, [name, token])
