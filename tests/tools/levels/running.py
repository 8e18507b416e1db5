"""A plugin of pytest that runs the cases that a file names, and writes down their outcomes."""

import json
import os
from pathlib import Path

import pytest


class _Outcomes:
    """Appends each outcome to a file at once, because a planted fault can end the process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._so_far: dict[str, str] = {}

    def _write(self, case: str, outcome: str) -> None:
        with self._path.open("a") as file:
            print(json.dumps([case, outcome]), file=file)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._write(report.nodeid, "failed")

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if session.config.option.collectonly:
            for item in session.items:
                self._write(item.nodeid, "collected")

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._so_far[nodeid] = "passed"
        self._write(nodeid, "failed")  # This remains if the case never ends.

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._so_far[report.nodeid] == "passed" or report.failed:
            self._so_far[report.nodeid] = report.outcome

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._write(nodeid, self._so_far[nodeid])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cases", type=Path, help="a JSON file with the time limit of each case")
    parser.addoption("--outcomes", type=Path, help="the file for the outcome of each case")


def pytest_configure(config: pytest.Config) -> None:
    if "PYTEST_XDIST_WORKER" not in os.environ:
        config.pluginmanager.register(_Outcomes(config.getoption("outcomes")))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the named cases, in the order of the file. A limit of null leaves the usual one."""
    if config.getoption("cases") is None:
        return
    limits = json.loads(config.getoption("cases").read_text())
    collected = {item.nodeid: item for item in items}
    items[:] = [collected[case] for case in limits if case in collected]
    for item in items:
        if seconds := limits[item.nodeid]:
            item.add_marker(pytest.mark.timeout(seconds), append=False)
