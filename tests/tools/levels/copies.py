"""A copy of the project, in which tests run while the checkout stays as it is."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.support.levels import file_of
from tests.support.programs import ROOT, kill_group

WORKERS = os.environ.get("FENCEDLOCK_WORKERS", "6")

_LONGEST_LIMIT_SECONDS = 960
"""No case may take longer. See ``faulthandler_timeout`` in pyproject.toml."""

_START_SECONDS = 60
"""How long pytest may take to start, or to end."""


class Copy:
    """The files that git does not ignore, as they are now, in another folder.

    What pytest prints there is appended to a log beside that folder.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.log = folder.with_suffix(".log")
        shutil.rmtree(folder, ignore_errors=True)
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
            if (ROOT / name).is_file():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, folder / name)

    def collect(self, python: str = sys.executable) -> list[str]:
        """Return the cases that this Python can import, except for those that must run alone."""
        options = ["--collect-only", "-qq", "-m", "not alone"]
        outcomes = self._pytest(python, options, _LONGEST_LIMIT_SECONDS)
        return [case for case, outcome in outcomes.items() if outcome == "collected"]

    def run(
        self, limits: Mapping[str, float | None], *options: str, python: str = sys.executable
    ) -> dict[str, str]:
        """Run cases in this order, each with its limit in seconds. Return the outcomes.

        The result lacks the cases that have not run. It names a file that could not be imported.
        """
        if not limits:
            return {}
        longest = max(seconds or _LONGEST_LIMIT_SECONDS for seconds in limits.values())
        with tempfile.NamedTemporaryFile("w") as cases:
            json.dump(limits, cases)
            cases.flush()
            files = sorted(set(map(file_of, limits)))
            selection = [f"--cases={cases.name}", "--all-combinations", *files]
            return self._pytest(python, [*options, *selection], longest + _START_SECONDS)

    def _pytest(self, python: str, options: list[str], silent_seconds: float) -> dict[str, str]:
        """Run pytest until it ends, or until it has reported nothing for this long."""
        environment = os.environ | {"PYTHONPATH": str(self.folder)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Each child would compile again.
        with tempfile.NamedTemporaryFile("r") as outcomes, self.log.open("a") as log:
            command = [python, "-m", "pytest", "-q", "--tb=short", "--hypothesis-profile=brief"]
            command += ["-ptests.tools.levels.running", f"--outcomes={outcomes.name}", *options]
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdout=log, stderr=log, process_group=0
            )
            try:
                _wait_while_it_reports(process, Path(outcomes.name), silent_seconds)
            finally:
                kill_group(process.pid)  # with the servers that it has left
                process.wait()
            return dict(map(json.loads, outcomes))


def _wait_while_it_reports(process: subprocess.Popen[bytes], file: Path, seconds: float) -> None:
    while process.poll() is None and time.time() < file.stat().st_mtime + seconds:
        with suppress(subprocess.TimeoutExpired):
            process.wait(1)
