"""The guardian process of an embedded server, which runs redis-server until the last user has left.

The first process that needs the server runs ``python guardian.py FOLDER SERVER...``. The script
uses only the standard library. It prints "ready", or one line that says why there is no server.
That line begins with "refused: " if trying again would not help.

Each user holds a shared ``flock`` on the folder, which the kernel releases when the process dies.
The guardian waits for the exclusive lock. As long as there are users, the guardian also keeps any
other server from starting, because a server that does not know the leases would grant held locks.
"""

import ctypes
import errno
import hashlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

assert sys.platform != "win32" or not TYPE_CHECKING  # Type checkers skip the rest on Windows.
if sys.platform != "win32":
    import fcntl

REFUSED = "refused: "
UNWRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOSPC, errno.EDQUOT)

PING_TIMEOUT_SECONDS = 1.0
RESERVE_SECONDS = 2.0
"""How long to wait for a previous server of the folder that is stopping or restarting."""

TOUCH_SECONDS = 3600.0
"""How often the files are marked as used. Cleaners of /tmp delete files after a day or more."""

POLL_SECONDS = 0.005
_BYTES_PER_USER = 1 << 30
_PR_SET_PDEATHSIG = 1

NAME_WRITABLE_FOLDER = (
    "choose a folder that this user can write to (in a container, on a volume), for example "
    "embedded:///data/locks"
)
_EARLIER_SERVER = (
    "an earlier server for this folder still runs but does not respond (it is overloaded or "
    "hung, or its files were deleted). Stop all processes that use the folder, then try again"
)
_OTHER_TMP = (
    f"{REFUSED}this user already runs an embedded server in a /tmp that this process can't see "
    "(as with systemd's PrivateTmp). Give all processes the same folder outside /tmp, for "
    "example embedded:///var/lib/myapp/locks"
)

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


def default_folder() -> Path:
    """Return the folder for ``embedded://`` without a path.

    It depends only on the user id. A shell, a cron job and a service have different environment
    variables, and must still find the same server.
    """
    return Path(f"/tmp/fencedlock-{os.geteuid()}")  # noqa: S108 - server.py checks the owner


def main(folder: Path, programs: list[str]) -> None:
    """Start the server, report the result to the caller, and restart the server if it crashes."""
    if os.fork():
        # The client must not be the guardian's parent, or the guardian would become a zombie.
        return
    users = os.open(folder, os.O_RDONLY)
    if folder == default_folder():
        _reserve_host(folder)
    try:
        reserved = _reserve(folder)
        server = _start(folder, programs, reserved)
    except OSError as error:
        if error.errno not in UNWRITABLE or error.filename in programs:
            raise
        sys.exit(f"{REFUSED}{error.strerror}: {NAME_WRITABLE_FOLDER}")
    threading.Thread(target=_keep_from_cleaners, args=(folder,), daemon=True).start()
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


def _keep_from_cleaners(folder: Path) -> None:
    """Touch all files regularly, because many are never written while the server needs them."""
    while True:
        for path in (folder, *folder.glob("*"), *folder.glob("appendonlydir/*")):
            with suppress(OSError):  # The server replaces files when it rewrites its log.
                os.utime(path)
        time.sleep(TOUCH_SECONDS)


def _reserve_host(folder: Path) -> None:
    """Exit if the user has a default server in another /tmp, as under systemd's ``PrivateTmp``.

    Such servers share only the root directory. Each user has a range of its bytes, in which a
    guardian locks the byte that stands for its /tmp until it ends. A directory takes only shared
    locks, so a guardian locks first and then looks for others. Of two, at least one sees the other.

    An abstract socket would not do: a service with ``PrivateNetwork=yes`` would not see it.
    """
    first_byte = os.geteuid() * _BYTES_PER_USER
    tmp = folder.parent.stat()
    own_byte = first_byte + hash((tmp.st_dev, tmp.st_ino)) % _BYTES_PER_USER
    give_up_at = time.monotonic() + RESERVE_SECONDS
    with suppress(OSError):  # A sandbox or a file system may not allow this lock.
        root = os.open("/", os.O_RDONLY)
        while True:
            fcntl.lockf(root, fcntl.LOCK_SH, 1, own_byte)
            other_byte = _locked_byte(root, first_byte)
            if other_byte is None:
                return
            fcntl.lockf(root, fcntl.LOCK_UN)
            if other_byte == own_byte and is_responding(folder):
                sys.exit("ready")
            if time.monotonic() >= give_up_at:
                sys.exit(_EARLIER_SERVER if other_byte == own_byte else _OTHER_TMP)
            time.sleep(POLL_SECONDS)


def _locked_byte(descriptor: int, first_byte: int) -> int | None:
    """Return the start of a lock that another process has in a user's range, or None."""
    # The fields of "struct flock" have a different order on macOS and BSD.
    if sys.platform == "linux":
        query = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, first_byte, _BYTES_PER_USER, 0)
        kind, _, start = struct.unpack_from("hhq", fcntl.fcntl(descriptor, fcntl.F_GETLK, query))
    else:
        query = struct.pack("qqihh8x", first_byte, _BYTES_PER_USER, 0, fcntl.F_WRLCK, os.SEEK_SET)
        reply = fcntl.fcntl(descriptor, fcntl.F_GETLK, query)
        start, _, _, kind = struct.unpack_from("qqih", reply)
    return None if kind == fcntl.F_UNLCK else int(start)


def _abstract_name(folder: Path) -> str:
    parent = folder.parent.resolve()
    # Containers may share a network namespace and have the same path on different devices.
    digest = hashlib.sha256(os.fsencode(f"{parent.stat().st_dev}:{parent / folder.name}"))
    return f"\0fencedlock-{digest.hexdigest()}"


def _reserve(folder: Path) -> tuple[int, int]:
    """Reserve the folder for one server, and return the descriptors that hold the reservation.

    The first descriptor is a locked file in the folder. That lock is useless if the folder is
    deleted or renamed, so on Linux the second one is an abstract socket, which has no file.
    """
    lock = os.open(folder / "server.lock", os.O_RDWR | os.O_CREAT, 0o600)
    name = socket.socket(socket.AF_UNIX)
    give_up_at = time.monotonic() + RESERVE_SECONDS
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if sys.platform.startswith("linux"):
                name.bind(_abstract_name(folder))
        except OSError:
            if is_responding(folder):
                sys.exit("ready")
            if time.monotonic() >= give_up_at:
                sys.exit(_EARLIER_SERVER)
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
            env={**os.environ, "LC_ALL": "C"},  # Redis 8 does not start with an unknown locale.
            pass_fds=reserved,  # The reservation lasts while the guardian or the server is alive.
            preexec_fn=end_with_parent,  # noqa: PLW1509 - the other threads only wait
        )
    while not is_responding(folder):
        if server.poll() is not None:
            if programs[1:]:  # Redis 6 cannot read the data of a newer server.
                return _start(folder, programs[1:], reserved)
            if not os.statvfs(folder).f_bavail:
                sys.exit(f"{REFUSED}No space left on device: {NAME_WRITABLE_FOLDER}")
            log_tail = " | ".join(log.read_text(errors="replace").splitlines()[-3:])
            sys.exit(
                f"it exited with status {server.returncode}: {log_tail}. If this log says that "
                "the data is from a newer server version, stop all processes that use the "
                "folder, then delete the folder"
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
    except OSError, AttributeError:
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
