"""Limits the waits around a fence table on PostgreSQL, and names the transaction behind a wait.

A check waits for the open transaction that has locked the resource's row. If that transaction's
process is frozen, the lock server shows only the healthy holder that waits. PostgreSQL does not
show who has locked a row, so each check also takes a shared advisory lock for its resource, as a
*label*. A label blocks nobody, ends together with the row lock, and appears in ``pg_locks``.
"""

import math
from contextvars import ContextVar
from typing import NamedTuple

from fencedlock._backends.postgresql.constants import MAX_IDLE_TIMEOUT_MS, MIN_IDLE_TIMEOUT_MS
from fencedlock._backends.postgresql.transport.requests import ON_PRIMARY
from fencedlock._core.info import Blocker
from fencedlock._platform.clock import Deadline
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.log import logger
from fencedlock._token import FencingToken
from fencedlock.errors import AcquireTimeoutError
from fencedlock.fencing._drivers.base import Gives, Statement, Steps
from fencedlock.fencing._drivers.postgresql import ADVISORY_KEY, EQUALS

MIN_WAIT_MS = 1000
"""A check gets this long even after its timeout, as a healthy holder may release, then commit."""

_IDLE_SETTING = "'idle_in_transaction_session_timeout'"

LIMIT_WAIT = (
    f"SELECT own, pg_catalog.set_config('lock_timeout', CASE WHEN own {EQUALS} '0' "
    "OR CAST(ours AS interval) OPERATOR(pg_catalog.<) CAST(own AS interval) "
    "THEN COALESCE(ours, '30s') ELSE own END, true) "
    "FROM pg_catalog.current_setting('lock_timeout') AS own, CAST(:wait AS pg_catalog.text) AS ours"
)
"""Keeps a check from waiting for a frozen transaction without end. Only the waiter fails, because
the other transaction may be a healthy one that has released its lock before its commit.
"""

LIMIT_IDLING = (
    f"CASE WHEN pg_catalog.current_setting({_IDLE_SETTING}) {EQUALS} '0' "
    f"THEN pg_catalog.set_config({_IDLE_SETTING}, '{MIN_IDLE_TIMEOUT_MS}', true) END"
)
"""Lets the server end a frozen transaction, unless the application has its own limit."""

_MAX_CHECKS_BYTES = 200
"""A transaction labels only its first 20 to 35 checks, because the server's lock table is small.

Each check adds the OID of its table to the setting ``fencedlock.tables``, which thus counts them.
"""


def label_sql(table_oid_sql: str) -> str:
    """Return an expression that labels the transaction as the owner of the row ``:resource``."""
    checks = "COALESCE(pg_catalog.current_setting('fencedlock.tables', true), '')"
    return (
        f"CASE WHEN pg_catalog.octet_length({checks}) OPERATOR(pg_catalog.<) {_MAX_CHECKS_BYTES} "
        f"THEN pg_catalog.pg_try_advisory_xact_lock_shared({_label_key(table_oid_sql)}) END"
    )


def _label_key(table_oid_sql: str) -> str:
    return f"pg_catalog.hashtextextended(:resource, CAST({table_oid_sql} AS bigint))"


def _blocker_sql(table_oid_sql: str) -> str:
    return (
        f"{ON_PRIMARY}SELECT a.pid, CAST(usename AS pg_catalog.text), application_name, "
        "pg_catalog.host(client_addr), state, pg_catalog.date_part('epoch', xact_start) "
        "FROM pg_catalog.pg_locks AS l "
        f"JOIN pg_catalog.pg_stat_activity AS a ON a.pid {EQUALS} l.pid "
        f"WHERE datname {EQUALS} pg_catalog.current_database() AND locktype {EQUALS} 'advisory' "
        f"AND {ADVISORY_KEY} {EQUALS} {_label_key(table_oid_sql)}"
    )


class BlockedCheck(NamedTuple):
    """A check whose wait for another transaction has timed out."""

    error: Exception
    """The error of the driver or the framework."""
    token: FencingToken
    resource: str
    table: str
    """The quoted name of the fence table."""
    table_oid_sql: str

    def describe(self, blocker: Blocker | None) -> str:
        """Say what the check has waited for, and what to do about it."""
        if blocker is None:
            culprit = "another open transaction"
            remedy = (
                "To find its pid, run: SELECT pid, state, xact_start FROM pg_stat_activity JOIN "
                f"pg_locks USING (pid) WHERE relation = '{self.table}'::regclass ORDER BY "
                "xact_start. If it is frozen, pg_terminate_backend(pid) ends it"
            )
        else:
            culprit = f"the open transaction of {blocker}"
            remedy = f"If it is frozen, run: SELECT pg_terminate_backend({blocker.pid})"
        return (
            f"the check of lock {self.token.lock!r} is blocked by {culprit}, which has checked "
            f"resource {self.resource!r}. That is a transaction of an earlier holder, or one with "
            f"the same token: those take turns, unless each passes its own resource=. {remedy}"
        )


class CheckWait:
    """The time that the checks of one ``transaction()`` have, counted from this object's creation.

    Only the thread or task of that statement changes the fields.
    """

    _blocked: BlockedCheck | None = None
    _blocker: Blocker | None = None

    def __init__(self, timeout_seconds: float) -> None:
        self._deadline = None if timeout_seconds == math.inf else Deadline(timeout_seconds)

    def time_left(self) -> str | None:
        """Return a value for ``lock_timeout``, or None if the statement has no timeout."""
        if self._deadline is None:
            return None
        left_ms = max(round(self._deadline.left() * 1000), MIN_WAIT_MS)
        return f"{min(left_ms, MAX_IDLE_TIMEOUT_MS)}ms"  # Both settings have the same maximum.

    def timed_out(self, check: BlockedCheck) -> None:
        """Record a timeout. The failed transaction can't ask who has caused it."""
        self._blocked = check

    @property
    def has_timed_out(self) -> bool:
        """True if a check has timed out."""
        return self._blocked is not None

    def find_blocker(self) -> Steps:
        """After the rollback, look for the transaction that has the label of the resource.

        There is none if the transaction has just ended, or if it has locked the row without one.
        """
        check = self._blocked
        assert check is not None
        try:
            values = {"resource": check.resource}
            row = yield Statement(_blocker_sql(check.table_oid_sql), values, Gives.ROW)
        except Exception as error:  # The timeout matters more to the caller.
            raise_if_handlers(error)
            return
        if row is not None:
            pid, role, application, address, state, since = row
            self._blocker = Blocker(pid, role, application, address, state, since, token_number=0)

    def explain(self, error: Exception) -> None:
        """If the statement ends with the error of a blocked check, log the cause and add it.

        Raises:
            AcquireTimeoutError: In that case, if the statement has a timeout. Otherwise the error
                keeps its class, which retry loops know.
        """
        check = self._blocked
        self._blocked = None  # avoids a reference cycle through the traceback
        if check is None or check.error is not error:
            return
        text = check.describe(self._blocker)
        logger.warning("%s", text)
        if self._deadline is not None:
            raise AcquireTimeoutError(text, lock=check.token.lock, token=check.token) from error
        error.add_note(text)


current_wait: ContextVar[CheckWait | None] = ContextVar("fencedlock", default=None)
"""Set while ``transaction()`` calls the fence's public ``check()``, which users may override."""
