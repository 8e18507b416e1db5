"""Draws ``docs/speed/chart.svg`` from the published tables. Run it with ``tox run -e chart``."""

import csv
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from matplotlib.axes import Axes

FOLDER = Path(__file__).parents[3] / "docs" / "speed"
CHART = FOLDER / "chart.svg"

OURS = "fencedlock RLock"
LOCKS = {
    "Redis": (OURS, "redis-py Lock", "python-redis-lock"),
    "etcd": (OURS, "its Lock service"),
    "PostgreSQL": (OURS, "pg_advisory_lock"),
}
"""The rows of the chart for each server, named as in the tables."""

AHEAD, BEHIND, OTHER = "#0072b2", "#d55e00", "#b4b9bf"
"""The colors of the bars, which color-blind readers can tell apart too."""
LEGEND = {AHEAD: "fencedlock is ahead", BEHIND: "fencedlock is behind", OTHER: "another lock"}


class Panel(NamedTuple):
    """One column of the chart, which shows one column of a table."""

    workload: str
    unit: str
    table: str
    column: str
    higher_is_better: bool

    def cells(self, server: str) -> list[str]:
        """Return the figures of a server's locks, as the table prints them."""
        with (FOLDER / f"{self.table}.csv").open(encoding="utf-8", newline="") as file:
            headings, *rows = csv.reader(file)
        by_lock = {row[0]: row[headings.index(self.column)] for row in rows}
        return [by_lock[f"{server}: {lock}"] for lock in LOCKS[server]]

    def values(self, server: str) -> list[float]:
        return [float(cell.replace(",", "")) for cell in self.cells(server)]


PANELS = (
    Panel(
        "50 threads,\na lock each",
        "locks per second",
        "busy-threads",
        "Acquisitions per second",
        True,
    ),
    Panel(
        "32 processes,\none lock", "locks per second", "busy-hot", "Acquisitions per second", True
    ),
    Panel("32 processes,\none lock", "longest wait, ms", "busy-hot", "Longest wait, ms", False),
    Panel("1 thread,\na reused lock", "acquire + release, µs", "overview", "Free lock, µs", False),
)


def draw_bars(axes: Axes, panel: Panel, server: str) -> None:
    """Draw the locks of one server. All servers of a panel have the same scale."""
    values = panel.values(server)
    ours, *others = values
    is_ahead = ours > max(others) if panel.higher_is_better else ours < min(others)
    colors = [AHEAD if is_ahead else BEHIND] + [OTHER] * len(others)
    bars = axes.barh(LOCKS[server], values, color=colors, height=0.75)
    axes.bar_label(bars, panel.cells(server), padding=3)
    longest = max(max(panel.values(each)) for each in LOCKS)
    axes.set_xlim(0, 1.45 * longest)  # leaves room for the labels
    axes.set_ylim(len(values) - 0.5, -0.5)
    axes.set_xticks([])
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def draw_heading(axes: Axes, panel: Panel) -> None:
    direction = "higher" if panel.higher_is_better else "lower"
    caption = f"{panel.unit}\n({direction} is better)"
    axes.set_title(panel.workload, loc="left", fontsize="medium", fontweight="bold", pad=34)
    axes.text(0, 1.1, caption, transform=axes.transAxes, fontsize=9)


def main() -> None:
    # The tests compare the chart with the tables, and do not have matplotlib.
    from matplotlib import rcParams
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    rcParams["svg.fonttype"] = "none"  # Text stays text.
    rcParams["svg.hashsalt"] = "fencedlock"  # The same tables give the same file.
    # The opaque background keeps the chart legible on a dark page.
    figure = Figure(figsize=(8, 3.7), facecolor="white")
    figure.subplots_adjust(left=0.18, right=0.98, top=0.76, bottom=0.11, hspace=0.6, wspace=0.1)
    heights = [len(locks) for locks in LOCKS.values()]
    grid = figure.subplots(len(LOCKS), len(PANELS), sharey="row", height_ratios=heights)
    for server, row in zip(LOCKS, grid, strict=True):
        row[0].text(-0.03, 1.04, server, transform=row[0].transAxes, ha="right", fontweight="bold")
        for panel, axes in zip(PANELS, row, strict=True):
            draw_bars(axes, panel, server)
    for panel, axes in zip(PANELS, grid[0], strict=True):
        draw_heading(axes, panel)
    keys = [Patch(color=color, label=label) for color, label in LEGEND.items()]
    figure.legend(handles=keys, loc="lower center", ncols=len(keys), frameon=False)
    figure.savefig(CHART, metadata={"Date": None})


if __name__ == "__main__":
    main()
