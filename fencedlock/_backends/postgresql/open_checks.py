"""The transactions in which the calling thread or task has passed a check.

A lock is not granted while such a transaction is open. A caller that releases a lock and acquires
it again inside that transaction would therefore wait for itself. The fence records each check here,
so that the acquisition can raise WouldDeadlockError instead.
"""

from __future__ import annotations

import threading
from asyncio import current_task
from contextvars import ContextVar
from typing import NamedTuple


class _Checks(NamedTuple):
    """The checks of one caller in its latest transaction."""

    caller: int
    """Identifies the thread or task, because a new task inherits the context of its creator."""
    transaction_id: int
    keys: frozenset[str]


_latest: ContextVar[_Checks | None] = ContextVar("fencedlock.checks", default=None)


def record_check(key: str, transaction_id: int) -> None:
    """Record that the caller has passed a check of this lock in this transaction."""
    keys = frozenset({key})
    latest = _latest.get()
    if latest is not None and latest.transaction_id == transaction_id:
        keys |= latest.keys
    _latest.set(_Checks(_caller(), transaction_id, keys))


def checked_in(key: str) -> int:
    """Return the id of the caller's latest transaction if it has checked this lock, or else 0."""
    latest = _latest.get()
    if latest is None or key not in latest.keys or latest.caller != _caller():
        return 0
    return latest.transaction_id


def _caller() -> int:
    try:
        task = current_task()
    except RuntimeError:  # No event loop is running.
        task = None
    return threading.get_ident() if task is None else id(task)
