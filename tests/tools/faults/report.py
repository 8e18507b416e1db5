"""Writes the results of runs as a table for the documentation."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from pathlib import Path

from tests.tools.faults.run import Report

_HEADINGS = (
    *("Target", "Locks", "Nemeses", "Faults", "Grants", "New names", "Grants after forgetting"),
    *("Violations", "Excused overlaps", "Longest stall"),
)


def write_table(reports: Sequence[Report], file: Path) -> None:
    """Write a CSV table with one row for each run."""
    with file.open("w", newline="") as output:
        csv.writer(output, lineterminator="\n").writerows([_HEADINGS, *map(_row, reports)])


def _row(report: Report) -> list[str]:
    nemeses = report.nemeses
    return [
        report.target,
        "shared" if report.shared_locks else "exclusive",
        nemeses[0] if len(nemeses) == 1 else str(len(nemeses)),
        f"{report.faults:,}",
        f"{report.grants:,}",
        f"{report.new_names.names:,}",
        f"{report.new_names.after_forgetting:,}",
        str(len(report.violations)),
        str(report.overlaps),
        f"{report.longest_stall_seconds:.1f} s",
    ]
