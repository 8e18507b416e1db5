"""Measures what pruning a fence table costs the writers, and what the table's time costs a check.

Usage: python -m tests.tools.benchmarks.pruning [--against OTHER] [--rows N] [DATABASE ...]

Two writer processes check old and new names, first alone and then beside a pruner. After each
accepted token, they try the token before it. The first pruner is killed after a third of the rows.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from fencedlock import FencingToken, StaleTokenError
from tests.fencing.stores import STORES, Database, Store
from tests.support.databases import MariaDBServer, PostgreSQLServer
from tests.support.programs import ROOT
from tests.tools.benchmarks.tables import Table, ratio

AGE_SECONDS = 3600
ALONE_SECONDS = 5
PAUSE_SECONDS = 0.002
WRITERS = 2

STORE_NAMES = {"postgresql": "psycopg", "mariadb": "pymysql", "sqlite": "sqlite3"}

FILL = {
    "postgresql": (
        "INSERT INTO fences SELECT md5(n::text), 1, md5(n::text), '2020-01-01' "
        "FROM generate_series(1, {rows}) AS n ORDER BY 1"
    ),
    "mariadb": (
        "INSERT INTO fences SELECT MD5(seq), 1, MD5(seq), '2020-01-01' "
        "FROM seq_1_to_{rows} ORDER BY 1"
    ),
}

TIMER = """
import sys, time
from fencedlock import FencingToken
from tests.fencing.stores import STORES

store = STORES[{name!r}]({database!r})
store.create()
number = 0
for line in sys.stdin:
    seconds = 0.0
    for _ in range(10):
        number += 1
        token = FencingToken(f"orders/{{number if line == 'new' + chr(10) else 0}}", number)
        store.begin()
        began_at = time.perf_counter()
        store.check(token)
        seconds += time.perf_counter() - began_at
        store.commit()
    print(seconds / 10, flush=True)
