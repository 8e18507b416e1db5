"""Removes the APIs that Python lacks on Windows. Import this module before fencedlock."""

import _thread
import concurrent.futures.thread  # noqa: F401 - it needs the fork hooks on this system
import os
import select
import signal
import threading
import time

import redis  # noqa: F401

from tests.support.proactor import imitate_proactor

MISSING = {
    os: "fork register_at_fork getuid geteuid",
    select: "poll",
    signal: "SIGHUP SIGKILL SIGCHLD SIGQUIT",
    time: "clock_gettime CLOCK_MONOTONIC CLOCK_BOOTTIME",
}


class RLockWithoutFork(_thread.RLock):  # type: ignore[misc]
    @property
    def _at_fork_reinit(self) -> object:
        raise AttributeError("_at_fork_reinit")


for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
vars(threading)["_CRLock"] = RLockWithoutFork
imitate_proactor()
