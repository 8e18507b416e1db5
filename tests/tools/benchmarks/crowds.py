"""Measures large numbers of waiters and holders.

Each workload is a ``crowd_worker.py`` process with its own server. CPU time is the sum of the
clients and the server, per critical section.
"""

from __future__ import annotations

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.support.etcd_servers import EtcdServer, any_etcd
from tests.support.programs import ROOT
from tests.support.servers import RedisServer, any_redis_server, find_redis_server
from tests.tools.benchmarks.crowd_worker import LOCK_SERVICE, Figures
from tests.tools.benchmarks.holds import cpu_seconds
from tests.tools.benchmarks.tables import Table, ratio
from tests.tools.benchmarks.uncontended import on_one_cpu

CLIENTS = [2, 8, 32, 64]

RATE = "Sections per second"
CPU = "CPU time per section, ms"
MESSAGES = "Messages per section"
SCRIPTS = "Scripts per section"


@contextmanager
def worker(function: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    """Start a workload, and wait until it has begun."""
    script = Path(__file__).with_name("crowd_worker.py")
    with subprocess.Popen(
        [sys.executable, "-P", script, function, json.dumps(arguments)],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "begun\n"
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def figures_of(process: subprocess.Popen[str]) -> Figures:
    assert process.stdout is not None
    figures: Figures = json.loads(process.stdout.readline())
    return figures


@contextmanager
def new_server(family: str) -> Iterator[Any]:
    in_memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(prefix="flb", dir=in_memory) as folder:
        if family == "etcd":
            server: Any = EtcdServer(Path(folder), any_etcd())
        else:
            server = RedisServer(Path(folder), find_redis_server(any_redis_server()))
        try:
            yield server.start()
        finally:
            server.kill()


def requests_of(server: Any) -> float:
    """Return the scripts that Redis has run, or the messages that etcd has received and sent."""
    if isinstance(server, RedisServer):
        with server.client() as raw:
            stats: Any = raw.info("commandstats")
        return float(sum(each["calls"] for name, each in stats.items() if "_eval" in name))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{server.port}/metrics") as lines:
        counts = [line for line in lines if line.startswith(b"grpc_server_msg_")]
    return sum(float(line.split()[-1]) for line in counts)


def contention(family: str, function: str, arguments: tuple[Any, ...]) -> Figures:
    with (
        new_server(family) as server,
        worker(function, server.url, "x", *arguments) as run,
    ):
        parent = psutil.Process(run.pid)
        everybody = [parent, *parent.children(), psutil.Process(server.process.pid)]
        requests, cpu = requests_of(server), sum(map(cpu_seconds, everybody))
        figures = figures_of(run)
        cpu = sum(map(cpu_seconds, everybody)) - cpu
        requests = requests_of(server) - requests
    sections = max(1, figures["sections"])
    return {
        RATE: sections / figures["seconds"],
        CPU: 1000 * cpu / sections,
        MESSAGES if family == "etcd" else SCRIPTS: requests / sections,
    }


def killed_worker() -> Figures:
    """Kill the first of two workers whose 1,000 tasks wait for a semaphore, and then free it."""
    with new_server("redis") as server, ExitStack() as stack:
        raw = stack.enter_context(server.client())
        holder = stack.enter_context(worker("hold_all", server.url, "x"))
        waiting = partial(worker, "tasks", server.url, "x", "Semaphore", 1000, 60, 60)
        workers = []
        for _ in range(2):
            workers.append(stack.enter_context(waiting()))
            time.sleep(1)

        def commands_in(seconds: float) -> float:
            before = raw.info()["total_commands_processed"]
            time.sleep(seconds)
            return float(raw.info()["total_commands_processed"] - before)

        time.sleep(2)
        calm = commands_in(10 / 3)  # one round of keepalives
        workers[0].kill()
        after = commands_in(10 / 3)
        print("release", file=holder.stdin, flush=True)
        seconds = figures_of(holder)["seconds"]
    return {
        "Commands relative to before the kill": after / calm,
        "Time until the next holder, ms": 1000 * seconds,
    }


def permit_beside_holders() -> Figures:
    times = []
    for holders in (10, 10_000):
        with on_one_cpu_with_server() as server:
            with worker("permit_beside", server.url, "x", holders) as run:
                times.append(figures_of(run))
    few, many = times
    return {f"Time if {case}, relative to 10 holders": many[case] / few[case] for case in few}


@contextmanager
def on_one_cpu_with_server() -> Iterator[Any]:
    with new_server("redis") as server, on_one_cpu(server):
        yield server


class Workload(NamedTuple):
    title: str
    run: Callable[[], Figures]


def _contention(title: str, family: str, function: str, *arguments: Any) -> Workload:
    return Workload(title, partial(contention, family, function, arguments))


WORKLOADS = [
    _contention("etcd, 32 processes, FairLock", "etcd", "processes", "FairLock", 32, 0, 4),
    _contention("etcd, 32 processes, FairLock, 1 s", "etcd", "processes", "FairLock", 32, 1, 8),
    _contention(
        "etcd, 32 processes, Semaphore(4), 50 ms", "etcd", "processes", "Semaphore", 32, 0.05, 4
    ),
    _contention("etcd, 1,000 tasks, RLock", "etcd", "tasks", "RLock", 1000, 0, 6),
    _contention("etcd, 1,000 tasks, FairLock", "etcd", "tasks", "FairLock", 1000, 0, 6),
    _contention(
        "etcd, 1,000 tasks, Semaphore(100), 2 s", "etcd", "tasks", "Semaphore", 1000, 2, 20
    ),
    _contention(
        "Redis, 10,000 tasks, Semaphore(100), 1 s", "redis", "tasks", "Semaphore", 10_000, 1, 20
    ),
    Workload("a worker with 1,000 waiters is killed", killed_worker),
    Workload("a permit beside 10,000 holders", permit_beside_holders),
]


def measure(rounds: int) -> Table:
    table = Table("crowds", ["workload", "figure", "median"])
    for title, run in WORKLOADS:
        results = [run() for _ in range(rounds)]
        for figure in results[0]:
            table.rows.append([title, figure, median_cell(column(results, figure))])
    return table


class Contention(NamedTuple):
    """The figures of each round, for one number of processes on one lock."""

    processes: int
    ours: list[Figures]
    service: list[Figures]


def against_the_lock_service(
    rounds: int, section_seconds: float, clients: list[int]
) -> list[Contention]:
    """Run FairLock and etcd's Lock service in turns."""
    results = [Contention(count, [], []) for count in clients]
    for result in results:
        for _ in range(rounds):
            for kind, figures in (("FairLock", result.ours), (LOCK_SERVICE, result.service)):
                arguments = (kind, result.processes, section_seconds, 2)
                figures.append(contention("etcd", "processes", arguments))
    return results


def column(rounds: list[Figures], figure: str = RATE) -> list[float]:
    return [each[figure] for each in rounds]


def service_table(name: str, title: str, results: list[Contention]) -> Table:
    headings = [
        "With fencedlock's FairLock",
        "With etcd's Lock service",
        "Rate relative to the service",
    ]
    table = Table(name, [title, *headings, "Messages per turn"])
    for count, ours, service in results:
        rates = column(ours)
        table.rows.append(
            [
                f"{count} processes",
                median_cell(rates),
                median_cell(column(service)),
                ratio(rates, column(service)),
                median_cell(column(ours, MESSAGES)),
            ]
        )
    return table


def median_cell(values: list[float]) -> str:
    value = statistics.median(values)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
