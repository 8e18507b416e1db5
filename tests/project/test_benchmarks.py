"""The benchmarks do not need the libraries that they compare fencedlock with."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.programs import ROOT

# A process of its own, because importing the benchmarks changes the levels of loggers.
SELECT_LOCKS = """
import sys

sys.modules.update(redis_lock=None, pottery=None)
from tests.tools.benchmarks import busy_service, new_names, overview

labels = overview.labels()
labels += [each.label for each in busy_service.contestants_of(busy_service.REDIS, None)]
labels += [each.label for each in new_names.pairs_with(None)]
print(labels)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run only on Linux")
def test_each_benchmark_names_a_missing_library_and_leaves_it_out() -> None:
    pytest.importorskip("psycopg", reason="psycopg is not installed")
    output = subprocess.check_output([sys.executable, "-c", SELECT_LOCKS], cwd=ROOT, text=True)
    *notices, compared = output.split("\n\n")
    assert notices == [
        "not installed, so not compared: Redis: python-redis-lock",
        "not installed, so not compared: 3 Redis servers: pottery Redlock",
        "not installed, so not compared: python-redis-lock",
        "not installed, so not compared: python-redis-lock",
    ]
    assert compared.count("redis-py Lock") == 3
    assert "python-redis-lock" not in compared
    assert "pottery" not in compared
