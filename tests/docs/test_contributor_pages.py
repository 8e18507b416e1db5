"""The commands on the pages for contributors run in a clone of the repository."""

import shlex
import subprocess
import sys

import pytest

from tests.docs.pages import DOCS, named_block
from tests.support.programs import ROOT
from tests.support.servers import has_redis_server

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


def run_block(page: str, name: str, status: int = 0) -> str:
    """Run a ``python -m`` command in the root of the repository, and return its output."""
    _, *arguments = shlex.split(named_block(DOCS / page, name))
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout


def test_the_model_search_visits_the_documented_number_of_states() -> None:
    assert "8,261 states" in run_block("faults.rst", "search-a-model")


def test_a_search_without_a_rule_prints_the_steps_to_a_violation() -> None:
    output = run_block("faults.rst", "print-a-trace", status=1)
    assert "  1. " in output
    assert "the lock is held for a, which is over" in output


def test_the_fault_injection_finds_no_violation() -> None:
    if not has_redis_server("redis"):
        pytest.skip("redis-server is not installed")
    run_block("faults.rst", "inject-faults")


def test_the_simulation_finds_no_violation() -> None:
    pytest.importorskip("lupa", reason="lupa is not installed")
    pytest.importorskip("greenlet", reason="greenlet is not installed")
    run_block("faults.rst", "simulate")
