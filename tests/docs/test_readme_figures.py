"""The performance figures in the README match the benchmark tables in ``docs/speed``."""

from __future__ import annotations

import csv

from tests.support.programs import ROOT

COMPARED = ["fencedlock RLock", "redis-py Lock", "python-redis-lock"]
"""The rows of the benchmarks that are the columns of the README's table."""


def readme() -> str:
    """Return the README on one line, without bold type."""
    return " ".join((ROOT / "README.md").read_text(encoding="utf-8").replace("**", "").split())


def cell(table: str, row: str, column: str) -> str:
    with (ROOT / "docs" / "speed" / f"{table}.csv").open(encoding="utf-8", newline="") as file:
        headings, *rows = csv.reader(file)
    (found,) = [cells for cells in rows if cells[0] == row]
    return found[headings.index(column)]


def test_the_times_for_new_names_match_the_benchmarks() -> None:
    cells = [f"{cell('new-names', row, 'Time, µs')} µs" for row in COMPARED]
    assert f"| Acquire and release a new lock | {' | '.join(cells)} |" in readme()


def test_the_longest_waits_match_the_benchmarks() -> None:
    column = "Longest wait, 8 processes, ms"
    cells = [f"{cell('overview', f'Redis: {row}', column)} ms" for row in COMPARED]
    assert f"| Longest wait among 8 processes | {' | '.join(cells)} |" in readme()


def test_the_rates_match_the_benchmarks() -> None:
    cells = [cell("busy-hot", f"Redis: {row}", "Turns per second") for row in COMPARED]
    title = "Acquisitions per second, 32 processes working 1 ms inside, 0 to 5 ms outside"
    assert f"| {title} | {' | '.join(cells)} |" in readme()
