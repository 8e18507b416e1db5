"""The bases of the objects that only prepare a ``with`` statement, such as that of ``within()``."""

import weakref
from functools import partial
from typing import NoReturn

from fencedlock._platform.log import warn


def refuse_as_condition(call: str) -> NoReturn:
    """Raise the error for ``if lock.within(5):``. ``call`` describes the call."""
    raise TypeError(
        f"{call} acquires nothing by itself, so its result is neither true nor false: use the "
        "result in a 'with' or 'async with' statement, or test the result of acquire()"
    )


class HasTimeout:
    """A context manager that may limit its wait for the lock."""

    _timeout: float
    """In seconds. Both -1 and infinity mean that there is no limit."""


def timeout_of(manager: HasTimeout) -> float:
    """Return the timeout that was passed to ``within()`` or ``permit()``."""
    return manager._timeout  # noqa: SLF001 - this module defines the field


class MustBeEntered:
    """A context manager that has no truth value until it is used, and warns if it never is.

    Both apply only after :func:`expecting_entry`. Only the thread or task that has the object
    changes its fields.
    """

    _unused_call: str = ""
    """Describes the call that has returned this object, until the object is used."""
    _alarm: weakref.ref[MustBeEntered] | None = None
    """Warns when the object is dropped.

    A ``__del__`` would also run after each correct use, and would swallow an interrupt.
    """

    def __bool__(self) -> bool:
        if self._unused_call:
            self._alarm = None  # The error says enough.
            refuse_as_condition(self._unused_call)
        return True


def expecting_entry[Manager: MustBeEntered](manager: Manager, call: str) -> Manager:
    """Return the manager, which is the result of this call, such as ``within() of lock 'x'``."""
    manager._unused_call = call  # noqa: SLF001 - this module defines the fields
    manager._alarm = weakref.ref(manager, partial(_warn_of_unused, call))  # noqa: SLF001
    return manager


def mark_as_used(manager: MustBeEntered) -> None:
    """Undo :func:`expecting_entry`."""
    manager._alarm = None  # noqa: SLF001 - this module defines the fields
    manager._unused_call = ""  # noqa: SLF001


def _warn_of_unused(call: str, _manager: object) -> None:
    text = (
        f"{call} was never entered, so it has acquired nothing: use its result in a 'with' or "
        "'async with' statement"
    )
    warn(text, RuntimeWarning)
