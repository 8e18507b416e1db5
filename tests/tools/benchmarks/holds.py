"""Measures a client that holds many locks: renewal load on client and server, and memory use.

Usage: python -m tests.tools.benchmarks.holds [COUNT ...]
"""

import argparse
import gc
import logging
import multiprocessing
import os
import threading
import time
from multiprocessing.connection import Connection

import psutil
import redis

import fencedlock
from tests.tools.benchmarks.cpu import exact_cpu_seconds
from tests.tools.benchmarks.servers import new_server
from tests.tools.benchmarks.tables import Table

LEASE_SECONDS = 30
RENEWAL_SECONDS = LEASE_SECONDS / 3
"""Each lock is renewed once in this time."""

_spawn = multiprocessing.get_context("spawn")


def measure(port: int, server_pid: int, counts: list[int]) -> Table:
    """Return a table with a row for each number of locks."""
    made = Table(
        "holds",
        [
            "locks held by one client",
            "Time to acquire them",
            "Client's memory per lock, kB",
            "Client's CPU, % of a core",
            "Server's CPU, % of a core",
            "Renewals per second",
            "Background threads",
        ],
    )
    for count in counts:
        receiving, sending = _spawn.Pipe(duplex=False)
        process = _spawn.Process(target=_hold, args=(port, server_pid, count, sending))
        process.start()
        sending.close()
        made.rows.append(receiving.recv())
        process.join()
        with redis.Redis(port=port) as raw:
            raw.flushall()
    return made


def _hold(port: int, server_pid: int, count: int, results: Connection) -> None:
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the server does not persist its data
    client = fencedlock.connect(f"redis://127.0.0.1:{port}", ttl=LEASE_SECONDS)
    with fencedlock.RLock("warm", client=client):
        pass
    me = psutil.Process()
    gc.collect()
    memory_before = me.memory_info().rss
    begun = time.perf_counter()
    locks = [fencedlock.RLock(f"holds/{number}", client=client) for number in range(count)]
    for lock in locks:
        lock.acquire()
    acquired_seconds = time.perf_counter() - begun
    gc.collect()
    memory = me.memory_info().rss - memory_before
    # Wait for the first renewals. From then on, the load stays the same.
    time.sleep(RENEWAL_SECONDS)
    with redis.Redis(port=port) as raw:
        here, there = time.process_time(), exact_cpu_seconds(server_pid)
        calls, begun = _calls(raw), time.perf_counter()
        time.sleep(RENEWAL_SECONDS)
        elapsed = time.perf_counter() - begun
        renewals = (_calls(raw) - calls) / elapsed
    here, there = time.process_time() - here, exact_cpu_seconds(server_pid) - there
    assert all(lock.remaining() > 0 for lock in locks)
    results.send(
        [
            f"{count:,}",
            f"{acquired_seconds:.1f} s",
            # Fewer holds need less memory than what comes and goes for other reasons.
            f"{memory / count / 1000:.2f}" if count >= 1000 else "-",
            f"{100 * here / elapsed:.2f}",
            f"{100 * there / elapsed:.2f}",
            f"{renewals:.0f}",
            str(threading.active_count() - 1),
        ]
    )
    results.close()
    os._exit(0)  # the time to release that many locks is not measured


def _calls(raw: redis.Redis) -> int:
    return int(raw.info("commandstats").get("cmdstat_evalsha", {"calls": 0})["calls"])


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.holds",
        description="Measure a client that holds many locks on Redis.",
    )
    parser.add_argument(
        "counts",
        nargs="*",
        type=int,
        default=[1_000, 10_000, 100_000],
        metavar="COUNT",
        help="numbers of locks (default: %(default)s)",
    )
    options = parser.parse_args()
    with new_server("redis") as server:
        table = measure(server.port, server.process.pid, options.counts)
    table.show()


if __name__ == "__main__":
    main()
