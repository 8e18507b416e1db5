"""Runs ``interleavings.py``, which checks shared client state in every thread interleaving."""

import shutil
import subprocess
import sys
import sysconfig

import pytest

from tests.support.programs import ROOT

pytest.importorskip("frontrun", reason="frontrun is not installed")


@pytest.mark.timeout(900)  # It computes for 30 s, and gets a tenth of a core beside other tests.
def test_invariants_hold_in_every_thread_interleaving() -> None:
    program = shutil.which("frontrun", path=sysconfig.get_path("scripts"))
    assert program is not None
    done = subprocess.run(
        [program, sys.executable, "-m", "tests.runtime.interleavings"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
