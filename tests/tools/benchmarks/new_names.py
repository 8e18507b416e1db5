"""Measures a new lock object and a new name each time, against redis-py and another checkout.

Usage: python -m tests.tools.benchmarks.new_names OTHER

As in ``turns.py``, each lock has its own worker process, and the workers alternate in short blocks.
The servers and the workers are pinned to one CPU. Each round has new workers, because equal
processes differ in speed by their layout in memory.
"""

from __future__ import annotations

import argparse
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.backends.postgresql.databases import Database
from tests.support.programs import ROOT
from tests.tools.benchmarks import postgresql, redis_memory
from tests.tools.benchmarks.contestants import PEER, PLAIN, REDIS_PY
from tests.tools.benchmarks.crowds import median_cell, new_server
from tests.tools.benchmarks.runs import describe_run
from tests.tools.benchmarks.tables import Table, ratio
from tests.tools.benchmarks.turns import Worker, label_of
from tests.tools.benchmarks.uncontended import on_one_cpu

PARTS = ("redis", "memory", "postgresql")

WARM_UP_TURNS = 200
"""Older checkouts take their fast paths only after 100 grants of a name."""

REDIS_BLOCK_SECONDS = 0.05
POSTGRESQL_BLOCK_SECONDS = 0.5
"""Longer, because the CPU time of PostgreSQL's processes is counted in steps of 10 ms."""

NAMES_PER_SECOND = 1000
"""The steady rate for which the memory is given."""

ELAPSED = "Time, µs"
CLIENT = "client's CPU, µs"
SERVER = "server's CPU, µs"
TOTAL = "CPU of both, µs"
WAL = "WAL, bytes"

Counters = Callable[[], dict[str, float]]
"""Reads a server's counters, each in the unit that its name gives."""


class Side(NamedTuple):
    """What one worker runs."""

    workload: str
    checkout: Path = ROOT
    hiredis: Path | None = None
    """A folder from which the worker can import hiredis."""


