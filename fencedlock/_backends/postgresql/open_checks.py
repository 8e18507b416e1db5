"""The transactions in which a thread or task has passed a check.

A lock is not granted while such a transaction is open. A caller that releases a lock and acquires
it again inside that transaction would therefore wait for itself. The fence records each check here,
and the acquisition tells the server which transaction it need not wait for. The same record lets
the server refuse the write lock to a transaction that has only read.

A wrong record can't let two checked transactions overlap: if the new token is checked in another
transaction, that check waits in place of the acquisition.

The wait is not skipped for all threads of a process. Under Django's ``ATOMIC_REQUESTS``, a thread
would then hold the lock before the previous holder had committed.
"""

import threading
import weakref
from asyncio import current_task
from contextvars import ContextVar
from typing import NamedTuple


class LockId(NamedTuple):
    """One lock of one client. Another client is another contender, even in the same thread."""

    server: weakref.ref[object]
    key: str


class _Checks(NamedTuple):
    """The checks in one transaction."""

    caller: int
    """Identifies the thread or task, because a new task inherits the context of its creator."""
    transaction_id: int
    locks: frozenset[LockId]
    is_shared: bool


_latest: ContextVar[_Checks | None] = ContextVar("fencedlock.checks", default=None)
"""The latest transaction of the caller."""
_shared: _Checks | None = None
"""The latest transaction that any thread or task may use. It is replaced without a mutex."""


def record_check(lock: LockId, transaction_id: int, *, is_shared: bool) -> None:
    """Record that the caller has passed a check of this lock in this transaction.

    ``is_shared`` is true for the transaction that wraps a whole test. The requests of such a test
    use that transaction one after another, often from different threads.
    """
    global _shared
    _latest.set(_with_lock(_latest.get(), transaction_id, lock, is_shared=is_shared))
    if is_shared:
        _shared = _with_lock(_shared, transaction_id, lock, is_shared=True)


def checked_by_caller(lock: LockId) -> int:
    """Return the id of the caller's latest transaction if it has checked this lock, or else 0."""
    latest = _latest.get()
    if latest is None or lock not in latest.locks or latest.caller != _caller():
        return 0
    return latest.transaction_id


def checked_through_any_client(key: str) -> int:
    """Like :func:`checked_by_caller`, for all clients. The transaction of a test does not count."""
    latest = _latest.get()
    if latest is None or latest.is_shared or latest.caller != _caller():
        return 0
    return latest.transaction_id if key in [lock.key for lock in latest.locks] else 0


def checked_by_test(lock: LockId) -> int:
    """Return the id of the latest shared transaction if it has checked this lock, or else 0."""
    shared = _shared
    return shared.transaction_id if shared is not None and lock in shared.locks else 0


def _with_lock(
    checks: _Checks | None, transaction_id: int, lock: LockId, *, is_shared: bool
) -> _Checks:
    locks = frozenset({lock})
    if checks is not None and checks.transaction_id == transaction_id:
        locks |= checks.locks
    return _Checks(_caller(), transaction_id, locks, is_shared)


def _caller() -> int:
    try:
        task = current_task()
    except RuntimeError:  # No event loop is running.
        task = None
    return threading.get_ident() if task is None else id(task)
