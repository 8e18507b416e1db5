"""gRPC in this process: how it survives signal handlers, greenlets and forks."""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
from contextlib import nullcontext
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fencedlock._errors import (
    BackendMisconfiguredError,
    BackendUnavailableError,
    ConfigurationError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event, make_mutex
from fencedlock._platform.process import in_child
from fencedlock._platform.threads import SharedWeakSet

if TYPE_CHECKING:
    from fencedlock._backends.etcd.connections import Connections

TASKS = Path("/proc/self/task")
"""Where Linux lists the threads of this process."""

SHUTDOWN_SECONDS = 2.5 if TASKS.exists() else 0.25
"""The longest time that a fork waits until gRPC's threads have ended. That takes milliseconds, or
more on a busy machine, or as long as an attempt to connect to a silent server. All calls of the
process wait as long, within their timeouts.
"""

SHORT_SHUTDOWN_SECONDS = 0.25
"""The same after a fork for which they did not end. Other code in this process uses gRPC then."""

GRPC_THREADS: Final = (
    "event_engine",
    "lifeguard",
    "grpc_",
    "timer_manager",
    "default-execut",
    "resolver-execu",
)
"""The prefixes of the names of gRPC's own threads."""


# --- signal handlers and greenlets


class _InterruptibleCondition(threading.Condition):
    """A condition whose ``with`` statement runs no Python code of its own.

    gRPC guards each channel with a ``threading.Condition``. A signal handler that raises at the
    entry of that class's ``__exit__`` leaves the mutex taken, and every later call of the channel,
    in every thread, waits forever. In this class both methods are those of the lock in C.
    """

    __enter__ = property(attrgetter("_lock.__enter__"))
    __exit__ = property(attrgetter("_lock.__exit__"))


def is_disconnected(channel: Any) -> bool:
    """Return True if the channel is known to have no connection. Does not connect it.

    The public ``subscribe()`` would start a thread that stays inside gRPC during a fork.
    """
    try:
        return bool(channel._channel.check_connectivity_state(False) != _CHANNEL_READY)
    except (AttributeError, ValueError):
        return False  # the channel is of another class, or its owner has closed it


_CHANNEL_READY = 2
"""``GRPC_CHANNEL_READY`` of gRPC's C interface."""


def make_interruptible(channel: Any) -> None:
    """Make sure that an exception of a signal handler can't leave the channel's mutex taken.

    Does nothing if this version of gRPC does not store the mutex where the known versions do.
    """
    for state in gc.get_referents(getattr(channel, "_channel", None)):
        for part in gc.get_referents(state):
            if type(part) is threading.Condition:
                part.__class__ = _InterruptibleCondition


def _unlock_observability() -> None:
    """Replace the mutex under which all calls of a process look up gRPC's plugin for statistics.

    A call looks the plugin up in the ``with`` statement of a generator. If it is interrupted at the
    end of that statement, the mutex stays taken. The mutex only guards against the registration of
    a second plugin, so calls do not need it.
    """
    module = sys.modules.get("grpc._observability")
    if hasattr(module, "_plugin_lock"):
        module._plugin_lock = nullcontext()  # type: ignore[union-attr]


_LOADED_LATER = ("grpc._channel", "grpc._simple_stubs", "grpc.experimental")
"""The modules that gRPC imports when it makes its first channel."""


def _load_the_rest() -> None:
    """Import the modules that calls would otherwise import later.

    If an exception of a signal handler ends an import, the lock of the module may stay taken. Every
    other thread that needs the module then waits forever, and keeps whatever it has taken.
    """
    for name in _LOADED_LATER:
        try:
            import_module(name)
        except ImportError:
            pass  # this version of gRPC has no such module


def load_grpc() -> Any:
    """Import the package ``grpc`` and return it, prepared for signal handlers and for gevent.

    It is prepared for gevent only if gevent has patched the standard library. Raises
    ConfigurationError under eventlet, or if gRPC can't be imported.
    """
    eventlet_patcher = sys.modules.get("eventlet.patcher")
    if eventlet_patcher is not None and eventlet_patcher.is_monkey_patched("socket"):
        raise ConfigurationError(
            "etcd can't be used under eventlet, because gRPC does not support it: use a redis:// "
            "server, or gevent"
        )
    try:
        grpc = import_module("grpc")
    except ImportError as error:
        raise ConfigurationError(
            "gRPC can't be loaded here, for example because this is not the process's main "
            f"interpreter: {error}"
        ) from error
    _load_the_rest()
    _unlock_observability()
    gevent_monkey = sys.modules.get("gevent.monkey")
    if gevent_monkey is not None and gevent_monkey.is_module_patched("socket"):
        cython = import_module("grpc._cython.cygrpc")
        # Without this, each call would stop all greenlets until it is answered.
        if not getattr(cython, "g_gevent_activated", False):
            import_module("grpc.experimental.gevent").init_gevent()
    return grpc


# --- forks: gRPC survives a fork only while it does nothing


class Gate:
    """Records the calls that are under way, and can be closed to new ones, so that a fork can wait.

    Each visit is an entry of a dictionary. A visitor removes its entry in one step of the
    interpreter, so no interrupt can leave an entry behind.
    """

    def __init__(self) -> None:
        self.inside: dict[object, int] = {}
        """Maps each visit to the ident of its thread."""
        self._mutex = make_mutex()
        self._closings = 0
        """The number of threads that keep the gate closed. More than one may fork at a time."""
        self._opened = Event()
        self._opened.set()

    def admit(self, visit: object, give_up_at: float = float("inf")) -> None:
        """Enter as soon as the gate is open.

        The caller removes the visit from :attr:`inside` when it leaves. Raises
        BackendUnavailableError if the gate is still closed at ``give_up_at``, or is closed while
        this thread has another visit inside.
        """
        me = threading.get_ident()
        while True:
            self.inside[visit] = me
            if not self._closings:
                return
            self.inside.pop(visit, None)
            # The thread that closed the gate waits until this thread has left.
            if me in self.inside.values() or not self._opened.wait(give_up_at - now_seconds()):
                raise BackendUnavailableError("the process is being forked")

    @property
    def closed(self) -> bool:
        """True during a fork that Python knows of (not one that C code makes by itself)."""
        return self._closings > 0

    def close(self) -> None:
        with self._mutex:
            self._closings += 1
            self._opened.clear()

    def open(self) -> None:
        with self._mutex:
            self._closings -= 1
            if not self._closings:
                self._opened.set()

    def wait_until_empty(self, timeout_seconds: float) -> None:
        """Wait until no other thread is inside, or until the timeout."""
        give_up_at, me = now_seconds() + timeout_seconds, threading.get_ident()
        while (
            any(ident != me for ident in list(self.inside.values())) and now_seconds() < give_up_at
        ):
            time.sleep(0.001)


forkables: SharedWeakSet[Connections] = SharedWeakSet()
"""All connections of this process."""


class Core:
    """What this process knows of gRPC's own state, which outlives the channels for a while.

    This state is gRPC's threads and the data that they share.
    """

    def __init__(self) -> None:
        self.is_used: bool = False
        """True after a channel was made in this process."""
        self.forking: set[int] = set()
        """The idents of the threads that are in a fork that Python makes. Before such a fork,
        everything that gRPC does is ended.
        """
        self.is_broken: bool = False
        """True in a process that was forked in C after gRPC was used."""
        self.shutdown_seconds: float = SHUTDOWN_SECONDS
        """The longest time that the next fork waits until gRPC's threads have ended."""
        self.kept: list[Any] = []
        """Channels that the original process had open. They are kept because gRPC, to close them,
        would wait for threads that do not exist in this process.
        """

    def use(self) -> None:
        """Record that a channel is about to be used.

        Raises BackendMisconfiguredError if gRPC does not work in this process.
        """
        if self.is_broken:
            raise BackendMisconfiguredError(
                "this process was forked in C, without Python's fork hooks, from one that had used "
                "gRPC, which does not work in such a copy. Use the client first in the forked "
                "process (with uWSGI: lazy-apps = true), or fork before anything connects to etcd"
            )
        self.is_used = True

    def become_child(self) -> None:
        """In a forked child, find out if gRPC works here."""
        if threading.get_ident() in self.forking:
            self.is_used = False
        elif self.is_used:
            self.is_broken = True
        self.forking.clear()


core: Core = Core()
in_child("transports", core.become_child)


def _before_fork() -> None:
    core.forking.add(threading.get_ident())
    were_open = [connections.before_fork() for connections in forkables]
    if any(were_open):
        give_up_at = now_seconds() + core.shutdown_seconds
        while _grpc_is_alive():
            if now_seconds() >= give_up_at:
                core.shutdown_seconds = SHORT_SHUTDOWN_SECONDS
                break
            time.sleep(0.001)


def _grpc_is_alive() -> bool:
    """Return True while gRPC has threads, or if the threads can't be listed.

    Without channels, gRPC ends its threads a moment later. A fork before that leaves the child with
    half of gRPC.
    """
    try:
        return any(
            task.joinpath("comm").read_text().startswith(GRPC_THREADS) for task in TASKS.iterdir()
        )
    except OSError:  # this is not Linux, or a thread has just ended: look again
        return True


def _after_fork_in_parent() -> None:
    core.forking.discard(threading.get_ident())
    for connections in forkables:
        connections.after_fork_in_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
