"""Finds the processes that have started this one."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from fencedlock._platform.liveness import has_proc, process_status


def ancestors() -> list[int]:
    """Return the PIDs of the parent, its parent and so on, as far as they are visible.

    Raises:
        OSError: The system has neither ``/proc`` nor ps(1).
    """
    if not has_proc():
        return _chain(_parents_from_ps().get)
    chain = _chain(_parent_from_proc)
    # An ancestor that ends during the walk cuts the chain short.
    while (again := _chain(_parent_from_proc)) != chain:
        chain = again
    return chain


def _chain(parent_of: Callable[[int], int | None]) -> list[int]:
    chain: list[int] = []
    pid = parent_of(os.getpid())
    while pid and pid not in chain:
        chain.append(pid)
        pid = parent_of(pid)
    return chain


def _parent_from_proc(pid: int) -> int | None:
    with suppress(OSError, LookupError):
        return process_status(pid).parent_pid
    return None


def _parents_from_ps() -> dict[int, int]:
    """Return the parent of each process."""
    if sys.platform == "win32":
        raise OSError("Windows has no ps")
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="]
    done = subprocess.run(command, capture_output=True, check=False)  # noqa: S603
    if done.returncode:
        raise OSError(f"ps has failed with status {done.returncode}")
    rows = map(bytes.split, done.stdout.splitlines())
    return {int(pid): int(parent) for pid, parent in rows}
