"""The guardian of an embedded server. It runs redis-server until the last user has left.

The first process that needs the server runs ``python guardian.py FOLDER SERVER...``. The script
uses only the standard library. It prints "ready", or a line that says why there is no server.

Each user holds a shared ``flock`` on the folder, which the kernel releases when the process dies.
The guardian waits for the exclusive one. From the first user to the last, no other server can take
the place of this one, because a server that does not know the leases would grant held locks again.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

ANSWER_SECONDS = 1.0
RESERVE_SECONDS = 2.0
"""The time to wait for an earlier server of the folder that is just ending or being restarted."""

LOOK_AGAIN_SECONDS = 0.005
_PR_SET_PDEATHSIG = 1

_SETTINGS = {
    "port": "0",
    "unixsocketperm": "700",
    "save": "",
    "appendonly": "yes",
    # Each grant is in the file before its answer is sent, so a killed server loses none. With
    # "everysec", a slow disk delays the writing. A crash of the machine ends all holders anyway.
    "appendfsync": "no",
    # Servers of any version can read commands, but only newer ones can read a snapshot.
    "aof-use-rdb-preamble": "no",
    "auto-aof-rewrite-min-size": "1mb",
    "maxmemory-policy": "noeviction",
}


def main(folder: Path, programs: list[str]) -> None:
    """Start the server, tell the caller the result, and restart the server if it crashes."""
    if os.fork():
        return  # so that no client is the parent of the guardian, which would leave a zombie
    users = os.open(folder, os.O_RDONLY)
    reserved = _reserve(folder)
    server = _start(folder, programs, reserved)
    threading.Thread(target=_end_after_last_user, args=(users,)).start()
    print("ready", flush=True)
    server.wait()
    while _has_data(folder):
        _start(folder, programs, reserved).wait()
    # The leases are forgotten. The thread keeps this process, and thereby the place of the server,
    # until all who may hold a lock have left.


def _end_after_last_user(users: int) -> None:
    fcntl.flock(users, fcntl.LOCK_EX)
    os.killpg(0, signal.SIGKILL)  # this process and the server, whose data is already in its file


def _reserve(folder: Path) -> tuple[int, int]:
    """Return open files that only one server of this path can have.

    One is a locked file in the folder. It is worthless if the folder is deleted or renamed, so on
    Linux the other one is an abstract socket, which is in no folder.
    """
    lock = os.open(folder / "server.lock", os.O_RDWR | os.O_CREAT, 0o600)
    name = socket.socket(socket.AF_UNIX)
    parent = folder.parent.resolve()
    # Containers may share the network and have folders of the same path, but on other devices.
    place = hashlib.sha256(os.fsencode(f"{parent.stat().st_dev}:{parent / folder.name}"))
    give_up_at = time.monotonic() + RESERVE_SECONDS
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if sys.platform.startswith("linux"):
                name.bind(f"\0fencedlock-{place.hexdigest()}")
        except OSError:
            if answers(folder):
                sys.exit("ready")
            if time.monotonic() >= give_up_at:
                sys.exit(
                    "an earlier server is full or hangs, or its folder or data was deleted while "
                    "it was used. Locks may still be held there: end all processes that use the "
                    "folder, then try again"
                )
            time.sleep(LOOK_AGAIN_SECONDS)
        else:
            return lock, name.detach()


def _start(folder: Path, programs: list[str], reserved: tuple[int, int]) -> subprocess.Popen[bytes]:
    """Return the first of these servers that answers. If all end instead, exit with the reason."""
    settings = {**_SETTINGS, "dir": str(folder), "unixsocket": str(folder / "redis.sock")}
    if (folder / "appendonlydir").exists():
        # Servers before Redis 7 would overlook the data there. They refuse this setting.
        settings["appenddirname"] = "appendonlydir"
    log = folder / "redis.log"
    with log.open("ab") as output:
        server = subprocess.Popen(  # noqa: S603 - the binary was found by embedded.py
            [programs[0], *(word for key in settings for word in (f"--{key}", settings[key]))],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=folder,
            pass_fds=reserved,  # so they are reserved as long as the guardian or the server lives
            preexec_fn=end_with_parent,  # noqa: PLW1509 - the other thread only waits for a lock
        )
    while not answers(folder):
        if server.poll() is not None:
            if programs[1:]:  # Redis 6 can't read what a newer server has left
                return _start(folder, programs[1:], reserved)
            said = " | ".join(log.read_text(errors="replace").splitlines()[-3:])
            sys.exit(
                f"it ended with status {server.returncode}: {said}; if it can't read the data that "
                "another, perhaps newer server has left, delete the folder when no process uses it"
            )
        time.sleep(LOOK_AGAIN_SECONDS)
    return server


def _has_data(folder: Path) -> bool:
    # Servers before Redis 7 have the second file.
    data = ("appendonlydir/appendonly.aof.manifest", "appendonly.aof")
    return any((folder / name).exists() for name in data)


def end_with_parent() -> None:
    """Have the kernel kill this process when its parent dies, however it dies.

    This works on Linux only. Elsewhere the process lives on.
    """
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    except (OSError, AttributeError):
        pass


def answers(folder: Path) -> bool:
    """Return True if the server of the folder has loaded its data and answers commands."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(ANSWER_SECONDS)
        try:
            probe.connect(str(folder / "redis.sock"))
            probe.sendall(b"PING\r\n")
            return probe.recv(64).startswith(b"+PONG")
        except OSError:
            return False


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
