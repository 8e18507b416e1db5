"""Detects whether another process on this host has ended.

A waiter need not wait for the lease of a dead holder to expire if it can prove that the holder is
dead. A PID alone is no proof: it is reused, and means something else on another host or in a
container. A process is therefore identified by its PID, its start time, and its *PID scope*, a
digest of the host, boot and namespaces within which those two numbers are meaningful.
"""

import hashlib
import os
import re
import sys
from contextlib import suppress
from typing import Literal, NamedTuple

from fencedlock._platform.ids import CHARACTER, bytes_of, text_of
from fencedlock._platform.interrupts import raise_if_handlers

_deputy_pid: int = 0
"""The PID from :func:`appoint_deputy`, or 0. Only ``fencedlock run`` sets it, without a mutex."""


def appoint_deputy(pid: int) -> None:
    """Make the locks of later clients depend on the given process instead of the current one.

    Other processes then take over those locks when the given process has ended.
    """
    global _deputy_pid
    _deputy_pid = pid


def dismiss_deputy() -> None:
    """Undo :func:`appoint_deputy` before the deputy ends, because its PID may then be reused."""
    appoint_deputy(0)


def identity() -> str:
    """Return a string by which other processes on this host can detect that this one has ended.

    It is an underscore, followed by the text for 16 bytes: 8 for the PID scope, 3 for the PID and 5
    for the start time. The string is empty on systems other than Linux.
    """
    pid = _deputy_pid or os.getpid()
    try:
        start = process_status(pid).start_ticks
        return "_" + text_of(_pid_scope() + pid.to_bytes(3) + start.to_bytes(5))
    except (OSError, LookupError, OverflowError, ValueError) as error:
        raise_if_handlers(error)
        return ""


def neighbour_of(claim_id: str, client_id: str) -> Neighbour | None:
    """Return the process that made a claim, if it is a neighbour of the client's process.

    Return None if both are the same process, or if they do not share a host and a PID namespace.
    """
    theirs = _IDENTITY.match(claim_id)
    ours = _IDENTITY.match(client_id)
    if theirs is None or ours is None or theirs[1] == ours[1]:
        return None
    raw = bytes_of(theirs[1])
    if raw[:8] != bytes_of(ours[1])[:8]:
        return None
    return Neighbour(raw[:8], int.from_bytes(raw[8:11]), int.from_bytes(raw[11:]))


class Neighbour(NamedTuple):
    """Another process on this host and in this PID namespace, so that we can check its PID."""

    pid_scope: bytes
    pid: int
    start: int
    """When the process started, in clock ticks since the boot. It detects a reused PID."""

    def has_ended(self) -> bool:
        """Return True if the process has certainly ended, and False if in doubt."""
        try:
            # Read the scope again, because this machine may have been resumed from a snapshot.
            return not self._exists() and _pid_scope() == self.pid_scope
        except (OSError, LookupError, ValueError) as error:
            raise_if_handlers(error)
            return False

    def _has_pid(self) -> bool:
        """Return True if any process has this PID, even a different process or a zombie."""
        try:
            os.kill(self.pid, 0)  # /proc may hide the processes of other users.
        except OSError as error:
            raise_if_handlers(error)
            return not isinstance(error, ProcessLookupError)
        return True

    def _exists(self) -> bool:
        if not self._has_pid():
            return False
        status = process_status(self.pid)
        is_zombie = status.state == b"Z" and status.threads <= 1
        return status.start_ticks == self.start and not is_zombie


_IDENTITY = re.compile(f"{CHARACTER}+_({CHARACTER}{{22}})(?![^-/])")


class ProcessStatus(NamedTuple):
    """Some fields of ``/proc/PID/stat``. See proc(5)."""

    state: bytes
    """One letter, such as ``Z`` for a zombie."""
    parent_pid: int
    session: int
    flags: int
    threads: int
    start_ticks: int
    """When the process started, in clock ticks since the boot."""


def has_proc() -> bool:
    """Return True if ``/proc`` is mounted, and belongs to the PID namespace of this process."""
    with suppress(OSError):
        return sys.platform == "linux" and os.readlink("/proc/self") == str(os.getpid())
    return False


def process_status(pid: int | Literal["self"]) -> ProcessStatus:
    """Read the status of a process from ``/proc``.

    Raises:
        OSError: The process does not exist or is hidden, or the system has no ``/proc``.
        LookupError: The file has too few fields.
        ValueError: A field is not a number.
    """
    # The fields follow the name of the program, which may itself contain spaces and parentheses.
    fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    return ProcessStatus(
        state=fields[0],
        parent_pid=int(fields[1]),
        session=int(fields[3]),
        flags=int(fields[6]),
        threads=int(fields[17]),
        start_ticks=int(fields[19]),
    )


def _read(path: str) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)  # An interrupted file object would emit a warning.
    try:
        return os.read(descriptor, 1 << 18)
    finally:
        os.close(descriptor)


def _pid_scope() -> bytes:
    """Return a digest of the host name, the boot, and the PID and time namespaces."""
    if sys.platform != "linux":
        # Without a scope there are no neighbours. On Windows, their os.kill(pid, 0) sends Ctrl-C.
        raise LookupError("only Linux has this information in /proc")
    if int(os.readlink("/proc/self")) != os.getpid():
        raise LookupError("/proc is that of another namespace")
    time_namespace = "/proc/self/ns/time"
    parts = (
        os.uname().nodename,
        _read("/proc/sys/kernel/random/boot_id"),
        _read("/proc/stat").partition(b"btime")[2].split()[0],
        os.stat("/proc/self/ns/pid").st_ino,
        os.path.exists(time_namespace) and os.stat(time_namespace).st_ino,
    )
    return hashlib.sha256(ascii(parts).encode()).digest()[:8]
