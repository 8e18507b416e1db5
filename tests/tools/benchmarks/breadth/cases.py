"""What a case of the benchmark is, and what it gets."""

import resource
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import fencedlock

LOCK_SERVERS = {"redis": "Redis", "etcd": "etcd", "postgresql": "PostgreSQL"}
LEASE_SECONDS = 600


class Cost(NamedTuple):
    seconds: float
    cpu_seconds: float
    """Includes the child processes that have ended, but no server."""

    @classmethod
    def so_far(cls) -> Cost:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return cls(time.monotonic(), time.process_time() + children.ru_utime + children.ru_stime)

    def since(self, earlier: Cost) -> Cost:
        return Cost(self.seconds - earlier.seconds, self.cpu_seconds - earlier.cpu_seconds)


Call = Callable[[], object]
"""The work that is timed. If only a part of it counts, it returns the ``Cost`` of that part."""

Calls = tuple[Call, Call]
"""The work with fencedlock, and that of the peer or the floor."""


class Bench(ExitStack):
    """The server and the size of one row. It cleans up when the row is finished."""

    def __init__(self, server: str, url: str, database: dict[str, str], size: int) -> None:
        super().__init__()
        self.server = server
        self.url = url
        """The URL for the locks."""
        self.database = database
        """An empty database, if the server has databases."""
        self.size = size
        self.prefix = f"{uuid.uuid4().hex[:8]}/"
        self.name = f"{self.prefix}one"
        self.names = [f"{self.prefix}{number}" for number in range(size)]
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="flb")))

    def connect(self) -> fencedlock.Client:
        return self.enter_context(fencedlock.connect(self.url, ttl=LEASE_SECONDS))

    def hold(self, client: fencedlock.Client, names: list[str]) -> list[fencedlock.FencingToken]:
        return [self.enter_context(fencedlock.Lock(name, client=client)) for name in names]

    def driver(self) -> Any:
        """Return a plain connection to a lock server."""
        if self.server == "postgresql":
            import psycopg

            return self.enter_context(psycopg.connect(self.url, autocommit=True))
        if self.server == "etcd":
            import grpc

            return self.enter_context(grpc.insecure_channel(self.url.removeprefix("etcd://")))
        import redis

        return self.enter_context(redis.Redis.from_url(self.url))


class Row(NamedTuple):
    prepare: Callable[[Bench], Calls]
    server: str
    size: int
    compared_with: str


ROWS: dict[str, Row] = {}


def case(
    title: str, sizes: tuple[int, ...], compared_with: dict[str, str]
) -> Callable[[Callable[[Bench], Calls]], Callable[[Bench], Calls]]:
    """Add a row for each server and size.

    Args:
        title: Begins the label of a row. ``{}`` stands for the size.
        sizes: The sizes of the input. The first one also warms up for the others.
        compared_with: The name of the peer or the floor, for each kind of server.
    """

    def add(prepare: Callable[[Bench], Calls]) -> Callable[[Bench], Calls]:
        for server, other in compared_with.items():
            place = f", on {LOCK_SERVERS[server]}" if len(compared_with) > 1 else ""
            for size in sizes:
                label = title.format(f"{size:,}") + place
                assert label not in ROWS, label
                ROWS[label] = Row(prepare, server, size, other)
        return prepare

    return add
