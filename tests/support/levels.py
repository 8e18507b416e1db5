"""Gives each case the markers of its levels, from the two lists in ``tests/levels``.

A case that neither list names runs in CI. ``tests/tools/levels`` writes the lists. To keep them
short, a line names a file, a test of the file above it, or a case of the test above it.
"""

from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest

LISTS = Path(__file__).parents[1] / "levels"

_HEADER = "# Written by python -m tests.tools.levels. See CONTRIBUTING.md."


def function_of(case: str) -> str:
    """Return the id of a case without its parameters."""
    return case.partition("[")[0]


def file_of(case: str) -> str:
    """Return the path of the file that defines a case."""
    return case.partition("::")[0]


def format_list(cases: Iterable[str]) -> str:
    """Return the text of a list with the ids of these cases."""
    lines = [_HEADER]
    previous = ""
    for case in sorted(cases):
        file, _, name = function_of(case).partition("::")
        if file != file_of(previous):
            lines.append(file)
        if function_of(case) != function_of(previous):
            lines.append(f" {name}" if case == function_of(case) else f" {name}:")
        if case != function_of(case):
            lines.append(f"  {case.removeprefix(function_of(case))}")
        previous = case
    return "\n".join(lines) + "\n"


def parse_list(text: str) -> frozenset[str]:
    """Return the ids of the cases in the text of a list."""
    cases = set()
    file = test = ""
    for line in text.splitlines()[1:]:
        if line.startswith("  "):
            cases.add(test + line.removeprefix("  "))
        elif line.startswith(" "):
            test = f"{file}::{line.strip(' :')}"
            if not line.endswith(":"):
                cases.add(test)
        else:
            file = line
    return frozenset(cases)


@cache
def listed(level: str) -> frozenset[str]:
    """Return the cases of the level ``smoke``, or those that only the level ``release`` runs."""
    return parse_list((LISTS / f"{level}.txt").read_text(encoding="utf-8"))


def pytest_report_header(config: pytest.Config) -> list[str]:
    return [] if config.option.markexpr else ["To run only the tests of CI, add -m ci."]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only the files with smoke tests for a smoke run, which lacks most other packages."""
    if collection_path == config.rootpath / "tests/ordinary":
        return True  # It has its own packages. pytest still collects it if the command names it.
    if config.option.markexpr != "smoke":
        return None
    return None if collection_path in _smoke_paths(config.rootpath) else True


@cache
def _smoke_paths(root: Path) -> set[Path]:
    """Return the files with smoke tests, and the folders above them."""
    files = {root / file_of(case) for case in listed("smoke")}
    return files.union(*(file.parents for file in files))


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid in listed("smoke"):
        item.add_marker("smoke")
    if item.nodeid not in listed("release") and not item.get_closest_marker("alone"):
        item.add_marker("ci")
