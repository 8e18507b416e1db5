"""Imports CPython's own tests of locks, which some builds of Python leave out."""

import os
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

FOLDER = "cpython-tests"
"""Where in ``FENCEDLOCK_PROGRAMS`` the script ``.ci/servers`` puts the tests."""


def cpython_tests(name: str) -> ModuleType:
    """Return a module of the package ``test``.

    If it is missing, skip the calling module, unless ``.ci/servers`` should have installed it.
    """
    package = pytest.importorskip("test", reason="this Python comes without its test package")
    programs = os.environ.get("FENCEDLOCK_PROGRAMS")
    if programs and Path(programs, FOLDER).exists():
        package.__path__.append(str(Path(programs, FOLDER)))
        return import_module(f"test.{name}")
    reason = "this Python lacks its tests: set FENCEDLOCK_PROGRAMS to the output of .ci/servers"
    return pytest.importorskip(f"test.{name}", reason=reason)
