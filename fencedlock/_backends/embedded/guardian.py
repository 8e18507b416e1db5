"""The guardian process of an embedded server, which runs redis-server until the last user has left.

The first process that needs the server runs ``python guardian.py FOLDER SERVER...``. The script
uses only the standard library. It prints "ready", or one line that says why there is no server.

Each user holds a shared ``flock`` on the folder, which the kernel releases when the process dies.
The guardian waits for the exclusive lock. As long as there are users, the guardian also keeps any
other server from starting, because a server that does not know the leases would grant held locks.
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

PING_TIMEOUT_SECONDS = 1.0
RESERVE_SECONDS = 2.0
"""How long to wait for a previous server of the folder that is stopping or restarting."""

POLL_SECONDS = 0.005
_PR_SET_PDEATHSIG = 1

_SETTINGS = {
    "port": "0",
    "unixsocketperm": "700",
    "save": "",
    "appendonly": "yes",
    # With "no", each grant is written to the file before the response is sent, so a killed server
    # loses no grant. With "everysec", a slow disk would delay the write. An fsync is not needed,
    # because a crash of the machine also ends all holders.
    "appendfsync": "no",
    # Every server version can read a log of commands, but only newer ones can read a snapshot.
    "aof-use-rdb-preamble": "no",
    "auto-aof-rewrite-min-size": "1mb",
    "maxmemory-policy": "noeviction",
}


def main(folder: Path, programs: list[str]) -> None:
    """Start the server, report the result to the caller, and restart the server if it crashes."""
    if os.fork():
        # The client must not be the guardian's parent, or the guardian would become a zombie.
        return
    users = os.open(folder, os.O_RDONLY)
    reserved = _reserve(folder)
    server = _start(folder, programs, reserved)
    threading.Thread(target=_end_after_last_user, args=(users,)).start()
    print("ready", flush=True)
    server.wait()
    while _has_data(folder):
        _start(folder, programs, reserved).wait()
    # The data, and with it the leases, is lost. The thread keeps this process and its reservation
    # alive until every process that may hold a lock has left.


def _end_after_last_user(users: int) -> None:
    fcntl.flock(users, fcntl.LOCK_EX)
    # This kills the guardian and the server. The server's data is already in its file.
    os.killpg(0, signal.SIGKILL)


def _reserve(folder: Path) -> tuple[int, int]:
    """Reserve the folder for one server, and return the descriptors that hold the reservation.

    The first descriptor is a locked file in the folder. That lock is useless if the folder is
    deleted or renamed, so on Linux the second one is an abstract socket, which has no file.
    """
    lock = os.open(folder / "server.lock", os.O_RDWR | os.O_CREAT, 0o600)
    name = socket.socket(socket.AF_UNIX)
    parent = folder.parent.resolve()
    # Containers may share a network namespace and have the same path on different devices.
    digest = hashlib.sha256(os.fsencode(f"{parent.stat().st_dev}:{parent / folder.name}"))
    give_up_at = time.monotonic() + RESERVE_SECONDS
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if sys.platform.startswith("linux"):
                name.bind(f"\0fencedlock-{digest.hexdigest()}")
        except OSError:
            if is_responding(folder):
                sys.exit("ready")
            if time.monotonic() >= give_up_at:
                sys.exit(
                    "an earlier server is full or hangs, or its folder or data was deleted while "
                    "it was used. Locks may still be held there: end all processes that use the "
                    "folder, then try again"
                )
            time.sleep(POLL_SECONDS)
        else:
            return lock, name.detach()


def _start(folder: Path, programs: list[str], reserved: tuple[int, int]) -> subprocess.Popen[bytes]:
    """Start the first of these programs that works. If none does, exit with the reason."""
    settings = {**_SETTINGS, "dir": str(folder), "unixsocket": str(folder / "redis.sock")}
    if (folder / "appendonlydir").exists():
        # Servers before Redis 7 would ignore the data there. This setting makes them refuse to
        # start.
        settings["appenddirname"] = "appendonlydir"
    command = [programs[0]]
    for key, value in settings.items():
        command += [f"--{key}", value]
    log = folder / "redis.log"
    with log.open("ab") as output:
        server = subprocess.Popen(  # noqa: S603 - the binary was found by server.py
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=folder,
            pass_fds=reserved,  # The reservation lasts while the guardian or the server is alive.
            preexec_fn=end_with_parent,  # noqa: PLW1509 - the other thread only waits for a lock
        )
    while not is_responding(folder):
        if server.poll() is not None:
            if programs[1:]:  # Redis 6 cannot read the data of a newer server.
                return _start(folder, programs[1:], reserved)
            log_tail = " | ".join(log.read_text(errors="replace").splitlines()[-3:])
            sys.exit(
                f"it ended with status {server.returncode}: {log_tail}; if it can't read the data "
                "that another, perhaps newer server has left, delete the folder when no process "
                "uses it"
            )
        time.sleep(POLL_SECONDS)
    return server


def _has_data(folder: Path) -> bool:
    # Servers before Redis 7 write the second file.
    data = ("appendonlydir/appendonly.aof.manifest", "appendonly.aof")
    return any((folder / name).exists() for name in data)


def end_with_parent() -> None:
    """Ask the kernel to kill this process when its parent dies, for whatever reason.

    This works only on Linux. On other systems the process outlives its parent.
    """
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    except (OSError, AttributeError):
        pass


def is_responding(folder: Path) -> bool:
    """Return True if the server of the folder has loaded its data and responds to commands."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(PING_TIMEOUT_SECONDS)
        try:
            probe.connect(str(folder / "redis.sock"))
            probe.sendall(b"PING\r\n")
            return probe.recv(64).startswith(b"+PONG")
        except OSError:
            return False


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
