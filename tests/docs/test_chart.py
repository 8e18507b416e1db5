"""The chart on the benchmarks page matches the tables in ``docs/speed``."""

import re

from tests.tools.benchmarks.chart import CHART, LOCKS, PANELS


def test_the_chart_shows_the_figures_of_the_published_tables() -> None:
    drawn = re.findall(r">([\d,.]+)</text>", CHART.read_text("utf-8"))
    published = [cell for server in LOCKS for panel in PANELS for cell in panel.cells(server)]
    assert drawn == published, "draw the chart again with: tox run -e chart"
