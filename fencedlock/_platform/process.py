"""Detects that this process was forked, and resets the library's state in the child.

A child inherits the client ids, sockets and holds of its parent, but none of its threads.
``os.fork`` calls a hook that resets them. A fork from C does not, and that is how uWSGI forks its
workers by default. All code that creates a claim or sends a request therefore reads
``initialized[0]`` first, and calls :func:`reset_if_forked` if it is 0. The connection pools
do so as well, so that a request never uses a connection of the parent.
"""

from __future__ import annotations

import _thread
import mmap
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Protocol

from fencedlock._platform.interrupts import Mutex, make_mutex, raise_if_handlers, reinit_after_fork
from fencedlock._platform.threads import forget_starting_threads
from fencedlock._platform.waits import acquire_within

ctypes: ModuleType | None = None
# Python 3.13 and newer need ctypes after a fork from C. It is imported here, because the library
# never imports modules in the middle of an operation.
if hasattr(_thread, "_ThreadHandle"):
    with suppress(ImportError):
        ctypes = import_module("ctypes")

CAN_FORK: bool = hasattr(os, "fork")
"""False on Windows."""

IS_FREE_THREADED: bool = "free-threading" in sys.version
"""True on a build of Python that can run without the GIL. Such a build needs its own wheels."""

SHUTDOWN_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGTERM,)
"""The signals by which another process asks this one to shut down."""
if sys.platform == "win32":
    # No other process can send SIGTERM there. Ctrl-Break takes its place.
    SHUTDOWN_SIGNALS += (signal.SIGBREAK,)

_MADV_WIPEONFORK = 18
"""The ``madvise`` option (Linux 4.14 and newer) that zeroes memory in a child after any fork."""


class _Mark(Protocol):
    """A flag that a fork clears: ``mark[0]`` is 0 in the child of the process that set it."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, value: int, /) -> None: ...


class _MarkByPid:
    """A mark for systems without ``MADV_WIPEONFORK``. It compares process ids instead."""

    def __init__(self) -> None:
        self._pid = 0

    def __getitem__(self, index: int, /) -> int:
        return int(self._pid == os.getpid())

    def __setitem__(self, index: int, value: int, /) -> None:
        self._pid = os.getpid() if value else 0


def _make_mark() -> _Mark:
    if sys.platform == "linux":
        with suppress(AttributeError, OSError, ValueError):
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            page.madvise(_MADV_WIPEONFORK)
            return page
    return _MarkByPid()


initialized: _Mark = _make_mark()
"""``initialized[0]`` is 0 in a forked child until the library's state has been reset.

The fork clears it. Python's fork hook sets it again, or after a fork from C, the first thread that
calls :func:`reset_if_forked`, under ``_resetting``. Readers take no mutex. Reading it takes 20 ns,
whereas ``os.getpid()`` takes 160 ns.
"""
initialized[0] = 1

_in_child: dict[str, list[Callable[[], object]]] = {
    "mutexes": [],  # First, because the later stages may acquire them.
    "owners": [],
    "transports": [],
    "clients": [],  # Last, because clients make new claims, which need new owners and transports.
}
"""The actions that reset a forked child, by stage, in the order in which they run.

:func:`in_child` appends to the lists, and nothing is ever removed. Modules call it when they are
imported, but ``contrib/prometheus.py`` calls it later, from any thread. There is no mutex, because
an append is atomic, and is safe while a child iterates over the list.
"""

_in_child["mutexes"].append(forget_starting_threads)
_resetting = make_mutex()

RESET_TIMEOUT_SECONDS = 5.0
"""The longest time to wait for another thread that is running :func:`reset_if_forked`.

The wait is limited because the parent may have held the mutex during the fork, in which case nobody
will release it.
"""


def in_child(stage: str, action: Callable[[], object]) -> None:
    """Register an action to run in each forked child, after the earlier actions of its stage.

    The action must not acquire a mutex that another thread of the parent may have held.
    """
    _in_child[stage].append(action)


def unlock_in_child(mutex: Mutex) -> None:
    """Unlock a module-level mutex in each forked child, before any other action needs it."""
    in_child("mutexes", partial(reinit_after_fork, mutex))


def around_fork(before: Callable[[], object], after_in_parent: Callable[[], object]) -> None:
    """Register two actions that the parent runs around each ``os.fork``, if the system has it."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_parent=after_in_parent)


def reset_if_forked() -> None:
    """Run the actions of :func:`in_child` if this process was forked and has not run them yet."""
    if initialized[0]:
        return
    try:
        acquire_within(_resetting, RESET_TIMEOUT_SECONDS)
        if not initialized[0]:  # Python's fork hook was not called, so this was a fork from C.
            _keep_threads()
            _run_child_actions()
    finally:
        # Interrupts: no call. Try to release, instead of asking whether the mutex is held.
        try:
            _resetting.release()
        except RuntimeError as error:
            raise_if_handlers(error)  # Otherwise the wait for the mutex had timed out.


def _run_child_actions() -> None:
    for actions in _in_child.values():
        for action in actions:
            action()
    initialized[0] = 1


def _keep_threads() -> None:
    """Keep the Thread objects of the parent's threads alive forever.

    This works around a crash of CPython 3.13 and newer. We know of no upstream issue.
    """
    if ctypes is None:
        return
    for thread in _all_thread_objects():
        # Keeping them in a list is not enough, because the list would be freed at exit.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(thread))


def _all_thread_objects() -> list[threading.Thread]:
    """Return all Thread objects, including those of threads that have ended.

    This is the adapter for CPython's private ``threading._dangling``, and returns an empty list if
    that set is missing. ``threading.enumerate()`` is no fallback: it omits the threads that have
    ended, and takes a mutex that a thread of the parent may have held.
    """
    return list(getattr(threading, "_dangling", ()))


def _forget_sleeping_threads_in_children() -> bool:
    """Have every fork clear CPython's table of sleeping threads. Return False if that fails.

    This works around a rare hang or crash of CPython 3.13 to 3.15. We know of no upstream issue.
    :func:`reset_if_forked` would be too late to clear the table, because the child's own threads
    may be in it by then.

    This is the adapter for CPython's private ``_PyParkingLot_AfterFork``.
    """
    if ctypes is None:
        return False
    try:
        clear = ctypes.pythonapi["_PyParkingLot_AfterFork"]
        libc = ctypes.CDLL(None)
        if hasattr(libc, "__register_atfork"):  # glibc does not export pthread_atfork
            return not libc["__register_atfork"](None, None, clear, None)
        return not libc.pthread_atfork(None, None, clear)
    except (AttributeError, OSError):
        return False


def _after_fork_in_child() -> None:
    initialized[0] = 0  # It is already 0 if the kernel has wiped the page.
    reinit_after_fork(_resetting)
    _run_child_actions()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
    _forget_sleeping_threads_in_children()
