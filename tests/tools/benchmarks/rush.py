"""Measures whether a web worker at full CPU gets its free locks.

Usage: python -m tests.tools.benchmarks.rush [--against OTHER] [SERVER ...]

Each measurement has a new server, and a new gunicorn worker with gevent that runs
``rush_worker.py``. Run it on an idle machine, where the worker has a CPU to itself.
"""

import argparse
import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.programs import ROOT
from tests.tools.benchmarks.rush_worker import OURS, REDIS_PY, Outcome
from tests.tools.benchmarks.saturation import start_server
from tests.tools.benchmarks.tables import Table, median_cell, ratio
from tests.tools.benchmarks.turns import label_of

CUSTOMERS = 200
WARM_UP_SECONDS = 0.5
RESPONSE_SECONDS = 120
"""How long a customer waits for a response before the benchmark fails."""


class Family(NamedTuple):
    label: str
    timeouts_seconds: list[float]


SERVERS = {
    "redis": Family("Redis", [1, 0.2]),
    "postgresql": Family("PostgreSQL", [1, 0.2]),
    "etcd": Family("etcd", [1, 0.2]),
    "sentinel": Family("Redis Sentinel", [1, 0.2]),
    "cluster": Family("Redis Cluster", [1, 0.2]),
    "quorum": Family("3 Redis servers", [1, 0.2]),
}


class Contestant(NamedTuple):
    label: str
    library: str
    timeout_seconds: float
    checkout: Path = ROOT


PEER = Contestant(REDIS_PY, REDIS_PY, 1)
"""Its timeout limits only the polling for a held lock, so one row is enough."""


class Round(NamedTuple):
    outcomes: list[Outcome]
    seconds: float

    def served_per_second(self) -> float:
        return sum(each.failure is None for each in self.outcomes) / self.seconds

    def longest_acquire_seconds(self) -> float:
        return max(each.acquire_seconds for each in self.outcomes)


FIGURES = [Round.served_per_second, Round.longest_acquire_seconds]
HEADINGS = [
    "Server and lock",
    "Timeout, s",
    "Failed requests",
    "Served per second",
    "Longest acquire, s",
    "Served, x redis-py",
    "Longest, x redis-py",
]


def connect(port: int) -> closing[HTTPConnection]:
    return closing(HTTPConnection("127.0.0.1", port, timeout=RESPONSE_SECONDS))


def get(connection: HTTPConnection, path: str) -> Any:
    connection.request("GET", path)
    return json.load(connection.getresponse())


@contextmanager
def new_shop(contestant: Contestant, url: str) -> Iterator[int]:
    """Start gunicorn, and yield its port when the worker responds."""
    inherited = os.environ.get("PYTHONPATH", "")
    path = os.pathsep.join(filter(None, [str(contestant.checkout), inherited]))
    app = f"rush_worker:create_app{contestant.library, url, contestant.timeout_seconds}"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        options = [f"--bind=fd://{listener.fileno()}", "--worker-class=gevent", "--log-level=error"]
        options += [f"--keep-alive={RESPONSE_SECONDS}", "--timeout=0", "--no-control-socket"]
        process = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, app],
            cwd=Path(__file__).parent,
            env=os.environ | {"PYTHONPATH": path},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    with process:
        try:
            with connect(port) as connection:
                [imported] = map(Path, get(connection, "/package"))
            assert imported.parents[1] == contestant.checkout, f"the worker has imported {imported}"
            yield port
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def customer(port: int, orders: Iterator[int], end: float) -> list[Outcome]:
    """Send one request after the other, each for a new order."""
    outcomes: list[Outcome] = []
    with connect(port) as connection:
        while not outcomes or time.monotonic() < end:
            outcomes.append(Outcome(*get(connection, f"/orders/{next(orders)}")))
    return outcomes


