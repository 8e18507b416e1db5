"""The benchmark of all features runs, and sorts its table. No time is asserted."""

import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.programs import ROOT

COMMAND = [sys.executable, "-m", "tests.tools.benchmarks.breadth", "--seconds=0"]

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run only on Linux"),
    pytest.mark.skipif(
        not all(map(find_spec, ["psutil", "psycopg", "trustme"])),
        reason="a package of the benchmarks is not installed",
    ),
]


def run(*arguments: str) -> str:
    return subprocess.check_output([*COMMAND, *arguments], cwd=ROOT, text=True)


def rows_of(output: str) -> list[list[str]]:
    lines = [line.strip("|").split("|") for line in output.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line] for line in lines]


def test_the_selected_rows_of_two_checkouts_are_printed_with_the_worst_first(
    tmp_path: Path,
) -> None:
    shutil.copytree(ROOT / "fencedlock", tmp_path / "fencedlock")
    output = run("^RLock: 1 .*Redis", "^MonotonicFence: 1 ", f"--against={tmp_path}")
    headings, *rows = rows_of(output)
    assert headings[2] == "ratio"
    assert headings[3].startswith("ratio of ")
    assert {row[0] for row in rows} == {"RLock: 1 at once, on Redis", "MonotonicFence: 1 resources"}
    assert float(rows[0][2]) >= float(rows[1][2])


def test_each_command_has_a_row() -> None:
    usage = subprocess.check_output([sys.executable, "-m", "fencedlock", "--help"], text=True)
    commands = re.findall(r"^    (\w+)  +\w", usage, re.MULTILINE)
    assert "doctor" in commands
    assert set(re.findall(r"^fencedlock (\w+)", run("--list"), re.MULTILINE)) == set(commands)
