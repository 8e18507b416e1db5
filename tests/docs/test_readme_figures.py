"""The performance figures in the README match the benchmark tables in ``docs/speed``."""

from __future__ import annotations

import csv

import pytest

from tests.support.programs import ROOT

COMPARED = ["Redis: fencedlock RLock", "Redis: redis-py Lock", "Redis: python-redis-lock"]
"""The rows of the overview that are the columns of the README's table."""


def readme() -> str:
    """Return the README on one line, without bold type."""
    return " ".join((ROOT / "README.md").read_text(encoding="utf-8").replace("**", "").split())


def cell(table: str, row: str, column: str) -> str:
    with (ROOT / "docs" / "speed" / f"{table}.csv").open(encoding="utf-8", newline="") as file:
        headings, *rows = csv.reader(file)
    (found,) = [cells for cells in rows if cells[0] == row]
    return found[headings.index(column)]


@pytest.mark.parametrize(
    ("label", "column", "unit"),
    [
        ("The same with a lock that is reused", "Free lock, µs", " µs"),
        ("Acquisitions per second, 2 processes", "Per second, 2 processes", ""),
        ("Acquisitions per second, 32 processes", "Per second, 32 processes", ""),
        ("Longest wait, 8 processes", "Longest wait, 8 processes, ms", " ms"),
    ],
)
def test_the_comparison_table_matches_the_benchmarks(label: str, column: str, unit: str) -> None:
    cells = [cell("overview", row, column) + unit for row in COMPARED]
    assert f"| {label} | {' | '.join(cells)} |" in readme()


def test_the_figures_for_new_names_match_the_benchmarks() -> None:
    rows = [row.removeprefix("Redis: ") for row in COMPARED]
    cells = [f"{cell('new-names', row, 'µs')} µs" for row in rows]
    assert f"| Acquire and release a lock with a new name | {' | '.join(cells)} |" in readme()
    threads, tasks = (
        cell("new-names", row, "CPU of both, x redis-py").split()[0]
        for row in ("fencedlock RLock", "fencedlock.asyncio RLock")
    )
    assert f"{threads} times the CPU time of redis-py's lock, or {tasks} times with" in readme()
    ours, theirs, _ = (cell("new-names", row, "server's CPU, µs") for row in rows)
    assert f"the server {ours} µs with fencedlock, and {theirs} µs with redis-py" in readme()


def test_the_etcd_figures_match_the_benchmarks() -> None:
    ours = cell("etcd-service", "64 processes", "fencedlock FairLock")
    theirs = cell("etcd-service", "64 processes", "etcd's Lock service")
    assert f"grants {theirs} locks per second, and fencedlock grants {ours}." in readme()


def test_the_postgresql_figures_match_the_benchmarks() -> None:
    durable = cell("overview", "PostgreSQL: fencedlock RLock", "Free lock, µs")
    advisory = cell("overview", "PostgreSQL: pg_advisory_lock", "Free lock, µs")
    assert f"takes {durable} µs with fencedlock, and {advisory} µs with" in readme()


def test_the_startup_time_matches_the_benchmarks() -> None:
    ours = cell("start", "fencedlock: first acquire and release", "ms")
    theirs = cell("start", "redis-py: first acquire and release", "ms")
    assert f"takes {ours} ms with fencedlock, and {theirs} ms with redis-py" in readme()
