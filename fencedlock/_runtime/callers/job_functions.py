"""Finds the function of an executor's job, and knows the functions that write nothing."""

import re
import socket
from contextvars import Context
from functools import partial
from types import ModuleType
from typing import Any

_WAITS = re.compile(
    r"""
    time\.sleep | select\.select | builtins\.input | _?socket\.(getfqdn|gethostby\w+)
    | asyncio\.\S+\._getaddrinfo_debug
    | (_?queue|_thread|threading|_?multiprocessing(\.\w+)?)
      \.\w*(Queue|Event|[Ll]ock|Semaphore|Connection)\.(get|wait|acquire|poll|recv)
    """,
    re.VERBOSE,
)
"""Waits for a thread, a process or a future are left out, because that work may write."""


def function_of(job: Any) -> Any:
    """Return the function that a job calls through the usual wrappers."""
    while isinstance(job, partial):
        owner = getattr(job.func, "__self__", None)
        if isinstance(owner, Context) and job.args:  # as in asyncio.to_thread()
            job = job.args[0]
        elif type(owner).__module__ == "asgiref.sync":
            job = getattr(owner, "func", job.func)
        else:
            job = job.func
    return job


def full_name(function: Any) -> str:
    """Return the name of a callable, with its module. A method has the class of its object."""
    owner = getattr(function, "__self__", None)
    if owner is None or isinstance(owner, ModuleType):
        name = getattr(function, "__qualname__", type(function).__name__)
        return f"{getattr(function, '__module__', None)}.{name}"
    return f"{full_name(type(owner))}.{getattr(function, '__name__', '')}"


def only_waits(function: object) -> bool:
    """Return True for a function of the standard library that only waits, or looks up a name."""
    # asyncio calls whichever resolver the application has installed.
    is_lookup = function is socket.getaddrinfo or function is socket.getnameinfo
    return is_lookup or _WAITS.fullmatch(full_name(function)) is not None
