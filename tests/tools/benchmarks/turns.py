"""Compares the client's CPU time and the elapsed time with those of another checkout.

Usage: python -m tests.tools.benchmarks.turns OTHER

Each checkout has its own worker processes, which alternate in short blocks on one server.
Each ratio comes from two adjacent blocks, so slow changes of the machine's speed cancel out. To see
the remaining noise, compare a checkout with itself.
"""

import argparse
import os
import random
import statistics
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.support.programs import ROOT
from tests.tools.benchmarks.cpu import on_one_cpu
from tests.tools.benchmarks.servers import new_server
from tests.tools.benchmarks.tables import Table

ROWS = {
    "threads": "64 threads, one RLock",
    "tasks": "64 tasks, one RLock",
    "nested": "a nested with",
    "new": "a new lock object and name each time",
    "new-thread": "the same outside the main thread",
    "exclusive": "@exclusive, a new name each time",
    "reused": "a free lock that is reused",
    "label": "a new lock object with a label, where the checkout has labels",
    "reused-task": "the same in a task",
}
IDLE_ROWS = {
    "idle": "10,000 locks, default ttl",
    "idle-long": "10,000 locks, ttl of an hour",
    "idle-empty": "no locks",
}

PAIRS = 3
"""Pairs of workers for each row. Equal processes differ in speed by their layout in memory."""

BLOCK_SECONDS = 0.02
CROWD_BLOCK_SECONDS = 0.15
"""Longer, so that starting 64 callers is a small part of the block."""

SETTLE_SECONDS = 12.0
IDLE_SECONDS = 20.0
"""A multiple of the interval between renewals with the default ttl."""


class Cost(NamedTuple):
    cpu_seconds: float
    turns: float
    wakeups: float
    seconds: float


class Worker:
    """A process that runs the workload of one row with the package of one checkout.

    ``packages`` is a further folder from which the process can import.
    """

    def __init__(
        self, checkout: Path, url: str, row: str, namespace: str = "", packages: Path | None = None
    ) -> None:
        folders = filter(None, [checkout, packages, os.environ.get("PYTHONPATH")])
        program = Path(__file__).with_name("turns_worker.py")
        self._process = subprocess.Popen(
            [sys.executable, "-P", program, url, row, namespace],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, folders))},
        )
        imported = Path(self._read())
        assert imported.parents[1] == checkout, f"the worker has imported {imported}"
        self.has_hiredis = self._read() == "True"

    def begin(self, seconds: float) -> None:
        print(seconds, file=self._process.stdin, flush=True)

    def take_turns(self, count: int) -> None:
        print(count, "turns", file=self._process.stdin, flush=True)
        self.cost()

    def cost(self) -> Cost:
        return Cost(*map(float, self._read().split()))

    def microseconds_per_turn(self, block_seconds: float) -> float:
        self.begin(block_seconds)
        cost = self.cost()
        return 1e6 * cost.cpu_seconds / cost.turns

    def close(self) -> None:
        with self._process:
            self._process.kill()

    def _read(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        assert line, "a worker has failed"
        return line.strip()


def label_of(checkout: Path) -> str:
    """Return the commit of a checkout, or "other" if it has none."""
    describe = ["git", "-C", str(checkout), "rev-parse", "--short=8", "HEAD"]
    commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    return commit or "other"


def compare(other: Path, url: str, row: str, seconds: float) -> list[str]:
    """Return the cells of one row."""
    block_seconds = CROWD_BLOCK_SECONDS if row in ("threads", "tasks") else BLOCK_SECONDS
    ours: list[Cost] = []
    theirs: list[Cost] = []
    for _ in range(PAIRS):
        with closing(Worker(ROOT, url, row)) as here, closing(Worker(other, url, row)) as there:
            sides = [(here, ours), (there, theirs)]
            for worker, _costs in sides:
                worker.microseconds_per_turn(CROWD_BLOCK_SECONDS)  # a warm-up
            for _ in range(max(1, round(seconds / (2 * PAIRS * block_seconds)))):
                random.shuffle(sides)
                for worker, costs in sides:
                    worker.begin(block_seconds)
                    costs.append(worker.cost())
    cpu = [[1e6 * cost.cpu_seconds / cost.turns for cost in side] for side in (ours, theirs)]
    elapsed = [[cost.seconds / cost.turns for cost in side] for side in (ours, theirs)]
    medians = [f"{statistics.median(times):.2f}" for times in cpu]
    return [ROWS[row], *medians, _ratio(*cpu), _ratio(*elapsed), str(len(ours))]


def _ratio(ours: list[float], theirs: list[float]) -> str:
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    low, median, high = statistics.quantiles(ratios)
    return f"{median:.3f} ({low:.2f}-{high:.2f})"


def busy_table(
    other: Path, family: str, rows: list[str], seconds: float, *, is_pinned: bool
) -> Table:
    headings = ["µs here", "µs other", "x other (quartiles)", "elapsed, x other", "blocks"]
    table = Table("turns", ["client's CPU time for one turn", *headings])
    for row in rows:
        with new_server(family) as server, ExitStack() as stack:
            if is_pinned:
                stack.enter_context(on_one_cpu(server))
            table.rows.append(compare(other, server.url, row, seconds))
    return table


def idle_table(other: Path, family: str, rows: list[str]) -> Table:
    """Measure all idle clients at the same time."""
    table = Table("idle", ["an idle client that holds", "% of a CPU", "wake-ups/s"])
    with new_server(family) as server, ExitStack() as stack:
        workers = {}
        for row in rows:
            for side, checkout in (("here", ROOT), ("other", other)):
                worker = stack.enter_context(closing(Worker(checkout, server.url, row)))
                worker.begin(SETTLE_SECONDS)
                workers[f"{IDLE_ROWS[row]}: {side}"] = worker
        for worker in workers.values():
            worker.cost()
        for worker in workers.values():
            worker.begin(IDLE_SECONDS)
        for label, worker in workers.items():
            cost = worker.cost()
            percent = 100 * cost.cpu_seconds / IDLE_SECONDS
            table.rows.append([label, f"{percent:.3f}", f"{cost.wakeups / IDLE_SECONDS:.2f}"])
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.turns",
        description="Compare the client's CPU time with that of another checkout.",
    )
    parser.add_argument("other", type=Path, help="the folder of the other checkout")
    parser.add_argument(
        "rows",
        nargs="*",
        default=list(ROWS),
        metavar="ROW",
        help=f"some of {', '.join(ROWS)} (the default), or of {', '.join(IDLE_ROWS)}",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=7,
        help="measured time of each row that is not idle (default: %(default)s)",
    )
    parser.add_argument(
        "--unpinned", action="store_true", help="do not pin the server and the clients to one CPU"
    )
    parser.add_argument(
        "--server", choices=["redis", "etcd"], default="redis", help="default: %(default)s"
    )
    options = parser.parse_args()
    other = options.other.resolve()
    if not (other / "fencedlock").is_dir():
        parser.error(f"not a checkout: {other}")
    if unknown := set(options.rows) - {*ROWS, *IDLE_ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    if busy := [row for row in ROWS if row in options.rows]:
        busy_table(
            other, options.server, busy, options.seconds, is_pinned=not options.unpinned
        ).show()
    if idle := [row for row in IDLE_ROWS if row in options.rows]:
        idle_table(other, options.server, idle).show()


if __name__ == "__main__":
    main()
