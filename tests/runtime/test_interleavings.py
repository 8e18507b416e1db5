"""Threads of one client do no harm to each other, whatever the order of their steps."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig

import pytest

from tests.support.programs import ROOT

pytest.importorskip("frontrun", reason="frontrun is not installed")


@pytest.mark.slow
def test_any_order_of_steps_is_right() -> None:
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