"""
"""Runs in the folder of a checkout. For each line of input, it times a block of checks."""


@contextmanager
def databases(kind: str) -> Iterator[Iterator[Database]]:
    """Start a server, and yield a source of empty databases."""
    with tempfile.TemporaryDirectory(prefix="flb") as folder:
        if kind == "sqlite":
            yield ({"path": f"{folder}/{number}.db"} for number in itertools.count())
            return
        server = (
            PostgreSQLServer(Path(folder))
            if kind == "postgresql"
            else MariaDBServer(
                Path(folder), "--innodb-buffer-pool-size=512M", "--innodb-log-file-size=256M"
            )
        )
        try:
            yield (server.new_database() for _ in itertools.count())
        finally:
            server.stop()


def compare_checks(kind: str, source: Iterator[Database], other: Path, table: Table) -> None:
    with ExitStack() as stack:
        timers = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", TIMER.format(name=STORE_NAMES[kind], database=database)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                    cwd=checkout,
                    env=os.environ | {"PYTHONPATH": str(checkout)},
                )
            )
            for checkout, database in zip([ROOT, other], source, strict=False)
        ]
        for names in ("new", "reused"):
            times: list[list[float]] = [[], []]
            for number in range(400):
                for side in (number % 2, 1 - number % 2):
                    timer: Any = timers[side]
                    print(names, file=timer.stdin, flush=True)
                    times[side].append(float(timer.stdout.readline()))
            medians = [f"{1e6 * statistics.median(each):.0f}" for each in times]
            table.rows.append([f"{kind}, {names} names", *medians, ratio(*times)])


class Check(NamedTuple):
    at: float
    seconds: float


class Writes(NamedTuple):
    checks: list[Check]
    tokens: dict[str, int]
    """The last token of each name that the writer has used."""
    wrongly_accepted: int
    wrongly_refused: int


def is_accepted(store: Store, token: FencingToken) -> bool:
    try:
        store.check(token)
    except StaleTokenError:
        store.rollback()
        return False
    store.commit()
    return True


def write(kind: str, database: Database, old_names: list[str], stop: Any, results: Any) -> None:
    checks = []
    tokens: dict[str, int] = {}
    wrongly_accepted = wrongly_refused = 0
    with closing(STORES[STORE_NAMES[kind]](database)) as store:
        while not stop.wait(PAUSE_SECONDS):
            name = random.choice([random.choice(old_names), os.urandom(16).hex()])
            tokens[name] = tokens.get(name, 1) + 1
            began_at = time.monotonic()
            wrongly_refused += not is_accepted(store, FencingToken(name, tokens[name]))
            checks.append(Check(began_at, time.monotonic() - began_at))
            wrongly_accepted += is_accepted(store, FencingToken(name, tokens[name] - 1))
    results.put(Writes(checks, tokens, wrongly_accepted, wrongly_refused))


def prune(kind: str, database: Database) -> None:
    store: Any = STORES[STORE_NAMES[kind]](database)
    store.prune(older_than=AGE_SECONDS)


def query(store: Store, sql: str) -> list[Any]:
    rows = store.run(sql)
    store.commit()
    return [text.decode() if isinstance(text, bytes) else text for text, *_ in rows]


def percentile_99(checks: list[Check], begin: float, end: float) -> float:
    seconds = [check.seconds for check in checks if begin <= check.at < end]
    return statistics.quantiles(seconds, n=100)[-1]


def prune_beside_writers(kind: str, database: Database, rows: int) -> list[str]:
    """Return the cells of one row."""
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    results = context.Queue()
    with closing(STORES[STORE_NAMES[kind]](database)) as store:
        store.create()
        query(store, FILL[kind].format(rows=rows))
        old_names = query(store, "SELECT resource FROM fences ORDER BY resource")
        writers = [
            context.Process(
                target=write, args=(kind, database, old_names[first::100], stop, results)
            )
            for first in range(WRITERS)
        ]
        for writer in writers:
            writer.start()
        time.sleep(ALONE_SECONDS)  # for the imports
        alone_from = time.monotonic()
        time.sleep(ALONE_SECONDS)

        pruned_from = time.monotonic()
        doomed = context.Process(target=prune, args=(kind, database))
        doomed.start()
        marker = old_names[rows // 300 * 100 + WRITERS]  # No writer uses it.
        while query(store, f"SELECT 1 FROM fences WHERE resource = '{marker}'"):
            time.sleep(0.01)
        doomed.kill()
        doomed.join()
        assert doomed.exitcode, "the pruner has ended before it was killed: raise --rows"
        prune(kind, database)
        pruned_until = time.monotonic()

        stop.set()
        writes = [results.get(timeout=60) for _ in writers]
        for writer in writers:
            writer.join()
        tokens = {name: token for each in writes for name, token in each.tokens.items()}
        left = set(query(store, "SELECT resource FROM fences"))
        late = [is_accepted(store, FencingToken(name, token - 1)) for name, token in tokens.items()]
    checks = [check for each in writes for check in each.checks]
    alone = percentile_99(checks, alone_from, pruned_from)
    beside = percentile_99(checks, pruned_from, pruned_until)
    return [
        f"{pruned_until - pruned_from:.1f}",
        f"{1000 * alone:.1f}",
        f"{1000 * beside:.1f} ({beside / alone:.1f} x)",
        f"{len(checks):,}",
        str(sum(late) + sum(each.wrongly_accepted for each in writes)),
        str(sum(each.wrongly_refused for each in writes)),
        str(len(left - tokens.keys())),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.pruning", description="Measure prune()."
    )
    parser.add_argument("kinds", nargs="*", default=list(STORE_NAMES), metavar="DATABASE")
    parser.add_argument("--against", type=Path, metavar="OTHER", help="another checkout's folder")
    parser.add_argument("--rows", type=int, default=1_000_000, help="default: %(default)s")
    options = parser.parse_intermixed_args()
    checks = Table("checks", ["One check", "This checkout, µs", "The other, µs", "Relative time"])
    headings = ["Seconds", "99th percentile alone, ms", "Beside the pruner, ms", "Checks"]
    headings += ["Stale tokens accepted", "Current tokens refused", "Old rows left"]
    pruning = Table("pruning", [f"Pruning {options.rows:,} rows", *headings])
    for kind in options.kinds:
        with databases(kind) as source:
            if options.against:
                compare_checks(kind, source, options.against.resolve(), checks)
            if kind in FILL and options.rows:
                pruning.rows.append([kind, *prune_beside_writers(kind, next(source), options.rows)])
    for table in (checks, pruning):
        if table.rows:
            table.show()


if __name__ == "__main__":
    main()
