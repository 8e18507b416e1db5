"""All rows of the benchmark. Importing a module of cases adds its rows."""

from tests.tools.benchmarks.breadth import bystanders, fences, locks, programs  # noqa: F401
from tests.tools.benchmarks.breadth.cases import ROWS

__all__ = ["ROWS"]
