"""``python -m tests.tools.benchmarks.postgresql_turns OTHER`` compares with another checkout.

As in ``turns.py``, the workers of the checkouts alternate in short blocks. Each checkout has its
own database, because their SQL may differ. The server's files are in memory, and ``commit_delay``
stands in for the disk, so that a commit takes equally long on every machine.

A turn is one durable acquisition of a ``FairLock``, its section and its release. The floor is an
advisory lock around one durable ``UPDATE``.
"""

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.backends.postgresql.databases import Database
from tests.support.programs import ROOT
from tests.support.servers import system_program
from tests.tools.benchmarks.cpu import cpu_with_children
from tests.tools.benchmarks.servers import DatabaseServer, new_postgresql
from tests.tools.benchmarks.tables import Table, ratio
from tests.tools.benchmarks.turns import Worker, label_of

FAST_COMMIT_US = 150
BLOCK_SECONDS = 0.5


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

    def __init__(self, server: DatabaseServer, workers: list[Worker]) -> None:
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
def new_side(server: DatabaseServer, row: Row, checkout: Path, workload: str) -> Iterator[Side]:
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


def compare(server: DatabaseServer, other: Path, row: Row, seconds: float) -> list[str]:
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


def measure(server: DatabaseServer, other: Path, rows: list[str], seconds: float) -> Table:
    label = label_of(other)
    version = server.sql("SHOW server_version")[0][0].split()[0]
    headings = [
        f"one turn, PostgreSQL {version}",
        "Time, ms",
        f"Time of {label}, ms",
        "Time of the floor, ms",
        f"Relative to {label}",
        "server CPU, ms",
    ]
    cells = [compare(server, other, ROWS[name], seconds) for name in rows]
    return Table("postgresql-turns", headings, cells)


def main() -> None:
    names = list(ROWS)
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
    options = parser.parse_args()
    other = options.other.resolve()
    if not (other / "fencedlock").is_dir():
        parser.error(f"not a checkout: {other}")
    if unknown := set(options.rows) - set(names):
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    if not system_program("pgbouncer"):
        parser.error("PgBouncer is not installed")
    tempfile.tempdir = "/dev/shm"
    with new_postgresql(with_pooler=True, commit_siblings="0", max_connections="250") as server:
        measure(server, other, options.rows, options.seconds).show()


if __name__ == "__main__":
    main()
