"""Real runs of pytest with the plugin, which write what they do to a file."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

HEAD = """
import asyncio, contextlib, datetime, os, time, pathlib, pytest
from fencedlock.testing import one_of, shared_fixture

def note(word):
    with open("notes", "a") as file:
        file.write(f"{word} {time.monotonic()}\\n")

@contextlib.contextmanager
def alone(name):
    os.mkdir(name)
    time.sleep(0.005)
    yield
    os.rmdir(name)

def meet(folder, count):
    os.makedirs(f"{folder}/{os.getpid()}", exist_ok=True)
    while len(os.listdir(folder)) < count:
        time.sleep(0.01)

many = pytest.mark.parametrize("n", range(8))
"""


class Suite:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.url = f"embedded://{folder}/locks"
        if sys.platform == "win32":  # which has no embedded server
            self.url = f"{os.environ['SUITE_LOCKS']}?namespace={folder.name}"
        self.runs: list[subprocess.Popen[str]] = []
        (folder / "notes").touch()

    def write(self, code: str) -> None:
        (self.folder / "test_it.py").write_text(HEAD + textwrap.dedent(code))

    def start(self, options: str, before: tuple[str, ...] = ()) -> subprocess.Popen[str]:
        environment = {key: value for key, value in os.environ.items() if "PYTEST" not in key}
        environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        main = "import signal, pytest; signal.signal(2, signal.default_int_handler); pytest.main()"
        plugins = ["-pfencedlock", *["-pxdist"] * ("-n" in options)]
        url = [f"--fencedlock-url={self.url}"] if self.url else []  # an option may override it
        self.runs.append(
            subprocess.Popen(
                [*before, sys.executable, "-c", main, *plugins, *url, *options.split()],
                cwd=self.folder,
                env=environment,
                stdout=subprocess.PIPE,
                text=True,
                process_group=0,
            )
        )
        return self.runs[-1]

    def run(self, options: str, code: str) -> str:
        self.write(code)
        return self.start(options).communicate()[0]

    def notes(self) -> list[str]:
        return (self.folder / "notes").read_text().split()[::2]
