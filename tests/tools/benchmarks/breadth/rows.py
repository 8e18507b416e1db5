"""All rows of the benchmark."""

from tests.tools.benchmarks.breadth import fences, locks, programs  # noqa: F401 - they add the rows
from tests.tools.benchmarks.breadth.cases import ROWS

__all__ = ["ROWS"]
