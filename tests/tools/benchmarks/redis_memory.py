"""Measures the record that a released name leaves on Redis, for ``new_names.py``."""

import itertools
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from redis.crc import key_slot

from tests.support.servers import (
    SLOTS,
    ClusterServer,
    RedisServer,
    any_redis_server,
    find_redis_server,
)
from tests.tools.benchmarks.turns import Worker

TITLES = {"redis": "One Redis server", "cluster": "Redis Cluster"}
NAMESPACE = "fencedlock"

STEPS = 7
STEP_NAMES = 500


class Record(NamedTuple):
    """What a released name leaves on the server."""

    size_bytes: float
    seconds: float


class Deployment:
    """One server, or the masters of a cluster. All figures are sums over the servers."""

    def __init__(self, server: RedisServer) -> None:
        self.server = server
        nodes = server.nodes if isinstance(server, ClusterServer) else [server]
        self.clients: list[Any] = [node.node_client() for node in nodes]

    def used_bytes(self) -> int:
        return sum(raw.info("memory")["used_memory"] for raw in self.clients)

    def longest_ttl_seconds(self) -> float:
        """Return the longest time to live in a sample of the locks' keys."""
        raw = self.clients[0]
        keys = itertools.islice(raw.scan_iter(f"{NAMESPACE}:{{*", count=1000), 1000)
        return max((float(raw.pttl(key)) / 1000 for key in keys), default=0.0)

    def occupy_slots(self) -> None:
        """Put an expiring key in each slot of a cluster.

        A node makes tables for the first key of a slot, which a busy cluster has done long ago.
        """
        keys: dict[int, str] = {}
        numbers = itertools.count()
        while len(keys) < SLOTS:
            key = str(next(numbers))
            keys[key_slot(key.encode())] = key
        with self.server.client() as raw, raw.pipeline() as pipeline:
            for key in keys.values():
                pipeline.set(key, "", ex=3600)
            pipeline.execute()


@contextmanager
def new_deployment(kind: str) -> Iterator[Deployment]:
    make = ClusterServer if kind == "cluster" else RedisServer
    with tempfile.TemporaryDirectory(prefix="flb") as folder, ExitStack() as stack:
        server = make(Path(folder), find_redis_server(any_redis_server()))
        stack.callback(server.kill)
        deployment = Deployment(server.start())
        for raw in deployment.clients:
            stack.enter_context(raw)
        yield deployment


def measure_record(kind: str, checkout: Path) -> Record:
    """Measure the growth of the servers' memory for each name, and how long a name stays.

    The growth is the median of several steps, because a server resizes its buffers now and then.
    """
    with new_deployment(kind) as deployment:
        if kind == "cluster":
            deployment.occupy_slots()
        with closing(Worker(checkout, deployment.server.url, "new", NAMESPACE)) as worker:
            sizes = []
            for _ in range(STEPS + 1):
                worker.take_turns(STEP_NAMES)
                sizes.append(deployment.used_bytes())
        growth = statistics.median(after - before for before, after in itertools.pairwise(sizes))
        return Record(growth / STEP_NAMES, deployment.longest_ttl_seconds())
