"""Mutexes that are held during a request."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from fencedlock._platform.interrupts import Mutex, is_owned, raise_if_handlers
from fencedlock._platform.waits import acquire_within
from fencedlock.errors import BackendUnavailableError

_Result = TypeVar("_Result")


def call_under(
    mutex: Mutex, timeout_seconds: float, other: str, action: Callable[[], _Result]
) -> _Result:
    """Call ``action`` while holding a reentrant mutex, and return its result.

    The action may send requests. Raises BackendUnavailableError if another thread keeps the mutex
    until the timeout. ``other`` describes the work of that thread for the error message.

    Interrupts: no call. A context manager would have to call ``__exit__`` to release the mutex.
    """
    if is_owned(mutex):  # An interrupt in a nested call must not release the outer call's mutex.
        return action()
    try:
        if not acquire_within(mutex, timeout_seconds):
            raise BackendUnavailableError(f"timed out waiting for {other}: etcd did not respond")
        return action()
    finally:
        # Interrupts: no call. Try to release, instead of asking whether the mutex is held.
        try:
            mutex.release()
        except RuntimeError as error:
            raise_if_handlers(error)
