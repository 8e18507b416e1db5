"""Runs ``python -m tests.tools.simulation`` for the tests."""

import os
import subprocess
import sys

from tests.support.programs import ROOT


def simulation(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run simulations in a process of their own, because they replace the clock of the library."""
    return subprocess.run(
        [sys.executable, "-m", "tests.tools.simulation", *arguments],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
