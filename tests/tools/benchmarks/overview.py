"""Compares all lock servers, and the best-known other locks for each, in an empty loop.

Usage: python -m tests.tools.benchmarks.overview
"""

import argparse
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.servers import ServerProcess
from tests.tools.benchmarks import handoff, link
from tests.tools.benchmarks.busy_service import COMMIT_US, TRIP_SECONDS
from tests.tools.benchmarks.contestants import CONTESTANTS, Addresses
from tests.tools.benchmarks.cpu import on_one_cpu
from tests.tools.benchmarks.peers import installed
from tests.tools.benchmarks.runs import publish
from tests.tools.benchmarks.servers import new_postgresql, new_server
from tests.tools.benchmarks.tables import Table

PROCESSES = (8, 32)
TYPICAL_PROCESSES = 8
"""The number of processes in the column for the longest wait."""

CYCLES = 30
"""How often a free lock is acquired and released before the next contestant has its turn."""

BLOCKS = 10
"""How many such turns each contestant has in a round."""

Column = dict[str, list[float]]
"""The measured values of each contestant."""


class Servers(NamedTuple):
    processes: list[ServerProcess]
    addresses: Addresses


@contextmanager
def new_servers(*, is_distant: bool = False) -> Iterator[Servers]:
    """Start the servers. Distant ones have the latency and the disk of ``busy_service.py``."""
    disk = {"commit_delay": str(COMMIT_US), "commit_siblings": "0"} if is_distant else {}
    with ExitStack() as stack:
        redis, *quorum = (stack.enter_context(new_server("redis")) for _ in range(4))
        etcd = stack.enter_context(new_server("etcd"))
        database = stack.enter_context(new_postgresql(with_pooler=False, **disk))
        servers = [redis, *quorum, etcd, database]
        ports = [each.port for each in servers]
        if is_distant:
            ports = stack.enter_context(link.delayed(ports, TRIP_SECONDS))
        redis_port, *quorum_ports, etcd_port, database_port = ports
        etcd_url = etcd.url.replace(f":{etcd.port}", f":{etcd_port}")
        database_url = database.url.replace(f":{database.port}", f":{database_port}")
        yield Servers(servers, Addresses(redis_port, quorum_ports, etcd_url, database_url))


def labels() -> list[str]:
    return installed(CONTESTANTS)


def free_microseconds(compared: list[str], rounds: int, *, is_distant: bool) -> Column:
    """Time the free locks in alternating blocks, with the servers and the clients on one CPU."""
    times: Column = defaultdict(list)
    with new_servers(is_distant=is_distant) as servers, on_one_cpu(*servers.processes):
        locks = {label: CONTESTANTS[label](servers.addresses) for label in compared}
        for block in range((rounds + 1) * BLOCKS):
            # The order decides whose caches are cold, so it is random.
            for label in random.sample(compared, len(compared)):
                acquire, release = locks[label]
                begun = time.perf_counter()
                for _ in range(CYCLES):
                    acquire()
                    release()
                if block >= BLOCKS:  # the first round is a warm-up
                    times[label].append(1e6 * (time.perf_counter() - begun) / CYCLES)
    return times


def measure(rounds: int, seconds: float) -> Table:
    compared = labels()
    near = free_microseconds(compared, rounds, is_distant=False)
    distant = free_microseconds(compared, 1, is_distant=True)  # The latency hardly varies.
    rates: dict[int, Column] = {processes: defaultdict(list) for processes in PROCESSES}
    waits_ms: Column = defaultdict(list)
    for processes in PROCESSES * rounds:
        with new_servers() as servers:
            for label in compared:
                make = partial(CONTESTANTS[label], servers.addresses)
                run = handoff.among_processes(make, processes, seconds)
                rates[processes][label].append(run.rate)
                if processes == TYPICAL_PROCESSES:
                    waits_ms[label].append(1000 * run.longest_wait)
    columns = {
        "Free lock, µs": near,
        "Free lock, 1 ms away, µs": distant,
        **{f"Per second, {processes} processes": rates[processes] for processes in PROCESSES},
        f"Longest wait, {TYPICAL_PROCESSES} processes, ms": waits_ms,
    }
    table = Table("overview", ["Server and lock", *columns])
    for label in compared:
        medians = [statistics.median(column[label]) for column in columns.values()]
        table.rows.append([label, *(f"{median:,.0f}" for median in medians)])
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.overview",
        description="Compare the locks of all servers in an empty loop.",
    )
    parser.add_argument("--rounds", type=int, default=3, help="rounds (default: %(default)s)")
    parser.add_argument(
        "--seconds",
        type=float,
        default=1.5,
        help="length of one contended run (default: %(default)s)",
    )
    parser.add_argument("--report", type=Path, help="a folder for the table, as CSV")
    options = parser.parse_args()
    table = measure(options.rounds, options.seconds)
    table.show()
    if options.report:
        publish(table, options.report, ["redis", "etcd", "postgresql"])


if __name__ == "__main__":
    main()
