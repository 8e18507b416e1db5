"""A guard that refuses statements after MySQL has rolled back a checked transaction by itself."""

from __future__ import annotations

import inspect
import re
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Steps

_UNDOING = {1020, 1205, 1206, 1213, 2006, 2013}
"""The error numbers after which the whole transaction may have been rolled back.

They stand for a conflict with the snapshot, a lock timeout (with ``innodb_rollback_on_timeout``), a
full lock table, a deadlock, and a lost connection.
"""


# The connection methods that the guard wraps, as PyMySQL, aiomysql, mysqlclient and mysql-connector
# name them.
_ENDING = ("commit", "rollback", "begin", "reset_session")


_QUERYING = ("query", "cmd_query", "cmd_query_iter", "cmd_stmt_execute")


_READING = ("store_result", "next_result", "get_rows")


_CONTROL = re.compile(
    r"(?s)(?:\s|/\*.*?\*/)*+"
    r"(rollback(?:\s+work)?\s+to|rollback|commit|begin(?!\s+not)|start\s+transaction)\b"
)


class FenceKey(NamedTuple):
    """Identifies the row that a check has locked."""

    table: str
    resource: str


class TransactionGuard:
    """Refuses statements after the server has rolled back a check, as PostgreSQL does by itself.

    The drivers have no hooks, so the guard wraps the methods of one connection object until its
    transaction ends. Only the thread or task that is using the connection changes the guard, so
    there is no mutex.
    """

    def __init__(self, connection: Any) -> None:
        self._is_checking = False
        self._connection: Callable[[], Any] = weakref.ref(connection)
        self._checks: dict[FenceKey, FencingToken] = {}
        self._undone: dict[FenceKey, str] = {}
        """The checks that must pass again, each with the cause of its rollback."""

    @classmethod
    def of(cls, connection: Any) -> TransactionGuard:
        """Return the guard of the connection's transaction, or a new guard if there is none."""
        commit: Any = getattr(connection, "commit", None)
        return commit.args[0] if isinstance(commit, _GuardedMethod) else cls(connection)

    def checking(self, steps: Steps) -> Steps:
        """Run the steps of a check. The guard allows them, because a check may start over."""
        self._is_checking = True
        try:
            yield from steps
        finally:
            self._is_checking = False

    def passed(self, check: FenceKey, token: FencingToken) -> None:
        """Record that a check has passed, and wrap the methods of the connection."""
        self._checks[check] = token
        self._undone.pop(check, None)
        connection = self._connection()
        own = getattr(connection, "__dict__", None)  # A connection class written in C has none.
        for name in (*_ENDING, *_QUERYING, *_READING, "connect", "ping"):
            method = getattr(type(connection), name, None)
            if own is not None and method is not None:
                call = (
                    TransactionGuard._await
                    if inspect.iscoroutinefunction(method)
                    else TransactionGuard._call
                )
                own.setdefault(name, _GuardedMethod(call, self, name, method))

    @staticmethod
    def end(connection: Any) -> None:
        """Restore the original methods of a connection."""
        for name, value in list(getattr(connection, "__dict__", {}).items()):
            if isinstance(value, _GuardedMethod):
                del connection.__dict__[name]  # mysqlclient refuses delattr().

    def _call(self, name: str, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        if name == "commit" and self._undone:
            self._connection().rollback()
        with self._guarding(name, args):
            return method(self._connection(), *args, **kwargs)

    async def _await(self, name: str, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        if name == "commit" and self._undone:
            await self._connection().rollback()
        with self._guarding(name, args):
            return await method(self._connection(), *args, **kwargs)

    @contextmanager
    def _guarding(self, name: str, args: tuple[Any, ...]) -> Iterator[None]:
        sql = args[0] if args else ""
        text = sql[:500].decode("latin-1") if isinstance(sql, bytes | bytearray) else str(sql)[:500]
        control = _CONTROL.match(text.lower())
        words = control[1].split() if control else [name]
        if self._undone and not self._is_checking and words[0] in ("commit", *_QUERYING):
            check, cause = next(iter(self._undone.items()))
            token = self._checks[check]
            raise ConfigurationError(
                f"{cause} may have undone your check() call for token {token}. Roll back, and run "
                "the whole transaction again, including the call to check()",
                lock=token.lock,
                token=token,
            )
        if name in ("connect", "ping") or words[-1] == "to":
            session_id = getattr(self._connection(), "thread_id", int)
            before = session_id()
            undone = self._undone
            self._undone = {}  # These methods may send further queries, which must be allowed.
            try:
                yield
                undone |= self._undone
                if name == "connect" or session_id() != before:
                    undone = dict.fromkeys(self._checks, "a reconnection")
                elif name != "ping":
                    # A rollback to a savepoint succeeds only if its transaction is still open.
                    undone = {}
            finally:
                self._undone = undone
            return
        if words[0] in (*_ENDING, "start"):
            self.end(self._connection())
        try:
            yield
        except Exception as error:
            if error.args and isinstance(error.args[0], int) and error.args[0] in _UNDOING:
                self._undone = dict.fromkeys(self._checks, f"error {error.args[0]}")
            raise


class _GuardedMethod(partial[Any]):
    """A method of a connection that a guard has wrapped."""
