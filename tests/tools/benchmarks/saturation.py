"""Measures whether a process at full CPU keeps its locks and its places in queues.

Usage: python -m tests.tools.benchmarks.saturation [--against OTHER] [SERVER ...]

Run it on an idle machine. Other load changes how threads get the GIL, and hides a lock convoy.
"""

import argparse
import itertools
import json
import logging
import os
import secrets
import subprocess
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import fencedlock
from tests.support.programs import ROOT
from tests.tools.benchmarks.peers import installed
from tests.tools.benchmarks.runs import publish
from tests.tools.benchmarks.saturation_worker import PEER, Result, Workload
from tests.tools.benchmarks.servers import new_etcd_with_tls, new_postgresql, new_server
from tests.tools.benchmarks.tables import Table, median_cell, ratio
from tests.tools.benchmarks.turns import label_of

SERVERS = {
    "redis": "Redis",
    "postgresql": "PostgreSQL",
    "etcd": "etcd",
    "etcd-tls": "etcd with TLS",
}

ROUNDS = 3
"""How often two checkouts take turns."""


class Comparison(NamedTuple):
    label: str
    workload: Workload
    figure: Callable[[Result], float] = attrgetter("turns_per_second")


COMPARISONS = [
    Comparison(
        "50 computing threads, 2 spinners: turns per second",
        Workload(12, spinners=2, locks=50, waiters=0, ttl=5),
    ),
    Comparison(
        "50 sleeping tasks, 2 spinners: turns per second",
        Workload(5, kind="tasks", callers_compute=False, spinners=2, locks=0, waiters=0),
    ),
    Comparison(
        "200 sleeping threads: turns per second",
        Workload(4, callers=200, callers_compute=False, locks=0, waiters=0),
    ),
    Comparison(
        "1,000 idle waiters: cores",
        # After 10 s, each waiter logs its holder once.
        Workload(10, callers=0, waiters=1000, settle_seconds=13),
        attrgetter("cores"),
    ),
]


def start_server(family: str) -> AbstractContextManager[Any]:
    if family == "etcd-tls":
        return new_etcd_with_tls()
    return new_postgresql(with_pooler=False) if family == "postgresql" else new_server(family)


def run(workload: Workload, url: str, checkout: Path = ROOT) -> Result:
    """Run a workload in a new process, while this process holds the locks that it waits for."""
    namespace = secrets.token_hex(4)
    program = Path(__file__).with_name("saturation_worker.py")
    with fencedlock.connect(url, namespace=namespace, ttl=3600) as client, ExitStack() as held:
        for name in workload.awaited_names():
            held.enter_context(fencedlock.FairLock(name, client=client))
        output = subprocess.check_output(
            [sys.executable, "-P", program, url, namespace, json.dumps(workload)],
            env=os.environ | {"PYTHONPATH": str(checkout)},
            timeout=workload.seconds + 300,
        )
    imported, fields = json.loads(output)
    assert Path(imported).parents[1] == checkout, f"the worker has imported {imported}"
    return Result(**fields)


def workloads(family: str, seconds: float, *, has_metrics: bool) -> list[Workload]:
    found = [
        Workload(seconds, callers, kind, spinners=spinners, has_metrics=has_metrics)
        for kind, callers, spinners in itertools.product(("threads", "tasks"), (50, 200), (0, 2))
    ]
    if family == "redis" and not has_metrics and installed([PEER]):
        found += [each._replace(library=PEER) for each in found if each.kind == "threads"]
    return found


def measure(families: list[str], seconds: float, *, has_metrics: bool) -> Table:
    name = "saturation-etcd" if all("etcd" in each for each in families) else "saturation"
    table = Table(
        f"{name}-metrics" if has_metrics else name,
        [
            "lock",
            "Callers",
            "Computing threads",
            "Acquisitions per second",
            "Lost holds",
            "Lost places",
            "Failed calls",
            "Least lease, s",
        ],
    )
    for family in families:
        with start_server(family) as server:
            for workload in workloads(family, seconds, has_metrics=has_metrics):
                result = run(workload, server.url)
                row = [
                    f"{SERVERS[family]}: {workload.library}",
                    f"{workload.callers} {workload.kind}",
                    str(workload.spinners),
                    f"{result.turns_per_second:.0f}",
                    str(result.lost_holds),
                    "no queue" if workload.library == PEER else str(result.lost_places),
                    str(result.failed_calls),
                    f"{result.least_lease_seconds:.1f}",
                ]
                print(*row, sep=", ", file=sys.stderr, flush=True)
                table.rows.append(row)
    return table


def compare(family: str, other: Path) -> Table:
    label = label_of(other)
    headings = [SERVERS[family], "here", label, f"x {label}", "lost here", f"lost at {label}"]
    table = Table("saturation-comparison", headings)
    with start_server(family) as server:
        for comparison in COMPARISONS:
            here: list[Result] = []
            there: list[Result] = []
            for _ in range(ROUNDS):
                here.append(run(comparison.workload, server.url))
                there.append(run(comparison.workload, server.url, other))
            figures = [list(map(comparison.figure, results)) for results in (here, there)]
            lost = [str(sum(each.lost_holds for each in results)) for results in (here, there)]
            table.rows.append(
                [comparison.label, *map(median_cell, figures), ratio(*figures), *lost]
            )
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.saturation",
        description="Measure whether a process at full CPU keeps its locks.",
    )
    parser.add_argument(
        "servers",
        nargs="*",
        default=["redis", "postgresql"],
        metavar="SERVER",
        help=f"some of {', '.join(SERVERS)} (default: %(default)s)",
    )
    parser.add_argument("--seconds", type=float, default=60, help="for each row (default: 60)")
    parser.add_argument(
        "--metrics", action="store_true", help=f"collect metrics, and leave out {PEER}"
    )
    parser.add_argument("--report", type=Path, help="a folder for the table, as CSV")
    parser.add_argument(
        "--against", type=Path, help="instead, compare rates and CPU time with this checkout"
    )
    options = parser.parse_args()
    if not set(options.servers) <= set(SERVERS):
        parser.error(f"the servers are {', '.join(SERVERS)}")
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the server does not persist its data
    if options.against:
        for family in options.servers:
            compare(family, options.against.resolve()).show()
        return
    table = measure(options.servers, options.seconds, has_metrics=options.metrics)
    table.show()
    if options.report:
        publish(table, options.report, options.servers)


if __name__ == "__main__":
    main()