class Results:
    """The cost of a turn for each side and figure, with one value for each round."""

    def __init__(self) -> None:
        self.of: dict[Side, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self.has_hiredis: dict[Side, bool] = {}

    def measure_round(
        self, urls: Mapping[Side, str], counters: Counters, blocks: int, block_seconds: float
    ) -> None:
        with ExitStack() as stack:
            workers = {}
            for side, url in urls.items():
                worker = Worker(side.checkout, url, side.workload, packages=side.hiredis)
                workers[side] = stack.enter_context(closing(worker))
                self.has_hiredis[side] = worker.has_hiredis
                worker.take_turns(WARM_UP_TURNS)
            sums: dict[Side, dict[str, float]] = {side: defaultdict(float) for side in urls}
            turns = Counter[Side]()
            for _ in range(blocks):
                for side in random.sample(list(urls), len(urls)):
                    before = counters()
                    workers[side].begin(block_seconds)
                    cost = workers[side].cost()
                    for figure, value in counters().items():
                        sums[side][figure] += value - before[figure]
                    sums[side][ELAPSED] += 1e6 * cost.seconds
                    sums[side][CLIENT] += 1e6 * cost.cpu_seconds
                    turns[side] += int(cost.turns)
        for side, figures in sums.items():
            figures[TOTAL] = figures[CLIENT] + figures[SERVER]
            for figure, value in figures.items():
                self.of[side][figure].append(value / turns[side])

    def change(self, title: str, workload: str, other: Path, figure: str) -> list[str]:
        """Return a row that compares one figure with that of the other checkout."""
        ours = self.of[Side(workload)][figure]
        theirs = self.of[Side(workload, other)][figure]
        return [title, median_cell(ours), median_cell(theirs), ratio(ours, theirs)]


class Pair(NamedTuple):
    """A lock, and the lock of redis-py that it is compared with."""

    label: str
    side: Side
    reference: Side


def pairs_with(hiredis: Path | None) -> list[Pair]:
    threads, tasks = (Side(name, ROOT, hiredis) for name in ("redis-py", "redis-py-task"))
    return [
        Pair(PLAIN, Side("new", ROOT, hiredis), threads),
        Pair(REDIS_PY, threads, threads),
        Pair(PEER, Side("python-redis-lock", ROOT, hiredis), threads),
        Pair("fencedlock.asyncio RLock", Side("new-task", ROOT, hiredis), tasks),
        Pair("redis.asyncio Lock", tasks, tasks),
    ]


def peers_table(results: Results, pairs: list[Pair]) -> Table:
    figures = [ELAPSED, CLIENT, SERVER]
    table = Table(
        "new-names",
        ["Redis, a new name each time", *figures, "Total CPU time relative to redis-py"],
    )
    for label, side, reference in pairs:
        table.rows.append(
            [
                f"{label}, with hiredis" if results.has_hiredis[side] else label,
                *(median_cell(results.of[side][figure]) for figure in figures),
                ratio(results.of[side][TOTAL], results.of[reference][TOTAL]),
            ]
        )
    return table


def on_redis(sides: list[Side], rounds: int, seconds: float) -> Results:
    results = Results()
    blocks = max(1, round(seconds / REDIS_BLOCK_SECONDS))
    for _ in range(rounds):
        with new_server("redis") as server, on_one_cpu(server):
            urls = dict.fromkeys(sides, server.url)
            counters = partial(_redis_counters, server.process.pid)
            results.measure_round(urls, counters, blocks, REDIS_BLOCK_SECONDS)
    return results


def _redis_counters(pid: int) -> dict[str, float]:
    return {SERVER: 1e6 * redis_memory.exact_cpu_seconds(pid)}


def on_postgresql(sides: list[Side], rounds: int, seconds: float) -> Results:
    """Give each checkout its own database, because their SQL may differ."""
    results = Results()
    blocks = max(1, round(seconds / POSTGRESQL_BLOCK_SECONDS))
    with (
        postgresql.new_server(with_pooler=False) as server,
        on_one_cpu(server),
        server.connect() as admin,
    ):
        assert server.process is not None
        pid = server.process.pid

        def counters() -> dict[str, float]:
            [(wal_bytes,)] = admin.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
            return {SERVER: 1e6 * postgresql.cpu_with_children(pid), WAL: float(wal_bytes)}

        urls = {side: Database(server).url() for side in sides}
        for _ in range(rounds):
            results.measure_round(urls, counters, blocks, POSTGRESQL_BLOCK_SECONDS)
    return results


def memory_rows(other: Path) -> list[list[str]]:
    rows = []
    for kind, title in redis_memory.TITLES.items():
        ours, theirs = (redis_memory.measure_record(kind, checkout) for checkout in (ROOT, other))
        figures = {
            "bytes of a released name": [ours.size_bytes, theirs.size_bytes],
            "seconds until it expires": [ours.seconds, theirs.seconds],
            f"MB at {NAMES_PER_SECOND:,} names/s": [
                NAMES_PER_SECOND * each.size_bytes * each.seconds / 1e6 for each in (ours, theirs)
            ],
        }
        for figure, (our, their) in figures.items():
            cells = [median_cell([our]), median_cell([their]), f"{our / their:.2g}"]
            rows.append([f"{title}: {figure}", *cells])
    return rows


def measure(options: argparse.Namespace, other: Path) -> list[Table]:
    label = label_of(other)
    changes = Table(
        "new-names-changes", ["A new name each time", "this version", label, f"Relative to {label}"]
    )
    tables = [changes]
    if "redis" in options.parts:
        pairs = pairs_with(None) + (pairs_with(options.hiredis) if options.hiredis else [])
        sides = [pair.side for pair in pairs]
        sides += [Side("new", other), Side("reused"), Side("reused", other)]
        results = on_redis(sides, options.rounds, options.seconds)
        tables.insert(0, peers_table(results, pairs))
        changes.rows += [
            results.change(f"Redis: {TOTAL}", "new", other, TOTAL),
            results.change(f"Redis: {SERVER}", "new", other, SERVER),
            results.change(f"Redis, a reused name instead: {TOTAL}", "reused", other, TOTAL),
        ]
    if "memory" in options.parts:
        changes.rows += memory_rows(other)
    if "postgresql" in options.parts:
        sides = [Side("new"), Side("new", other)]
        results = on_postgresql(sides, options.rounds, 3 * options.seconds)
        for figure in (SERVER, WAL):
            changes.rows.append(results.change(f"PostgreSQL: {figure}", "new", other, figure))
    return tables


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.new_names",
        description="Measure a new lock object and name each time.",
    )
    parser.add_argument("other", type=Path, help="the folder of the other checkout")
    parser.add_argument(
        "parts", nargs="*", default=PARTS, metavar="PART", help=f"some of {', '.join(PARTS)}"
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds (default: %(default)s)")
    parser.add_argument(
        "--seconds",
        type=float,
        default=1,
        help="time of each lock in a round, tripled on PostgreSQL (default: %(default)s)",
    )
    parser.add_argument(
        "--hiredis",
        type=Path,
        metavar="FOLDER",
        help="also measure with the hiredis from 'pip install --target FOLDER hiredis'",
    )
    parser.add_argument("--report", type=Path, help="a folder for the tables, as CSV")
    options = parser.parse_args()
    other = options.other.resolve()
    if not (other / "fencedlock").is_dir():
        parser.error(f"not a checkout: {other}")
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    if options.hiredis and not (options.hiredis / "hiredis").is_dir():
        parser.error(f"hiredis is not in {options.hiredis}")
    if options.report and "redis" not in options.parts:
        parser.error("a report needs the part redis")
    tables = measure(options, other)
    for table in tables:
        table.show()
    if options.report:
        tables[0].save(options.report)  # The comparison with the other checkout is not published.
        command = [*parser.prog.split(), "OTHER", *options.parts, "--rounds", str(options.rounds)]
        command += ["--seconds", f"{options.seconds:g}"]
        command += ["--hiredis", "FOLDER"] if options.hiredis else []
        command += ["--report", "docs/speed"]
        description = describe_run(command, with_postgresql=True)
        (options.report / "new-names-run.txt").write_text(description)


if __name__ == "__main__":
    main()
