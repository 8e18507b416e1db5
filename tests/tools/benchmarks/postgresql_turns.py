"""``python -m tests.tools.benchmarks.postgresql_turns OTHER`` compares with another checkout.

As in ``turns.py``, the workers of the checkouts alternate in short blocks. Each checkout has its
own database, because their SQL may differ. The server's files are in memory, and ``commit_delay``
stands in for the disk, so that a commit takes equally long on every machine.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import psycopg
from psycopg.rows import dict_row

from tests.backends.postgresql.databases import Database
from tests.support.programs import ROOT
from tests.support.servers import system_program
from tests.tools.benchmarks.crowds import median_cell
from tests.tools.benchmarks.postgresql import Server, cpu_with_children, new_server
from tests.tools.benchmarks.tables import Table, ratio
from tests.tools.benchmarks.turns import Worker, label_of
from tests.tools.benchmarks.turns_worker import PERMIT_SECONDS, PERMIT_TASKS, PERMITS

FAST_COMMIT_US = 150
BLOCK_SECONDS = 0.5

CROWD = "crowd"
CROWD_PROCESSES = 12
CROWD_SETTLE_SECONDS = 12.0


class Row(NamedTuple):
    title: str
    processes: int
    is_pooled: bool = False
    commit_us: int = FAST_COMMIT_US
    section: str = "empty"
    listeners: int = 0


ROWS = {
    "free": Row("a free lock, 2 ms commits", 1, commit_us=2000),
    "pooled-2": Row("PgBouncer, 2 processes", 2, is_pooled=True),
    "pooled-8": Row("PgBouncer, 8 processes", 8, is_pooled=True),
    "direct-8": Row("8 processes", 8),
    "slow-8": Row("8 processes, 2 ms commits, 5 ms sections", 8, commit_us=2000, section="5ms"),
    "direct-2": Row("2 processes", 2),
    "listeners": Row("2 processes, 100 idle listeners", 2, listeners=100),
}


class Side:
    """The workers that compete for one lock, and what a turn has cost in each block."""

    def __init__(self, server: Server, workers: list[Worker]) -> None:
        assert server.direct.process is not None
        self._pid = server.direct.process.pid
        self._workers = workers
        self.milliseconds: list[float] = []
        self.cpu_milliseconds: list[float] = []

    def run(self, seconds: float) -> float:
        """Return the number of turns."""
        for worker in self._workers:
            worker.begin(seconds)
        return sum(worker.cost().turns for worker in self._workers)

    def measure_block(self) -> None:
        cpu_before = cpu_with_children(self._pid)
        began_at = time.monotonic()
        turns = self.run(BLOCK_SECONDS)
        self.milliseconds.append(1000 * (time.monotonic() - began_at) / turns)
        self.cpu_milliseconds.append(1000 * (cpu_with_children(self._pid) - cpu_before) / turns)


@contextmanager
def new_side(server: Server, row: Row, checkout: Path, workload: str) -> Iterator[Side]:
    database = Database(server)
    database.set(f"commit_delay = {row.commit_us}")
    database.sql("CREATE TABLE counter AS SELECT 0 AS token")
    url = database.url() if row.is_pooled else database.direct_url()
    with ExitStack() as stack:
        stack.callback(database.drop)
        for _ in range(row.listeners):
            stack.enter_context(database.connect()).execute("LISTEN unrelated")
        workers = [
            stack.enter_context(closing(Worker(checkout, url, workload, "shared")))
            for _ in range(row.processes)
        ]
        yield Side(server, workers)


def compare(server: Server, other: Path, row: Row, seconds: float) -> list[str]:
    """Return the cells of one row."""
    direct = row._replace(is_pooled=False, listeners=0)  # An advisory lock needs a session.
    with (
        new_side(server, row, ROOT, f"fair-{row.section}") as ours,
        new_side(server, row, other, f"fair-{row.section}") as theirs,
        new_side(server, direct, ROOT, f"floor-{row.section}") as floor,
    ):
        sides = [ours, theirs, floor]
        for side in sides:
            side.run(BLOCK_SECONDS)  # a warm-up
        for _ in range(max(1, round(seconds / (len(sides) * BLOCK_SECONDS)))):
            for side in random.sample(sides, len(sides)):
                side.measure_block()
    return [
        row.title,
        *(f"{statistics.median(side.milliseconds):.2f}" for side in sides),
        ratio(ours.milliseconds, theirs.milliseconds),
        f"{statistics.median(ours.cpu_milliseconds):.2f}",
    ]


def requests_of(pooler: Server) -> int:
    url = f"postgresql://postgres@127.0.0.1:{pooler.port}/pgbouncer"
    with psycopg.connect(url, autocommit=True, row_factory=dict_row) as console:
        return sum(int(row["total_query_count"]) for row in console.execute("SHOW STATS"))


def crowd(server: Server, checkout: Path, seconds: float) -> list[str]:
    """Return the cells for one checkout. A crowd takes too long to build up for short blocks."""
    with new_side(server, Row(CROWD, CROWD_PROCESSES, is_pooled=True), checkout, "permits") as side:
        side.run(CROWD_SETTLE_SECONDS)
        requests_before = requests_of(server)
        calls = side.run(seconds)
        requests = requests_of(server) - requests_before
    in_use = calls * PERMIT_SECONDS / (PERMITS * seconds)
    return [median_cell([requests / calls]), f"{100 * in_use:.0f}"]


def measure(server: Server, other: Path, rows: list[str], seconds: float) -> Iterator[Table]:
    label = label_of(other)
    version = server.sql("SHOW server_version")[0][0].split()[0]
    if timed := [row for name, row in ROWS.items() if name in rows]:
        headings = [
            "Time, ms",
            f"Time of {label}, ms",
            "Time of the floor, ms",
            f"Relative to {label}",
            "server CPU, ms",
        ]
        cells = [compare(server, other, row, seconds) for row in timed]
        yield Table("postgresql-turns", [f"one turn, PostgreSQL {version}", *headings], cells)
    if CROWD in rows:
        title = f"PgBouncer, {CROWD_PROCESSES * PERMIT_TASKS:,} tasks, Semaphore({PERMITS})"
        table = Table("postgresql-polling", [title, "Requests per call", "Permits in use, %"])
        for side, checkout in (("this version", ROOT), (label, other)):
            table.rows.append([side, *crowd(server, checkout, seconds)])
        yield table


def main() -> None:
    names = [*ROWS, CROWD]
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.postgresql_turns",
        description="Compare locks on PostgreSQL with those of another checkout.",
    )
    parser.add_argument("other", type=Path, help="the folder of the other checkout")
    parser.add_argument(
        "rows", nargs="*", default=names, metavar="ROW", help=f"some of {', '.join(names)}"
    )
    parser.add_argument(
        "--seconds", type=float, default=12, help="measured time of a row (default: %(default)s)"
    )
    parser.add_argument("--report", type=Path, help="a folder for the tables, as CSV")
    options = parser.parse_args()
    other = options.other.resolve()
    if not (other / "fencedlock").is_dir():
        parser.error(f"not a checkout: {other}")
    if unknown := set(options.rows) - set(names):
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    if not system_program("pgbouncer"):
        parser.error("PgBouncer is not installed")
    tempfile.tempdir = "/dev/shm"
    with new_server(with_pooler=True, commit_siblings="0", max_connections="250") as server:
        for table in measure(server, other, options.rows, options.seconds):
            table.show()
            if options.report:
                table.save(options.report)


if __name__ == "__main__":
    main()
