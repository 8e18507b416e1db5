"""Writes the results of runs as a table for the documentation."""

import csv
from collections.abc import Sequence
from pathlib import Path

from tests.tools.faults.run import Report

_HEADINGS = (
    *("Target", "Locks", "Violations", "Faults", "Grants", "Seconds with a grant"),
    *("Longest stall", "Excused overlaps", "Grants after forgetting"),
)


def write_table(reports: Sequence[Report], file: Path) -> None:
    """Write a CSV table with one row for each run."""
    with file.open("w", newline="") as output:
        csv.writer(output, lineterminator="\n").writerows([_HEADINGS, *map(_row, reports)])


def _row(report: Report) -> list[str]:
    return [
        report.target,
        "shared" if report.shared_locks else "exclusive",
        str(len(report.violations)),
        f"{report.faults:,}",
        f"{report.grants:,}",
        f"{report.activity.seconds_with_grant} of {report.activity.seconds}",
        f"{report.longest_stall_seconds:.1f} s",
        str(report.overlaps),
        f"{report.new_names.after_forgetting:,}",
    ]
