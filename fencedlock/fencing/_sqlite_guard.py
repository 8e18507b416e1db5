"""Guards that refuse writes after SQLite has rolled back a checked transaction by itself.

SQLite does this for ``ON CONFLICT ROLLBACK``, ``RAISE(ROLLBACK)``, an interrupt, a full disk and
other errors. The guards do not need a list of these errors: they notice that the transaction is
gone although no statement has ended it. Decision 4 explains why there are two guards.

A guard is changed only by the thread that is using its connection, so there is no mutex.
"""

from __future__ import annotations

import gc
import logging
import re
import sqlite3
import threading
import weakref
from collections.abc import Callable, Generator
from contextlib import suppress
from enum import Enum, auto
from functools import partial

from fencedlock._core.claims import Hold
from fencedlock._core.leases import LeaseState
from fencedlock._platform.threads import START_SECONDS, Worker
from fencedlock._runtime.client_state import holds_named
from fencedlock._runtime.enclosing import enclosing_holds
from fencedlock._token import FencingToken, split_slot
from fencedlock.errors import ConfigurationError

logger: logging.Logger = logging.getLogger("fencedlock")

_STATEMENT = re.compile(
    r"""(?: [\s;\ufeff] | --[^\n]* | /\*.*?\*/ )*+
    (?: (?P<rollback_to> rollback \s+ (?:transaction \s+)? to )
      | (?P<rollback> rollback )
      | (?P<commit> commit | end )
      | (?P<begin> begin )
      | (?P<release> release )
      | (?P<write> (?:with\b.*?\b)? (?:insert | update | delete | replace) | create | drop | alter )
    )\b""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)


def _kind_of(sql: str) -> str | None:
    """Return the name of the statement's group in ``_STATEMENT``, or None if it has none."""
    match = _STATEMENT.match(sql)
    return None if match is None else match.lastgroup


def _rollback_message(token: FencingToken) -> str:
    return (
        f"the SQLite transaction that checked token {token} has ended, probably because of an "
        "error. Roll back, and run the whole transaction again, including the call to check()"
    )


class FrameworkGuard:
    """Guards one transaction of SQLAlchemy or Django, whose hooks can raise errors."""

    def __init__(self, connection: sqlite3.Connection, token: FencingToken) -> None:
        self.connection: sqlite3.Connection = connection
        self._token = token
        self._has_ended = False

    def before_statement(self, sql: str) -> None:
        """Raise ConfigurationError if the statement would continue without the check."""
        kind = _kind_of(sql)
        if self._has_ended or kind == "rollback_to":
            return
        if self.connection.in_transaction:
            self._has_ended = kind in ("commit", "rollback")
        elif kind in ("begin", "rollback"):
            self._has_ended = True
        else:
            raise ConfigurationError(
                _rollback_message(self._token), lock=self._token.lock, token=self._token
            )


class _State(Enum):
    CHECKED = auto()
    UNDONE = auto()
    """SQLite has rolled the transaction back."""
    REFUSING = auto()
    """A write was attempted after the rollback, so the guard has made the connection read-only."""


class _Callback(partial[None]):
    """The trace callback of a guard."""

    guard: TraceGuard


_last_removed = threading.local()
"""Keeps a callback alive while it removes itself, because sqlite3 holds no reference during a call.
"""


class TraceGuard:
    """Guards one transaction of sqlite3 with a trace callback, which runs before each statement.

    The callback can't raise errors, so it makes a write fail by making the connection read-only.
    """

    def __init__(self, connection: sqlite3.Connection, token: FencingToken, resource: str) -> None:
        self._connection = connection
        self._token = token
        self._resource = split_slot(resource).name
        self._holds = [_hold_of(token)]
        self._state = _State.CHECKED
        self._last_kind: str | None = None
        self._has_begun = False
        """Whether the guard has opened a transaction of its own."""
        listener = self._listen()
        next(listener)
        self._callback = _Callback(listener.send)
        self._callback.guard = self
        self._previous = _swap_trace_callback(connection, self._callback)

    @classmethod
    def before_check(cls, connection: sqlite3.Connection, resource: str) -> None:
        """Allow a check to begin a new transaction if the previous transaction was rolled back.

        Raises ConfigurationError for a check of another resource while the previous locks are still
        held. Such a check would let the caller continue without the check that was rolled back.
        """
        guard = cls._of(connection)
        if guard is not None:
            guard.check_starting(resource)

    @classmethod
    def after_check(
        cls, connection: sqlite3.Connection, token: FencingToken, resource: str
    ) -> None:
        """Guard the open transaction until it ends."""
        guard = cls._of(connection)
        if guard is None:
            cls(connection, token, resource)
        else:
            guard.check_passed(token)

    def check_starting(self, resource: str) -> None:
        """Do the work of :meth:`before_check` for a connection that already has this guard."""
        if self._state is _State.CHECKED and self._connection.in_transaction:
            return
        is_held = any(hold and hold.state is not LeaseState.RELEASED for hold in self._holds)
        has_committed = self._state is _State.CHECKED and self._last_kind == "release"
        if is_held and not has_committed and split_slot(resource).name != self._resource:
            self._refuse()
            token = self._token
            raise ConfigurationError(_rollback_message(token), lock=token.lock, token=token)
        self._end(starts_new_transaction=True)

    def check_passed(self, token: FencingToken) -> None:
        """Record that another check has passed in the guarded transaction."""
        self._holds.append(_hold_of(token))

    @staticmethod
    def _of(connection: sqlite3.Connection) -> TraceGuard | None:
        referents = gc.get_referents(connection)
        return next((each.guard for each in referents if isinstance(each, _Callback)), None)

    def _listen(self) -> Generator[None, str, None]:
        # sqlite3 discards the exceptions of a callback, including those of signal handlers. A
        # function could be interrupted before its "try", but a generator resumes inside of it.
        while True:
            try:
                while True:
                    self._before_statement((yield))
            except GeneratorExit:
                return
            except BaseException:
                logger.exception("a statement under token %s was interrupted", self._token)
                with suppress(AttributeError):  # The guard may have just ended.
                    self._connection.interrupt()

    def _before_statement(self, sql: str) -> None:
        if self._previous is not None:
            with suppress(Exception):  # sqlite3 ignores these errors too.
                self._previous(sql)
        kind = _kind_of(sql)
        follows_release = self._last_kind == "release"
        self._last_kind = kind
        if self._state is _State.CHECKED and not self._connection.in_transaction:
            if follows_release:  # Releasing the outermost savepoint commits.
                self._end()
                return
            self._state = _State.UNDONE
        if kind in ("commit", "rollback"):
            self._end()
        elif self._state is not _State.CHECKED:
            self._after_rollback(sql, kind)

    def _after_rollback(self, sql: str, kind: str | None) -> None:
        implicit_begin = f"BEGIN {self._connection.isolation_level}"
        is_released = all(hold and hold.state is LeaseState.RELEASED for hold in self._holds)
        if kind == "begin" and sql != implicit_begin:
            self._end(starts_new_transaction=True)
        elif self._state is _State.UNDONE and is_released:
            self._end()
        elif kind == "write":
            self._refuse()

    def _refuse(self) -> None:
        # The guard's own statements would be traced too, and those calls would fail because the
        # generator is already running. The callback is therefore removed while they run.
        self._connection.set_trace_callback(None)
        try:
            if self._state is not _State.REFUSING:
                self._state = _State.REFUSING
                self._connection.execute("PRAGMA query_only = ON")
                logger.error("writes are refused: %s", _rollback_message(self._token))
            if not self._connection.in_transaction:
                # Outside of a transaction, rollback() runs no statement, and would go unnoticed.
                self._connection.execute("BEGIN")
                self._has_begun = True
        finally:
            self._connection.set_trace_callback(self._callback)

    def _end(self, *, starts_new_transaction: bool = False) -> None:
        _last_removed.callback = self._callback
        self._connection.set_trace_callback(self._previous)
        if self._state is _State.REFUSING:
            self._connection.execute("PRAGMA query_only = OFF")
        if starts_new_transaction and self._has_begun and self._connection.in_transaction:
            self._connection.execute("ROLLBACK")
        del self._connection  # Let the connection close when the application drops it.


_open_to_threads: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()
"""The results of :func:`is_open_to_threads`.

A connection does not support weak references, so its statement cache serves as the key.
"""


def is_open_to_threads(connection: sqlite3.Connection) -> bool:
    """Return True if several threads may use the connection, in which case a TraceGuard is unsafe.

    SQLite calls a callback while it holds the connection's mutex, and the callback needs the GIL.
    Another thread may hold the GIL while it waits for that mutex, which would freeze the process.
    """
    cache = next((each for each in gc.get_referents(connection) if _is_cache(each)), None)
    if cache is None:
        return _admits_another_thread(connection)
    if cache not in _open_to_threads:
        _open_to_threads[cache] = _admits_another_thread(connection)
    return _open_to_threads[cache]


def _is_cache(referent: object) -> bool:
    return isinstance(getattr(referent, "__wrapped__", None), sqlite3.Connection)


def _admits_another_thread(connection: sqlite3.Connection) -> bool:
    """Try the connection in a new thread, because sqlite3 does not expose ``check_same_thread``."""
    refused = threading.Event()

    def try_it() -> None:
        try:
            sqlite3.Connection.cursor(connection).close()
        except sqlite3.ProgrammingError:
            refused.set()

    with suppress(RuntimeError):  # No thread can be started.
        probe = Worker(try_it, "fencedlock-sqlite")
        probe.start()
        probe.ended.wait(START_SECONDS)
    return not refused.is_set()


def _hold_of(token: FencingToken) -> Hold | None:
    """Return the hold of this token, or None unless this process has exactly one such hold."""
    name = split_slot(token.lock).name
    holds = [hold for _, hold in holds_named(name) if token in hold.fencing_tokens]
    # Readers share one token, so prefer the caller's own hold.
    holds = [hold for hold in enclosing_holds(name) if hold in holds][-1:] or holds
    return holds[0] if len(holds) == 1 else None


def _swap_trace_callback(
    connection: sqlite3.Connection, callback: _Callback
) -> Callable[[str], object] | None:
    """Set the trace callback, and return the previous callback.

    sqlite3 has no getter, so the previous callback is found as the object to which the connection
    no longer refers.
    """
    before = gc.get_referents(connection)
    connection.set_trace_callback(callback)
    after = {id(each) for each in gc.get_referents(connection)}
    return next((each for each in before if id(each) not in after), None)
