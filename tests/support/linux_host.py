"""Processes that tests under Wine start on the Linux around it, because Windows has no Redis.

Each process has a connection of its own to ``python -m tests.tools.wine``, which carries out the
calls, and kills the process when the connection closes.
"""

from __future__ import annotations

import json
import os
import threading
from multiprocessing.connection import Client
from pathlib import Path
from typing import NamedTuple, Self

VARIABLE = "FENCEDLOCK_LINUX_HOST"
"""The environment variable that describes the host, in JSON."""


class LinuxHost(NamedTuple):
    """Where the Linux side listens, and which programs it offers."""

    port: int
    key: str
    programs: dict[str, str]
    """The path of the program of each kind of server, and of "python"."""


HOST = LinuxHost(*json.loads(os.environ[VARIABLE])) if VARIABLE in os.environ else None

LINUX_PROGRAMS = HOST.programs if HOST else {}


class LinuxProcess:
    """The part of :class:`subprocess.Popen` that tests use, for a process of the Linux side."""

    def __init__(self, command: list[str], log: Path) -> None:
        assert HOST is not None
        self._mutex = threading.Lock()
        """Held from a request until its response."""
        self._connection = Client(("127.0.0.1", HOST.port), authkey=HOST.key.encode())
        self._connection.send((command, str(log)))
        self.pid: int = self._connection.recv()
        self.returncode: int | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.wait()

    def poll(self) -> int | None:
        return self._call("poll")

    def wait(self) -> int | None:
        return self._call("wait")

    def kill(self) -> None:
        self._call("kill")

    def suspend(self) -> None:
        self._call("freeze")

    def resume(self) -> None:
        self._call("thaw")

    def _call(self, method: str) -> int | None:
        """Call a method of the process unless it has ended. Return its exit status, if any."""
        with self._mutex:
            if self.returncode is None:
                self._connection.send(method)
                self.returncode = self._connection.recv()
            if self.returncode is not None:
                self._connection.close()
            return self.returncode
