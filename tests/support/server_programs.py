"""Finds the builds of servers that ``FENCEDLOCK_PROGRAMS`` supplies, and reads their versions.

The tests take each kind of lock server from ``$FENCEDLOCK_PROGRAMS/<kind>/bin`` if that folder
exists, and otherwise from a wheel or from the system.
"""

import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest


def programs_folder() -> Path | None:
    """Return the folder that the variable names, or None if the variable is unset or empty."""
    value = os.environ.get("FENCEDLOCK_PROGRAMS")
    if not value:
        return None
    folder = Path(value)
    if not (folder.is_absolute() and folder.is_dir()):  # Tests change their working directory.
        raise pytest.UsageError(
            f"FENCEDLOCK_PROGRAMS is {value!r}, which is not the absolute path of a folder: "
            "unset it, or set it to the output of .ci/servers"
        )
    return folder


def supplied_program(kind: str, name: str) -> str | None:
    """Return the path of a program of this kind of server, or None if the kind is not supplied.

    An incomplete folder is an error, because a fallback would silently test another build.
    """
    programs = programs_folder()
    if programs is None or not (folder := programs / kind / "bin").exists():
        return None
    found = shutil.which(name, path=folder)
    if found is None:
        raise pytest.UsageError(
            f"FENCEDLOCK_PROGRAMS supplies {kind}, but {folder} has no executable {name}: "
            "add the program, or remove that folder"
        )
    return found


@cache
def version_of(program: str) -> tuple[int, ...]:
    """Return the numbers of the version that a server's program reports."""
    output = subprocess.check_output([program, "--version"], text=True, timeout=60)
    found = re.search(r"\d+(\.\d+)*", output)
    return tuple(map(int, found[0].split("."))) if found else ()


def find_uwsgi() -> str:
    """Return the path of uwsgi. Skip the test if uWSGI is missing or does not start."""
    found = Path(sys.prefix, "bin", "uwsgi")
    if not found.exists():
        pytest.skip(
            "uWSGI is not installed: pip install pyuwsgi, or, where there is no wheel and a "
            "compiler, uwsgi"
        )
    works = subprocess.run([found, "--version"], capture_output=True, text=True, check=False)
    if works.returncode != 0:
        pytest.skip(f"uWSGI does not start here: {works.stderr[-200:]}")
    return str(found)
