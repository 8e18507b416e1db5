"""Checks the installed plugin under an old pytest: ``tox run -e pytest8``.

This is a script, because the project's own tests need a new pytest.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

UNUSED = "def test_it(): pass"
MARKED = "import pytest\n@pytest.mark.fencedlock('db')\ndef test_it(): pass"
SHARING = """
from fencedlock.testing import shared_fixture
server = shared_fixture(lambda: 1, name="server")
def test_it(server): pass
"""
CHOOSING = """
from fencedlock.testing import one_of
database = one_of("db", [1, 2], scope="session")
def test_it(database): pass
"""
WITH_CLIENT = """
import fencedlock
def test_it(fencedlock_client):
    assert fencedlock.default_client() is fencedlock_client
"""


def output_of(code: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test_it.py").write_text(code)
        command = [sys.executable, "-m", "pytest", "--fencedlock-url=memory://"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.stdout + done.stderr


if __name__ == "__main__":
    is_supported = int(pytest.__version__.partition(".")[0]) >= 9
    outcome = "1 passed" if is_supported else "upgrade to pytest 9"
    cases = {
        UNUSED: "1 passed",
        WITH_CLIENT: "1 passed",
        MARKED: outcome,
        SHARING: outcome,
        CHOOSING: outcome,
    }
    for code, expected in cases.items():
        output = output_of(code)
        assert expected in output, output
    print(f"{len(cases)} passed, 0 failed")
