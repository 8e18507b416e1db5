"""Measures semaphores, readers, statistics, memory://, pytest markers and ``fencedlock run``."""

from __future__ import annotations

import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import fencedlock
from tests.tools.benchmarks.tables import Table, ratio

TESTS = """
import filelock, pytest
@pytest.fixture
def file():
    with filelock.FileLock("lock"):
        yield
{mark}
@pytest.mark.parametrize("n", range({count}))
def test_it(n): pass
"""
CLOCK = """
import time
times = []
def pytest_runtest_logstart(): times.append(time.perf_counter())
def pytest_terminal_summary(): print("took", times and times[-1] - times[-201])
def pytest_xdist_node_collection_finished(): times[:] = [time.perf_counter()]
"""


def in_turns(name: str, title: str, ways: Mapping[str, Callable[[], float]], rounds: int) -> Table:
    """Return the median time of each way, also as a multiple of the first one's."""
    columns = list(zip(*[[way() for way in ways.values()] for _ in range(rounds)], strict=True))
    rows = [
        [label, f"{1e6 * statistics.median(times):.1f}", ratio(times, columns[0])]
        for label, times in zip(ways, columns, strict=True)
    ]
    return Table(name, [title, "Time, µs", "Time relative to the first row"], rows)


def cycle(lock: Any) -> float:
    began = time.perf_counter()
    for _ in range(100):
        lock.acquire()
        lock.release()
    return (time.perf_counter() - began) / 100


def command(*words: str) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, *words], check=True)
    return time.perf_counter() - began


def suite(mark: str, *, with_plugin: bool = False, count: int = 200) -> float:
    """Return the seconds for each of the last 200 of so many tests."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test_it.py").write_text(TESTS.format(mark=mark, count=count))
        Path(folder, "conftest.py").write_text(CLOCK)
        words = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-pxdist", "-n4"]
        if with_plugin:
            words += ["-pfencedlock", f"--fencedlock-url=embedded://{folder}/locks"]
        output = subprocess.check_output(words, cwd=folder, text=True)
        return float(re.findall(r"took (\S+)", output)[0]) / 200


def measure(url: str, rounds: int) -> list[Table]:
    plain, counted = fencedlock.connect(url), fencedlock.connect(url)
    counted.statistics()
    free = {
        "RLock": fencedlock.RLock("a", client=plain),
        "with statistics": fencedlock.RLock("b", client=counted),
        "a permit": fencedlock.Semaphore("c", 4, client=plain),
        "a reader": fencedlock.RWLock("d", client=plain).read,
    }
    here = {
        "threading.RLock": threading.RLock(),
        "memory://": fencedlock.RLock("a", client=fencedlock.connect("memory://")),
    }
    run = ("-m", "fencedlock", "run", "--url", url, "x", "--", "true")
    commands = {
        "import redis": partial(command, "-c", "import redis"),
        "fencedlock run x -- true": partial(command, *run),
    }
    file, mark = "@pytest.mark.usefixtures('file')", "@pytest.mark.fencedlock('benchmark')"
    suites = {
        "without the plugin": partial(suite, ""),
        "unmarked": partial(suite, "", with_plugin=True),
        "marked": partial(suite, mark, with_plugin=True),
        "filelock": partial(suite, file),
    }
    return [
        *(
            in_turns(
                name,
                "acquire and release",
                {label: partial(cycle, lock) for label, lock in locks.items()},
                30 * rounds,
            )
            for name, locks in (("extras-free", free), ("extras-memory", here))
        ),
        in_turns("extras-run", "a whole process", commands, 2 * rounds),
        in_turns("extras-marks", "each of 200 empty tests on 4 workers", suites, rounds),
        in_turns(
            "extras-marks-later",
            "the same after 800 tests",
            {label: partial(way, count=1000) for label, way in suites.items()},
            rounds,
        ),
    ]