def run(family: str, contestant: Contestant, seconds: float, customers: int = CUSTOMERS) -> Round:
    """Measure one rush. It lasts until the last request has its response."""
    orders = itertools.count()
    with (
        start_server(family) as server,
        ThreadPoolExecutor(customers) as pool,
        new_shop(contestant, server.url) as port,
    ):
        customer(port, orders, time.monotonic() + WARM_UP_SECONDS)
        began = time.monotonic()
        visits = [pool.submit(customer, port, orders, began + seconds) for _ in range(customers)]
        outcomes = [outcome for visit in visits for outcome in visit.result()]
        return Round(outcomes, time.monotonic() - began)


def contestants_of(family: str, other: Path | None) -> list[Contestant]:
    contestants = []
    for timeout_seconds in SERVERS[family].timeouts_seconds:
        contestants.append(Contestant(OURS, OURS, timeout_seconds))
        if other:
            label = f"{OURS} of {label_of(other)}"
            contestants.append(Contestant(label, OURS, timeout_seconds, other))
    return [*contestants, PEER] if family == "redis" else contestants


def cells(rounds: list[Round], peer_rounds: list[Round] | None) -> list[str]:
    outcomes = [outcome for each in rounds for outcome in each.outcomes]
    failed = sum(each.failure is not None for each in outcomes)
    medians = [median_cell(list(map(figure, rounds))) for figure in FIGURES]
    ratios = [
        ratio(list(map(figure, rounds)), list(map(figure, peer_rounds))) if peer_rounds else ""
        for figure in FIGURES
    ]
    return [f"{failed:,} of {len(outcomes):,}", *medians, *ratios]


def show_failures(title: str, outcomes: list[Outcome]) -> None:
    """Print each distinct message. Messages that differ only in their numbers count as one."""
    failures = Counter(re.sub(r"\d+", "N", each.failure) for each in outcomes if each.failure)
    print(f"{title}: {failures.total()} of {len(outcomes)} requests failed", file=sys.stderr)
    for failure, count in failures.most_common():
        print(f"  {count} times: {failure}", file=sys.stderr)


def measure(family: str, other: Path | None, rounds: int, seconds: float) -> list[list[str]]:
    """Return the rows of one kind of server, on which the contestants take turns."""
    measured: dict[Contestant, list[Round]] = {each: [] for each in contestants_of(family, other)}
    is_comparison = other is not None or PEER in measured
    for _ in range(rounds if is_comparison else 1):
        for contestant in random.sample([*measured], len(measured)):
            measured[contestant].append(run(family, contestant, seconds))
    rows = []
    for contestant, results in measured.items():
        label = f"{SERVERS[family].label}: {contestant.label}"
        timeout = f"{contestant.timeout_seconds:g}"
        outcomes = [outcome for each in results for outcome in each.outcomes]
        show_failures(f"{label}, timeout={timeout}", outcomes)
        rows.append([label, timeout, *cells(results, measured.get(PEER))])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.rush",
        description="Measure whether a web worker at full CPU gets its free locks.",
    )
    parser.add_argument(
        "servers",
        nargs="*",
        default=list(SERVERS),
        metavar="SERVER",
        help=f"some of {', '.join(SERVERS)} (default: all)",
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="rounds on Redis, or with --against (default: 3)"
    )
    parser.add_argument("--seconds", type=float, default=10, help="for each rush (default: 10)")
    parser.add_argument("--against", type=Path, metavar="OTHER", help="another checkout's folder")
    options = parser.parse_intermixed_args()
    other = options.against and options.against.resolve()
    if other and not (other / "fencedlock").is_dir():
        parser.error(f"not a checkout: {other}")
    if not set(options.servers) <= set(SERVERS):
        parser.error(f"the servers are {', '.join(SERVERS)}")
    table = Table("rush", HEADINGS)
    for family in options.servers:
        table.rows += measure(family, other, options.rounds, options.seconds)
    table.show()


if __name__ == "__main__":
    main()
