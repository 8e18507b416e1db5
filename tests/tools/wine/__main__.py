"""Runs pytest in a Windows Python, and starts on Linux the servers that its tests ask for.

Usage: python -m tests.tools.wine PYTHON.EXE [--no-linux] [pytest's arguments]

Without arguments, it runs the tests in ``SELECTION``. With ``--no-linux``, the tests get no help
from Linux, as on a real Windows machine.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
import threading
from contextlib import suppress
from multiprocessing.connection import Connection, Listener
from pathlib import Path

import pytest

from tests.support.etcd_servers import find_etcd
from tests.support.linux_host import VARIABLE, LinuxHost
from tests.support.servers import LOGS, REDIS_KINDS, ServerProcess, find_redis_server, start_server

SELECTION = (
    *("-m", "not slow", "--hypothesis-profile=brief"),
    "tests/contract",
    "tests/asyncio",
    "tests/environments/test_windows_errors.py",
    "tests/environments/test_windows_with_linux.py",
)


def main(python: str, *arguments: str) -> int:
    """Run pytest, and return its exit status."""
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    if arguments[:1] == ("--no-linux",):
        arguments = arguments[1:]
    else:
        arguments = arguments or SELECTION
        environment[VARIABLE] = json.dumps(_listen())
    workers = os.environ.get("FENCEDLOCK_WORKERS", "6")
    command = ["wine", python, "-m", "pytest", "-n", workers, *arguments]
    # Wine gives Python invalid handles for some kinds of standard streams, but never for pipes.
    output = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    try:
        return subprocess.run(
            command, input=b"", stdout=output.stdin, stderr=output.stdin, env=environment
        ).returncode
    finally:
        for process in filter(None, LOGS.values()):
            process.kill()
        with suppress(subprocess.TimeoutExpired):  # A process of a crashed worker has the pipe.
            output.communicate(timeout=5)


def _listen() -> LinuxHost:
    """Serve each connection in a thread of its own, from now on."""
    key = secrets.token_hex()
    listener = Listener(("127.0.0.1", 0), backlog=64, authkey=key.encode())

    def accept() -> None:
        while True:
            threading.Thread(target=_serve, args=(listener.accept(),), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return LinuxHost(int(listener.address[1]), key, _programs())


def _programs() -> dict[str, str]:
    programs = {"python": sys.executable}
    for kind in (*REDIS_KINDS, "etcd", "etcd35"):
        with suppress(pytest.skip.Exception):
            programs[kind] = find_redis_server(kind) if kind in REDIS_KINDS else find_etcd(kind)
    return programs


def _serve(connection: Connection) -> None:
    """Start the process of a :class:`~tests.support.linux_host.LinuxProcess`, and do its calls."""
    command, log = connection.recv()
    server = ServerProcess()
    process = start_server([_on_linux(word) for word in command], Path(_on_linux(log)))
    server.process = process
    methods = {
        "poll": process.poll,
        "wait": process.wait,
        "kill": process.kill,
        "freeze": server.freeze,
        "thaw": server.thaw,
    }
    with connection, suppress(EOFError, OSError):
        connection.send(process.pid)
        while True:
            methods[connection.recv()]()
            connection.send(process.returncode)
    server.kill()


def _on_linux(word: str) -> str:
    """Translate the Windows path at the end of a word of a command, if there is one."""

    def translate(path: re.Match[str]) -> str:
        drive = Path(os.environ["WINEPREFIX"], "dosdevices", path["drive"].lower())
        return str(drive.joinpath(*path["rest"].split("\\")).resolve())

    return re.sub(r"\b(?P<drive>[A-Z]:)\\(?P<rest>.*)", translate, word)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
