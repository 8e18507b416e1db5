"""Measures a new lock object and a new name each time, against other locks and another checkout.

Usage: python -m tests.tools.benchmarks.new_names [--against OTHER] [PART ...]

As in ``turns.py``, each lock has its own worker process, and the workers alternate in short blocks.
The servers and the workers are pinned to one CPU. Each round has new workers, because equal
processes differ in speed by their layout in memory.
"""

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
from tests.tools.benchmarks import redis_memory
from tests.tools.benchmarks.cpu import cpu_with_children, exact_cpu_seconds, on_one_cpu
from tests.tools.benchmarks.peers import installed
from tests.tools.benchmarks.runs import publish
from tests.tools.benchmarks.servers import new_postgresql, new_server
from tests.tools.benchmarks.tables import Table, median_cell, ratio
from tests.tools.benchmarks.turns import Worker, label_of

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

    def row(self, title: str, workload: str, checkouts: list[Path], figure: str) -> list[str]:
        return row_of(title, [self.of[Side(workload, each)][figure] for each in checkouts])


def row_of(title: str, by_checkout: list[list[float]]) -> list[str]:
    """Return a row with one figure of each checkout, and the ratio if there are two checkouts."""
    ours, *others = by_checkout
    return [title, *map(median_cell, by_checkout), *(ratio(ours, theirs) for theirs in others)]


class Pair(NamedTuple):
    """A lock, and the lock of redis-py that it is compared with."""

    label: str
    side: Side
    reference: Side


def pairs_with(hiredis: Path | None) -> list[Pair]:
    threads, tasks = (Side(name, ROOT, hiredis) for name in ("redis-py", "redis-py-task"))
    pairs = [
        Pair("fencedlock RLock", Side("new", ROOT, hiredis), threads),
        Pair("redis-py Lock", threads, threads),
        Pair("python-redis-lock", Side("python-redis-lock", ROOT, hiredis), threads),
        Pair("fencedlock.asyncio RLock", Side("new-task", ROOT, hiredis), tasks),
        Pair("redis.asyncio Lock", tasks, tasks),
    ]
    labels = installed(pair.label for pair in pairs)
    return [pair for pair in pairs if pair.label in labels]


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
    return {SERVER: 1e6 * exact_cpu_seconds(pid)}


def on_postgresql(sides: list[Side], rounds: int, seconds: float) -> Results:
    """Give each checkout its own database, because their SQL may differ."""
    results = Results()
    blocks = max(1, round(seconds / POSTGRESQL_BLOCK_SECONDS))
    with (
        new_postgresql(with_pooler=False) as server,
        on_one_cpu(server),
        server.connect() as admin,
    ):
        assert server.process is not None
        pid = server.process.pid

        def counters() -> dict[str, float]:
            [(wal_bytes,)] = admin.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
            return {SERVER: 1e6 * cpu_with_children(pid), WAL: float(wal_bytes)}

        urls = {side: Database(server).url() for side in sides}
        for _ in range(rounds):
            results.measure_round(urls, counters, blocks, POSTGRESQL_BLOCK_SECONDS)
    return results


def memory_rows(checkouts: list[Path]) -> list[list[str]]:
    rows = []
    for kind, title in redis_memory.TITLES.items():
        records = [redis_memory.measure_record(kind, checkout) for checkout in checkouts]
        figures = {
            "bytes of a released name": [each.size_bytes for each in records],
            "seconds until it expires": [each.seconds for each in records],
            f"MB at {NAMES_PER_SECOND:,} names/s": [
                NAMES_PER_SECOND * each.size_bytes * each.seconds / 1e6 for each in records
            ],
        }
        for figure, values in figures.items():
            rows.append(row_of(f"{title}: {figure}", [[value] for value in values]))
    return rows


def measure(options: argparse.Namespace, other: Path | None) -> list[Table]:
    checkouts = [ROOT]
    costs = Table("new-names-costs", ["A new name each time", "this version"])
    if other:
        checkouts.append(other)
        costs.headings += [label_of(other), f"Relative to {label_of(other)}"]
    tables = [costs]
    if "redis" in options.parts:
        pairs = pairs_with(None) + (pairs_with(options.hiredis) if options.hiredis else [])
        sides = [pair.side for pair in pairs]
        sides += [Side(workload, each) for workload in ("new", "reused") for each in checkouts]
        results = on_redis(sides, options.rounds, options.seconds)
        tables.insert(0, peers_table(results, pairs))
        costs.rows += [
            results.row(f"Redis: {TOTAL}", "new", checkouts, TOTAL),
            results.row(f"Redis: {SERVER}", "new", checkouts, SERVER),
            results.row(f"Redis, a reused name instead: {TOTAL}", "reused", checkouts, TOTAL),
        ]
    if "memory" in options.parts:
        costs.rows += memory_rows(checkouts)
    if "postgresql" in options.parts:
        sides = [Side("new", each) for each in checkouts]
        results = on_postgresql(sides, options.rounds, 3 * options.seconds)
        for figure in (SERVER, WAL):
            costs.rows.append(results.row(f"PostgreSQL: {figure}", "new", checkouts, figure))
    return tables


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.new_names",
        description="Measure a new lock object and name each time.",
    )
    parser.add_argument("--against", type=Path, metavar="OTHER", help="another checkout's folder")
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
    options = parser.parse_intermixed_args()
    other = options.against and options.against.resolve()
    if other and not (other / "fencedlock").is_dir():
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
    if options.report:  # Only the comparison with other locks is published.
        publish(tables[0], options.report, ["redis"])


if __name__ == "__main__":
    main()
