"""A plugin of pytest that measures each case. It runs in a copy of the project."""

import mmap
import os
import re
import sys
import tempfile
import time
from array import array
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support import injection
from tests.support.any_server import kinds_used_since
from tests.tools.levels import measurements, recorder

_FLAGS = pytest.StashKey[mmap.mmap]()
_OUTCOME = pytest.StashKey[str]()
_INJECTS_FAULT = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--measurements", type=Path, help="the folder for the measurements")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Begin to record. Only the processes that run tests collect them."""
    file = tempfile.NamedTemporaryFile(prefix="reached")  # noqa: SIM115
    session.config.add_cleanup(file.close)
    file.truncate(recorder.FLAGS)
    os.fchmod(file.fileno(), 0o666)  # Some tests start processes as another user.
    os.environ[recorder.VARIABLE] = file.name
    session.stash[_FLAGS] = recorder.record(str(session.config.rootpath / "fencedlock"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when != "teardown":  # The teardown kills the test's own servers.
        item.stash[_INJECTS_FAULT] = injection.expects_faults()
    if item.stash.get(_OUTCOME, "passed") == "passed":
        item.stash[_OUTCOME] = report.outcome
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    flags = item.session.stash[_FLAGS]
    flags[:] = bytes(recorder.FLAGS)
    sys.monitoring.restart_events()
    cpu_at_start = _cpu_seconds()
    started_at = time.monotonic()
    result = yield
    measurement = measurements.Measurement(
        case=item.nodeid,
        outcome=item.stash[_OUTCOME],
        cpu_seconds=_cpu_seconds() - cpu_at_start,
        seconds=time.monotonic() - started_at,
        flags=array("I", (found.start() for found in re.finditer(b"\x01", flags))),
        kinds=kinds_used_since(started_at),
        injects_fault=item.stash[_INJECTS_FAULT],
        runs_worker=bool(flags[recorder.WORKER_FLAG]),
    )
    measurements.save(measurement, item.config.getoption("measurements"))
    return result


def _cpu_seconds() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system
