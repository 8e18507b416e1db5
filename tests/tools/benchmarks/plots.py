"""Draws the benchmark tables as SVG charts."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

import matplotlib as mpl
import matplotlib.pyplot as plt

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "fencedlock"  # makes the same file from the same figures

_OURS, _OTHERS = "#1f6feb", "#9aa4b2"


def bars(file: Path, title: str, unit: str, rounds: Mapping[str, Sequence[float]]) -> None:
    """Draw a bar for the median of each one's rounds, with their span. Ours have another colour."""
    figure, axes = plt.subplots(figsize=(8, 0.6 + 0.36 * len(rounds)))
    labels = list(rounds)[::-1]
    colours = [_OURS if "fencedlock" in label else _OTHERS for label in labels]
    medians = [statistics.median(rounds[label]) for label in labels]
    low = [median - min(rounds[label]) for label, median in zip(labels, medians, strict=True)]
    high = [max(rounds[label]) - median for label, median in zip(labels, medians, strict=True)]
    axes.barh(labels, medians, color=colours, xerr=[low, high], ecolor="#57606a", capsize=2)
    for row, (median, above) in enumerate(zip(medians, high, strict=True)):
        axes.text(median + above, row, f"  {median:,.0f}", va="center", fontsize=9)
    axes.margins(x=0.1)
    axes.set_title(title, loc="left", fontsize=10)
    axes.set_xlabel(unit)
    axes.spines[["top", "right"]].set_visible(False)
    figure.tight_layout()
    figure.savefig(file, metadata={"Date": None})
    plt.close(figure)
