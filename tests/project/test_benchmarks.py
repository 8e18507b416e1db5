"""The benchmarks run, and do not need the libraries that they compare fencedlock with."""

import subprocess
import sys
from importlib.util import find_spec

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

SMALL_RUSH = """
from tests.tools.benchmarks import rush

for contestant in rush.Contestant("ours", rush.OURS, 60), rush.PEER:
    result = rush.run("redis", contestant, seconds=0, customers=3)
    print(rush.cells([result], [result])[0])
"""

FULL_RUSH = """
import sys
from tests.tools.benchmarks import rush

result = rush.run(sys.argv[1], rush.Contestant("ours", rush.OURS, 0.2), seconds=1)
print({outcome.failure for outcome in result.outcomes})
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run only on Linux")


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


@pytest.fixture
def _web_server() -> None:
    for package in ("flask", "gevent", "gunicorn", "psycopg"):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")


@pytest.mark.usefixtures("_web_server")
def test_a_small_rush_serves_each_customer_with_both_locks() -> None:
    output = subprocess.check_output([sys.executable, "-c", SMALL_RUSH], cwd=ROOT, text=True)
    assert output.splitlines() == ["0 of 3", "0 of 3"]


OTHER_RUSHES = [
    pytest.param(family, marks=pytest.mark.alone)
    for family in ("postgresql", "etcd", "sentinel", "cluster", "quorum")
]


@pytest.mark.usefixtures("_web_server")
@pytest.mark.parametrize("family", ["redis", *OTHER_RUSHES])
def test_no_request_of_a_full_rush_fails(family: str) -> None:
    command = [sys.executable, "-c", FULL_RUSH, family]
    assert subprocess.check_output(command, cwd=ROOT, text=True).strip() == "{None}"
