"""Compares all lock servers, and the best-known other locks for each, interleaved in one run.

The overview table and the three charts of ``docs/speed.rst`` come from here. Redis and etcd keep
their data in memory. PostgreSQL has its default settings, so a durable grant waits for the disk.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.servers import ServerProcess
from tests.tools.benchmarks import contestants, crowds, handoff, postgresql, uncontended
from tests.tools.benchmarks.contestants import Lock
from tests.tools.benchmarks.crowd_worker import LockService
from tests.tools.benchmarks.tables import Table

PROCESSES = (2, 8, 32)
TYPICAL_PROCESSES = 8
"""The number of processes in the charts, and in the table's column for the longest wait."""

CYCLES = 30
"""How often a free lock is acquired and released before the next contestant has its turn."""

Make = Callable[[], Lock]


class Overview(NamedTuple):
    """The results of each contestant, one for each round."""

    free_seconds: dict[str, list[float]]
    contended: dict[int, dict[str, list[handoff.Run]]]
    """The runs with an empty critical section, by the number of processes."""


class _Field(NamedTuple):
    servers: list[ServerProcess]
    locks: dict[str, Make]


def _etcd_service(url: str) -> Lock:
    return Lock(*LockService(url).calls("service"))


@contextmanager
def _field() -> Iterator[_Field]:
    """Start the servers, and yield them with the contestants."""
    with ExitStack() as stack:
        redis, *quorum = (stack.enter_context(crowds.new_server("redis")) for _ in range(4))
        etcd = stack.enter_context(crowds.new_server("etcd"))
        database = stack.enter_context(postgresql.new_server(with_pooler=False))
        ports = [server.port for server in quorum]
        urls = postgresql.our_urls(database)
        ours = contestants.ours
        locks: dict[str, Make] = {
            "Redis: fencedlock RLock": partial(ours, "redis", "RLock", redis.port, "plain"),
            "Redis: fencedlock FairLock": partial(ours, "redis", "FairLock", redis.port, "fair"),
            "Redis: redis-py Lock": partial(contestants.redis_py, redis.port, "x"),
            "Redis: python-redis-lock": partial(contestants.python_redis_lock, redis.port, "x"),
            "3 Redis servers: fencedlock RLock": partial(contestants.on_quorum, ports, "x"),
            "3 Redis servers: pottery Redlock": partial(
                contestants.pottery_redlock, ports[0], "x", *ports[1:]
            ),
            "etcd: fencedlock RLock": partial(ours, "etcd", "RLock", etcd.port, "x"),
            "etcd: its Lock service": partial(_etcd_service, etcd.url),
            "PostgreSQL: fencedlock RLock": partial(
                postgresql.ours, urls[postgresql.DURABLE], "durable"
            ),
            "PostgreSQL: fencedlock, durable=false": partial(
                postgresql.ours, urls[postgresql.FAST], "fast"
            ),
            "PostgreSQL: pg_advisory_lock": partial(postgresql.advisory_lock, database.url),
        }
        yield _Field([redis, *quorum, etcd, database], locks)


def measure(rounds: int, seconds: float) -> Overview:
    with _field() as field, uncontended.on_one_cpu(*field.servers):
        locks = {label: make() for label, make in field.locks.items()}
        cycles = {label: uncontended.free(lock, lock) for label, lock in locks.items()}
        free_seconds = uncontended.in_turns(cycles, rounds, CYCLES)
    contended: dict[int, dict[str, list[handoff.Run]]] = {
        processes: defaultdict(list) for processes in PROCESSES
    }
    for _ in range(rounds):
        for processes, runs in contended.items():
            with _field() as field:
                for label, make in field.locks.items():
                    runs[label].append(handoff.among_processes(make, processes, seconds, 0.0))
    return Overview(free_seconds, contended)


def _microseconds(results: Overview) -> dict[str, list[float]]:
    return {label: [1e6 * each for each in times] for label, times in results.free_seconds.items()}


def _rates(results: Overview, processes: int) -> dict[str, list[float]]:
    runs = results.contended[processes]
    return {label: [run.rate for run in runs[label]] for label in runs}


def _longest_waits_ms(results: Overview) -> dict[str, list[float]]:
    runs = results.contended[TYPICAL_PROCESSES]
    return {label: [1000 * run.longest_wait for run in runs[label]] for label in runs}


def table(results: Overview) -> Table:
    columns = {
        "Free lock, µs": _microseconds(results),
        **{f"Per second, {count} processes": _rates(results, count) for count in PROCESSES},
        f"Longest wait, {TYPICAL_PROCESSES} processes, ms": _longest_waits_ms(results),
    }
    made = Table("overview", ["Server and lock", *columns])
    for label in results.free_seconds:
        medians = [statistics.median(column[label]) for column in columns.values()]
        made.rows.append([label, *(f"{median:,.0f}" for median in medians)])
    return made


def draw(results: Overview, folder: Path) -> None:
    from tests.tools.benchmarks import plots

    among = f"{TYPICAL_PROCESSES} processes"
    plots.bars(
        folder / "free.svg",
        "Acquiring and releasing a free lock (lower is better)",
        "Time, µs",
        _microseconds(results),
    )
    plots.bars(
        folder / "rate.svg",
        f"{among} compete for one lock (higher is better)",
        "acquisitions per second",
        _rates(results, TYPICAL_PROCESSES),
    )
    plots.bars(
        folder / "wait.svg",
        f"The longest wait among {among} (lower is better)",
        "Time, ms",
        _longest_waits_ms(results),
    )
