"""Runs rules_of_time.py in a process of its own, because it replaces the clock of the library."""

import subprocess
import sys

import pytest

from tests.support.programs import ROOT

pytest.importorskip("lupa", reason="lupa is not installed")
pytest.importorskip("greenlet", reason="greenlet is not installed")
pytest.importorskip("grpc", reason="grpcio is not installed")


def test_the_rules_of_time_hold_in_the_simulation():
    # The fixtures of conftest.py would start a real client.
    command = [sys.executable, "-m", "pytest", "--noconftest", "tests/simulation/rules_of_time.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
