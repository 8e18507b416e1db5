"""Tables, which are printed as Markdown and stored as CSV."""

import csv
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Table:
    """Rows of text below a line of headings; the first column names what was measured."""

    name: str
    """The name of the file, without its ending."""
    headings: list[str]
    rows: list[list[str]] = field(default_factory=list)

    def show(self) -> None:
        lines = [self.headings, *self.rows]
        widths = [max(len(line[column]) for line in lines) for column in range(len(self.headings))]
        for number, line in enumerate(lines):
            cells = [
                cell.rjust(width) if column else cell.ljust(width)
                for column, (cell, width) in enumerate(zip(line, widths, strict=True))
            ]
            print("| " + " | ".join(cells) + " |")
            if number == 0:
                print(
                    "|"
                    + "|".join(
                        "-" * (width + 1) + (":" if column else "-")
                        for column, width in enumerate(widths)
                    )
                    + "|"
                )
        print(flush=True)

    def save(self, folder: Path) -> None:
        """Write the table for the documentation."""
        headings = [heading[0].upper() + heading[1:] for heading in self.headings]
        with (folder / f"{self.name}.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file, lineterminator="\n").writerows([headings, *self.rows])


def ratio(values: Sequence[float], base: Sequence[float]) -> str:
    """Return the median and the range of the ratios of values to the base. Each ratio is that of
    one round.
    """
    if values == base:
        return "reference"
    quotients = [value / other for value, other in zip(values, base, strict=True)]
    median = statistics.median(quotients)
    digits = 2 if median >= 0.05 else 4
    return f"{median:.{digits}f} ({min(quotients):.{digits}f}-{max(quotients):.{digits}f})"


def ratio_of_medians(values: Sequence[float], base: Sequence[float]) -> str:
    """Like :func:`ratio`, but begin with what a reader gets who divides two published figures."""
    _, _, extremes = ratio(values, base).partition(" ")
    quotient = statistics.median(values) / statistics.median(base)
    return f"{quotient:.2f} {extremes}" if extremes else "reference"


def median_cell(values: list[float]) -> str:
    value = statistics.median(values)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
