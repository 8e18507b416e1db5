"""Recognizes workers, and sends an object to the workers that this process starts.

A worker runs a part of its parent's program, but does not share the parent's memory. It is a forked
child, a process that ``multiprocessing`` has started, or an isolated subinterpreter. A program that
``subprocess`` has started is not a worker.

This module is the adapter for the private names that this needs.
"""

import _thread
import functools
import multiprocessing
import os
import sys
from types import FrameType

from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.liveness import process_status

_PACKAGES = ("multiprocessing", "billiard", "multiprocess")
"""The standard package, on which joblib and Dask build, and the copies in Celery and pathos."""

_PF_FORKNOEXEC = 0x40
"""The flag with which Linux marks a process that has not run a new program since its fork."""

_IMPORTING_PID = os.getpid()


def is_worker() -> bool:
    """Return True if the calling code runs in a worker."""
    if os.getpid() != _IMPORTING_PID or _was_forked_before_import() or is_isolated_interpreter():
        return True
    parent_pids = [getattr(process, "_parent_pid", None) for process in _current_processes()]
    return any(parent_pids)


def starts_worker(frame: FrameType) -> bool:
    """Return True for the frame in which a worker starts. A fork keeps its parent's older ones."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return frame.f_code.co_name == "_bootstrap" and package in _PACKAGES


def is_isolated_interpreter() -> bool:
    """Return True in a subinterpreter such as those of ``InterpreterPoolExecutor``.

    They are recognized by their ban on daemon threads. The subinterpreters of mod_wsgi, each of
    which runs a whole application, have no such ban.
    """
    return not _thread.daemon_threads_allowed()


def runs_django_tests() -> bool:
    """Return True in a worker of ``manage.py test --parallel``, which has its own databases.

    Django has no public name for this. If this one goes away, locks raise errors in such workers.
    """
    return bool(getattr(sys.modules.get("django.test.runner"), "_worker_id", 0))


@functools.cache
def _was_forked_before_import() -> bool:
    """Return True in a worker such as gunicorn's, which imports the application. Needs Linux."""
    if sys.platform != "linux":
        return False
    try:
        return bool(process_status("self").flags & _PF_FORKNOEXEC)
    except (OSError, LookupError, ValueError) as error:
        raise_if_handlers(error)
        return False


def send_to_workers(message: object) -> None:
    """Have each process that is started by ``spawn`` or ``forkserver`` unpickle this object.

    The object is pickled anew for each process. The process unpickles it after it has imported the
    main module, and before it runs its target or initializer.

    Every ``Process`` gets a copy of its parent's private ``_config``, in which ``multiprocessing``
    passes on its own authentication key. Copies of that package are left out unless they have been
    imported. The environment would not do, because a fork server keeps that of its first start, and
    every other subprocess would see the password.

    Raises:
        ImportError: There is no ``_config``. Workers could then use other locks than their parent.
    """
    for process in {multiprocessing.current_process(), *_current_processes()}:
        config = getattr(process, "_config", None)
        if config is None:
            raise ImportError(
                f"fencedlock needs Process._config, which {type(process).__module__} does not "
                "have: upgrade fencedlock"
            )
        config["fencedlock"] = message


def is_starting_by_forkserver() -> bool:
    """Return True while this thread pickles a process for a fork server."""
    for package in _PACKAGES:
        get_popen = getattr(sys.modules.get(f"{package}.context"), "get_spawning_popen", None)
        if get_popen is not None and getattr(get_popen(), "method", None) == "forkserver":
            return True
    return False


def _current_processes() -> list[object]:
    """Return the object that stands for this process, in each of the imported packages."""
    modules = [sys.modules.get(f"{package}.process") for package in _PACKAGES]
    # Another thread may be importing a module, so that the name is not defined yet.
    processes = [getattr(module, "_current_process", None) for module in modules]
    return [process for process in processes if process is not None]
