"""Explains ``async with`` on a blocking lock, and ``with`` on an asyncio lock.

Python's own error advises the other statement, but a plain ``with`` would block the event loop.

Methods that raise an error would not do. Frameworks such as FastAPI test which protocol an object
has, and would choose the wrong one. So the method for entering exists only for code that is about
to call it. The method for leaving is None, which tells ``isinstance`` that the protocol is missing.
It can't be left out, because Python 3.14 looks it up first. Type checkers see neither.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import NoReturn, TypeVar

_Class = TypeVar("_Class", bound=type)

_INSTRUCTIONS = ("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL")
_ENTERING_MODULES = ("contextlib", "unittest.case", "unittest.async_case")
"""``ExitStack`` and ``TestCase.enterContext`` would replace the message of an AttributeError."""

_CREATED_BY = {
    "Permit": "Semaphore",
    "ReadLock": "RWLock",
    "Term": "Election",
    "WriteLock": "RWLock",
}


def refuses_async_with(advice: str) -> Callable[[_Class], _Class]:
    """Return a decorator for a class that supports only ``with``.

    In ``advice``, ``{cls}`` stands for the name of the public class that the user has created.
    """
    message = f"this object does not support 'async with': {advice}"
    return partial(_refuse, "__aenter__", "__aexit__", message)


def refuses_with(twin: str) -> Callable[[_Class], _Class]:
    """Return a decorator for an asyncio class. ``twin`` is what blocking code uses instead."""
    message = f"this lock is for asyncio: write 'async with', or use {twin} in blocking code"
    return partial(_refuse, "__enter__", "__exit__", message)


def _refuse(enter: str, exit_: str, message: str, cls: _Class) -> _Class:
    def names(self: object) -> set[str]:
        """Leave out both methods, unless a subclass has added them. Mocks rely on ``dir()``."""
        missing = set() if hasattr(self, enter) else {enter, exit_}
        return set(object.__dir__(self)) - missing

    for name, value in {enter: _MissingEnter(message), exit_: None, "__dir__": names}.items():
        setattr(cls, name, value)
    return cls


class _MissingEnter:
    """Raises TypeError for code that enters the object, and AttributeError for all other code."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __get__(self, manager: object, cls: type) -> NoReturn:
        # The result of a method such as within() stands for its lock.
        name = _public_name(cls) or _public_name(type(getattr(manager, "_lock", None)))
        message = self._message.format(cls=name or "RLock or another lock of that package")
        if _is_entering(sys._getframe().f_back):  # noqa: SLF001 - documented
            raise TypeError(message)
        raise AttributeError(message)


def _public_name(cls: type) -> str | None:
    for base in cls.__mro__:
        if base.__module__ in ("fencedlock", "fencedlock.asyncio"):
            return _CREATED_BY.get(base.__name__, base.__name__)
    return None


def _is_entering(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_globals.get("__name__") == "inspect":
        frame = frame.f_back  # from Python 3.15 on, contextlib lets inspect do the lookup
    if frame is None:
        return False
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return instruction in _INSTRUCTIONS or frame.f_globals.get("__name__") in _ENTERING_MODULES
