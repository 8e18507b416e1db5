"""Finds a deadlock between a lock and a row lock, of which PostgreSQL sees only one half."""

import json
from contextlib import suppress

from fencedlock._backends.postgresql.lock import PostgreSQLLock
from fencedlock._backends.postgresql.server import Server
from fencedlock._backends.postgresql.transport.django import backend_of, idle_in_transaction
from fencedlock.errors import BackendError, WouldDeadlockError

DEADLOCK_SECONDS = 2.0

_AWAITED = """
WITH RECURSIVE awaited (pid) AS (
    SELECT unnest(pg_blocking_pids(pid)) FROM fencedlock.blockers WHERE key = '{key}'
    UNION SELECT unnest(pg_blocking_pids(pid)) FROM awaited
) SELECT to_json(ARRAY(SELECT pid FROM awaited))
"""
"""The backends that a checked transaction of the lock waits for, directly or through others."""


def raise_if_thread_blocks(server: Server, lock: PostgreSQLLock, timeout_seconds: float) -> None:
    """Raise WouldDeadlockError if the lock's holder waits for this thread's Django transaction."""
    connection = server.django_database and idle_in_transaction(server.django_database)
    if not connection:
        return
    with suppress(BackendError):  # The wait itself reports an outage.
        awaited = json.loads(server.value(_AWAITED.format(key=lock.key), timeout_seconds))
        if awaited and backend_of(connection) in awaited:
            raise WouldDeadlockError(
                f"waiting for lock {lock.name!r} would deadlock, because a transaction that has "
                "checked its token waits for this thread's open transaction: acquire the lock "
                "before your transaction changes or locks a row",
                lock=lock.name,
            )
