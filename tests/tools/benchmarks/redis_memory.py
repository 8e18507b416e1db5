"""Sends a million new names through Redis or a Cluster, and reports the memory that they need.

Usage: python -m tests.tools.benchmarks.redis_memory {redis,cluster}

Afterwards, the command sleeps until the records have expired, and reports what remains.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from redis.crc import key_slot

import fencedlock
from tests.support.programs import ROOT
from tests.support.servers import (
    SLOTS,
    ClusterServer,
    RedisServer,
    any_redis_server,
    find_redis_server,
)
from tests.tools.benchmarks.tables import Table
from tests.tools.benchmarks.turns import Worker

TITLES = {"redis": "One Redis server", "cluster": "Redis Cluster"}
NAMESPACE = "fencedlock"

STEPS = 7
STEP_NAMES = 500

POLL_SECONDS = 5.0


class Stored(NamedTuple):
    keys: int
    size_bytes: int


class Record(NamedTuple):
    """What a released name leaves on the server."""

    size_bytes: float
    seconds: float


def exact_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process on Linux. psutil would round it down to 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns


class Deployment:
    """One server, or the masters of a cluster. All figures are sums over the servers."""

    def __init__(self, server: RedisServer) -> None:
        self.server = server
        self._nodes = server.nodes if isinstance(server, ClusterServer) else [server]
        self.clients: list[Any] = [node.node_client() for node in self._nodes]

    def memory(self, field: str) -> int:
        return sum(raw.info("memory")[field] for raw in self.clients)

    def stored(self) -> Stored:
        return Stored(sum(raw.dbsize() for raw in self.clients), self.memory("used_memory"))

    def cpu_seconds(self) -> float:
        return sum(exact_cpu_seconds(node.process.pid) for node in self._nodes if node.process)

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
                sizes.append(deployment.stored().size_bytes)
        growth = statistics.median(after - before for before, after in itertools.pairwise(sizes))
        return Record(growth / STEP_NAMES, deployment.longest_ttl_seconds())


def send_names(url: str, names: int, processes: int) -> float:
    """Acquire and release this many new names. Return the seconds that it took."""
    shares = [len(range(first, names, processes)) for first in range(processes)]
    with ExitStack() as stack, ThreadPoolExecutor(processes) as threads:
        workers = [
            stack.enter_context(closing(Worker(ROOT, url, "new", NAMESPACE))) for _ in shares
        ]
        began_at = time.monotonic()
        list(threads.map(Worker.take_turns, workers, shares))
        return time.monotonic() - began_at


def wait_for_expiry(deployment: Deployment, max_seconds: float) -> None:
    """Sleep until the last record has expired, and the servers have stopped removing keys."""
    time.sleep(min(max_seconds, deployment.longest_ttl_seconds()))
    while True:
        keys = deployment.stored().keys
        time.sleep(POLL_SECONDS)
        if deployment.stored().keys == keys:
            return


def measure(kind: str, names: int, processes: int, max_wait_seconds: float) -> Table:
    with new_deployment(kind) as deployment, fencedlock.connect(deployment.server.url) as client:
        client.ping()
        empty = deployment.stored()
        sending_seconds = send_names(deployment.server.url, names, processes)
        sent_at = time.monotonic()
        full = deployment.stored()
        peak_bytes = deployment.memory("used_memory_peak")
        cpu_before = deployment.cpu_seconds()
        assert not list(client.locks())
        listing_cpu_seconds = deployment.cpu_seconds() - cpu_before
        listing_seconds = time.monotonic() - sent_at
        print(f"sent {names:,} names in {sending_seconds:.0f} s, now waiting\n", flush=True)
        wait_for_expiry(deployment, max_wait_seconds)
        left = deployment.stored()
    rows = {
        "Names per second": f"{names / sending_seconds:,.0f}",
        "Memory of the empty servers, MB": f"{empty.size_bytes / 1e6:.1f}",
        "Highest memory, MB": f"{peak_bytes / 1e6:.1f}",
        "Keys after the last release": f"{full.keys:,}",
        "client.locks() at that time, s": f"{listing_seconds:.2f}",
        "Server's CPU for client.locks(), s": f"{listing_cpu_seconds:.2f}",
        "Time waited after the last release, s": f"{time.monotonic() - sent_at:.0f}",
        "Keys that remain": f"{left.keys:,}",
        "Memory that remains, MB": f"{left.size_bytes / 1e6:.1f}",
    }
    headings = [f"{names:,} new names", TITLES[kind]]
    return Table(f"memory-{kind}", headings, [list(row) for row in rows.items()])


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.redis_memory",
        description="Measure the memory that many new names need, and what remains of it.",
    )
    parser.add_argument("kind", choices=TITLES, help="one server, or a cluster of three masters")
    parser.add_argument(
        "--names", type=int, default=1_000_000, help="names to send (default: %(default)s)"
    )
    parser.add_argument(
        "--processes", type=int, default=3, help="client processes (default: %(default)s)"
    )
    parser.add_argument(
        "--max-wait",
        type=float,
        default=900,
        metavar="SECONDS",
        help="the longest wait for the records to expire (default: %(default)s)",
    )
    parser.add_argument("--report", type=Path, help="a folder for the table, as CSV")
    options = parser.parse_args()
    if options.names < 1 or options.processes < 1:
        parser.error("there must be a name and a process")
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the servers do not persist their data
    table = measure(options.kind, options.names, options.processes, options.max_wait)
    table.show()
    if options.report:
        table.save(options.report)


if __name__ == "__main__":
    main()
