"""Measures what it costs to wait for one Redis replica, in an empty loop.

Usage: python -m tests.tools.benchmarks.replica
"""

import argparse
import asyncio
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import redis.asyncio

import fencedlock.asyncio
from tests.support.servers import wait_for_replicas
from tests.tools.benchmarks import handoff
from tests.tools.benchmarks.contestants import LEASE_SECONDS
from tests.tools.benchmarks.servers import new_server
from tests.tools.benchmarks.tables import Table, median_cell, ratio

DEFAULT, NOT_DURABLE, PEER = CONTESTANTS = "fencedlock", "durable=false", "redis-py Lock"


def blocking_locks(contestant, url, count):
    """Return locks of different names that share a client."""
    names = [f"{contestant}/{number}" for number in range(count)]
    if contestant == PEER:
        raw = redis.Redis.from_url(url)
        return [raw.lock(name, timeout=LEASE_SECONDS) for name in names]
    client = fencedlock.connect(url, durable=contestant == DEFAULT)
    return [fencedlock.RLock(name, client=client) for name in names]


def in_threads(count, contestant, url, seconds):
    def turns(end, lock):
        done = 0
        while time.perf_counter() < end:
            with lock:
                done += 1
        return done

    locks = blocking_locks(contestant, url, count)
    with ThreadPoolExecutor(count) as pool:
        for length in (handoff.WARM_UP_SECONDS, seconds):
            total = sum(pool.map(partial(turns, time.perf_counter() + length), locks))
    return total / seconds


def in_tasks(count, contestant, url, seconds):
    async def turns(end, lock):
        done = 0
        while time.perf_counter() < end:
            async with lock:
                done += 1
        return done

    async def main():
        async with redis.asyncio.Redis.from_url(url) as raw:
            client = fencedlock.connect(url, durable=contestant == DEFAULT)
            make = partial(fencedlock.asyncio.RLock, client=client)
            if contestant == PEER:
                make = partial(raw.lock, timeout=LEASE_SECONDS)
            locks = [make(f"{contestant}/{number}") for number in range(count)]
            for length in (handoff.WARM_UP_SECONDS, seconds):
                end = time.perf_counter() + length
                total = sum(await asyncio.gather(*(turns(end, lock) for lock in locks)))
            return total / seconds

    return asyncio.run(main())


def _one_lock(contestant, url):
    return blocking_locks(contestant, url, 1)[0]


def in_processes(count, contestant, url, seconds):
    return handoff.among_processes(partial(_one_lock, contestant, url), count, seconds).rate


WORKLOADS = {
    "1 thread": partial(in_threads, 1),
    "50 threads, a lock each": partial(in_threads, 50),
    "50 tasks, a lock each": partial(in_tasks, 50),
    "4 processes, one lock": partial(in_processes, 4),
}


def measure(rounds, seconds):
    others = CONTESTANTS[1:]
    headings = [f"With {each}" for each in CONTESTANTS] + [f"Ratio to {each}" for each in others]
    table = Table("replica", ["Locks per second", *headings])
    with new_server("redis", repl_diskless_sync="no") as master, new_server("redis") as replica:
        with replica.client() as raw:
            raw.replicaof("127.0.0.1", str(master.port))
        wait_for_replicas(master)
        for label, workload in WORKLOADS.items():
            rates = defaultdict(list)
            for contestant in CONTESTANTS * rounds:
                rates[contestant].append(workload(contestant, master.url, seconds))
            ratios = [ratio(rates[DEFAULT], rates[each]) for each in others]
            table.rows.append([label, *map(median_cell, rates.values()), *ratios])
    return table


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.replica",
        description="Measure what it costs to wait for one Redis replica.",
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds (default: %(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=1, help="length of one run (default: %(default)s)"
    )
    options = parser.parse_args()
    table = measure(options.rounds, options.seconds)
    table.show()


if __name__ == "__main__":
    main()
