"""Starts the servers and a worker for each checkout, lets them take turns, and prints the table."""

import argparse
import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.databases import DATABASE_SERVERS
from tests.support.programs import ROOT
from tests.tools.benchmarks.breadth.cases import Cost
from tests.tools.benchmarks.breadth.rows import ROWS
from tests.tools.benchmarks.servers import new_server
from tests.tools.benchmarks.tables import Table, median_cell
from tests.tools.benchmarks.turns import label_of

BLOCK_SECONDS = 0.02
OURS, THEIRS = 0, 1


class Servers(ExitStack):
    """Starts each server when a row first needs it."""

    def __init__(self) -> None:
        super().__init__()
        self._running: dict[str, Any] = {}

    def new_place(self, kind: str) -> dict[str, Any]:
        """Return a URL for locks, and a new database, because two checkouts may differ in SQL."""
        if kind == "memory":
            return {"url": "memory://", "database": {}}
        if kind not in self._running:
            self._running[kind] = self._start(kind)
        if kind not in DATABASE_SERVERS:
            return {"url": self._running[kind].url, "database": {}}
        database = self._running[kind].new_database()
        url = "postgresql://{user}@/{dbname}?host={host}" if kind == "postgresql" else "memory://"
        return {"url": url.format_map(database), "database": database}

    def _start(self, kind: str) -> Any:
        if kind not in DATABASE_SERVERS:
            return self.enter_context(new_server(kind))
        folder = self.enter_context(tempfile.TemporaryDirectory(prefix="flb"))
        server = DATABASE_SERVERS[kind](Path(folder))
        self.callback(server.stop)
        return server


class Worker:
    """A process of ``worker.py``. The programs that it runs use the same checkout."""

    def __init__(self, checkout: Path, bytecode: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", Path(__file__).with_name("worker.py"), bytecode],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": str(checkout)},
        )
        imported = Path(self._read())
        assert imported.parents[1] == checkout, f"the worker has imported {imported}"

    def ask(self, order: object) -> Any:
        print(json.dumps(order), file=self._process.stdin, flush=True)
        return self._read()

    def close(self) -> None:
        self._process.communicate()

    def _read(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "a worker has failed"
        return json.loads(line)


class Result(NamedTuple):
    """The costs of one row, with an item for each round."""

    label: str
    theirs: list[Cost]
    ours: list[list[Cost]]
    """For each checkout, beginning with this one."""

    def ratio(self, clock: str, checkout: int = 0) -> float:
        rounds = zip(self.ours[checkout], self.theirs, strict=True)
        return statistics.median(getattr(a, clock) / getattr(b, clock) for a, b in rounds)


def measure(
    label: str, workers: list[Worker], servers: Servers, seconds: float, least_rounds: int
) -> Result:
    """Let the calls of a row take turns. The first round does not count if there are others."""
    for worker in workers:
        worker.ask({"label": label, **servers.new_place(ROWS[label].server)})
    sides = [(workers[0], THEIRS), *((worker, OURS) for worker in workers)]
    costs: dict[tuple[Worker, int], list[Cost]] = {side: [] for side in sides}
    rounds = 0
    end_at = time.monotonic() + seconds
    while rounds < least_rounds or time.monotonic() < end_at:
        for worker, side in random.sample(sides, len(sides)):
            costs[worker, side].append(Cost(*worker.ask([side, BLOCK_SECONDS])))
        rounds += 1
    for worker in workers:
        worker.ask(None)
    theirs, *ours = (each[1:] or each for each in costs.values())
    return Result(label, theirs, ours)


def table_of(results: list[Result], checkouts: list[Path], clock: str) -> Table:
    headings = ["feature", "compared with", "ratio", "ms", "their ms", "rounds"]
    headings[3:3] = [f"ratio of {label_of(other)}" for other in checkouts[1:]]
    table = Table("breadth", headings)
    for result in sorted(results, key=lambda each: each.ratio(clock), reverse=True):
        ratios = [f"{result.ratio(clock, number):.2f}" for number in range(len(checkouts))]
        times = [
            median_cell([1000 * getattr(cost, clock) for cost in costs])
            for costs in (result.ours[0], result.theirs)
        ]
        compared_with = ROWS[result.label].compared_with
        table.rows.append([result.label, compared_with, *ratios, *times, str(len(result.theirs))])
    return table


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.breadth",
        description="Time each public feature beside a peer or a floor. The worst ratio is first.",
    )
    add = parser.add_argument
    add("patterns", nargs="*", metavar="PATTERN", help="a regular expression that selects rows")
    add("--against", type=Path, metavar="OTHER", help="another checkout's folder")
    add("--seconds", type=float, default=1, help="measured time of a row (default: %(default)s)")
    add("--cpu", action="store_true", help="compare the client's CPU time, as on a busy machine")
    add("--list", action="store_true", help="only print the labels of the rows")
    add("--report", type=Path, help="a folder for the table, as CSV")
    options = parser.parse_intermixed_args()
    if options.against and not (options.against / "fencedlock").is_dir():
        parser.error(f"not a checkout: {options.against}")
    options.labels = [label for label in ROWS if re.search("|".join(options.patterns), label)]
    if not options.labels:
        parser.error("no row matches: --list shows the labels")
    return options


def main() -> None:
    options = parse_options()
    if options.list:
        print(*options.labels, sep="\n")
        return
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    checkouts = [ROOT, options.against.resolve()] if options.against else [ROOT]
    results = []
    warm = set()
    with Servers() as servers, ExitStack() as stack:
        bytecode = stack.enter_context(tempfile.TemporaryDirectory(prefix="flb"))
        workers = [stack.enter_context(closing(Worker(each, bytecode))) for each in checkouts]
        for label in options.labels:
            began_at = time.monotonic()
            # A second round of a large input can take long, and a small one has warmed it up.
            case = ROWS[label]._replace(size=0)
            least_rounds = 1 if case in warm else 2
            warm.add(case)
            try:
                results.append(measure(label, workers, servers, options.seconds, least_rounds))
            except pytest.skip.Exception as missing:
                print(f"not measured: {label}, because {missing}\n", flush=True)
            print(f"{time.monotonic() - began_at:5.1f} s  {label}", file=sys.stderr)
    table = table_of(results, checkouts, "cpu_seconds" if options.cpu else "seconds")
    table.show()
    if options.report:
        table.save(options.report)


if __name__ == "__main__":
    main()
