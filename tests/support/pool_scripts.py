"""Runs a script that starts a pool of worker processes."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent, indent

import pytest

from tests.support.servers import RedisServer

TASKS = """
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
import fencedlock

URL = os.environ["TEST_URL"]
context = multiprocessing.get_context(os.environ["TEST_METHOD"])
lock = fencedlock.RLock(os.environ["TEST_NAME"])

def attempt():
    try:
        if not lock.acquire(blocking=False):
            return "busy"
    except fencedlock.ConfigurationError as error:
        return str(error)
    lock.release()
    return "acquired"

def in_worker(function, *arguments, **options):
    with ProcessPoolExecutor(1, context, **options) as pool:
        return pool.submit(function, *arguments).result()

def contend(function=attempt, *arguments, **options):
    with lock:
        print(in_worker(function, *arguments, **options))

def use_memory():
    fencedlock.configure("memory://")

def use_shop():
    fencedlock.configure(URL, namespace="shop")
"""


class Script:
    """A script that can use everything in ``TASKS``. By default, ``FENCEDLOCK_URL`` is set."""

    def __init__(self, folder: Path, url: str, name: str) -> None:
        self.folder = folder
        self.variables = {**os.environ, "FENCEDLOCK_URL": url, "TEST_URL": url, "TEST_NAME": name}
        self.log = ""
        (folder / "tasks.py").write_text(TASKS)

    def run(self, method: str, main: str, *, at_import: str = "") -> str:
        """Run the script with a start method, and return what it has printed."""
        body = indent(dedent(main), "    ")
        source = f"from tasks import *\n{dedent(at_import)}\nif __name__ == '__main__':\n{body}"
        return self.run_source(method, source)

    def run_source(self, method: str, source: str) -> str:
        (self.folder / "main.py").write_text(source)
        done = subprocess.run(
            [sys.executable, "main.py"],
            cwd=self.folder,
            env={**self.variables, "TEST_METHOD": method},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        self.log = done.stderr
        return done.stdout.strip()


@pytest.fixture
def script(tmp_path: Path, server: RedisServer, name: str) -> Script:
    return Script(tmp_path, server.url, name)
