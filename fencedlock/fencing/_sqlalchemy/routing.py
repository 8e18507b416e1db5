"""Keeps a SQLAlchemy session from sending parts of a checked transaction to another connection.

A session can choose an engine for each statement, so the check itself can't tell where later
statements will go. SQLAlchemy's ``after_begin`` event reports each connection that a session uses.

Each entry of the weak collections belongs to one connection or transaction, which SQLAlchemy allows
only one thread to use at a time, so there is no mutex.
"""

import weakref
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, Transaction, event
from sqlalchemy.orm import Session, SessionTransaction

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import ONE_CONNECTION
from fencedlock.fencing._drivers.sqlalchemy import SQLAlchemyGuard

_connections: weakref.WeakKeyDictionary[SessionTransaction, weakref.WeakSet[Connection]]
_connections = weakref.WeakKeyDictionary()
"""The connections that have joined each outermost transaction of a session."""

_sessions: weakref.WeakKeyDictionary[Connection, weakref.WeakSet[Session]]
_sessions = weakref.WeakKeyDictionary()
"""The sessions that have ever used each connection, or that were created with it."""

_rules: weakref.WeakKeyDictionary[Transaction, _Rule] = weakref.WeakKeyDictionary()
"""The rule of each transaction that has passed a check."""

_being_checked: weakref.WeakSet[Connection] = weakref.WeakSet()
"""The connections that are running the statements of a check, which no rule refuses."""


class _Rule:
    """Refuses the statements of other connections while one checked transaction is open."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = weakref.ref(transaction)
        self._engines: set[Any] = set()

    def allow(self, other_databases: Collection[object]) -> None:
        self._engines.update(each for each in other_databases if not isinstance(each, str))

    def apply(self, checked: Connection, other: Connection) -> None:
        """Refuse the other connection, unless it was named or has passed a check itself."""
        # The pool is compared, because execution_options() makes a copy of an engine.
        is_named = any(other.engine.pool is engine.pool for engine in self._engines)
        if not is_named and other.get_transaction() not in _rules:
            # An error from after_begin would work only once, because the connection has joined.
            SQLAlchemyGuard.of(checked).listen(other, "before_cursor_execute", self._refuse)

    def _refuse(self, other: Connection, *_: object) -> None:
        transaction = self._transaction()
        if other in _being_checked or other.get_transaction() in _rules:
            return
        if transaction is not None and transaction.is_active:
            raise ConfigurationError(
                "this session routes a statement away from the connection that checked the token, "
                f"to {other.engine!r}, where it could read outdated data. Roll back, and "
                f"{ONE_CONNECTION}. (If that engine is another shard or database that the lock "
                "protects, check the token on its connection too, before you use it. If it is "
                "neither a replica nor protected by the lock, pass it to the fence in "
                "other_databases=[...])"
            )


@event.listens_for(Session, "after_transaction_create")
def _note_bind(session: Session, _: SessionTransaction) -> None:
    if isinstance(session.bind, Connection):
        _sessions.setdefault(session.bind, weakref.WeakSet()).add(session)


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, begun: SessionTransaction, connection: Connection) -> None:
    if begun.parent is None:
        _connections.setdefault(begun, weakref.WeakSet()).add(connection)
        _sessions.setdefault(connection, weakref.WeakSet()).add(session)
        _apply_rules(session)


def sessions_of(connection: Connection) -> list[Session]:
    """Return the sessions that use the connection now, or that were created with it."""
    return [each for each in _sessions.get(connection, ()) if connection in _known_to(each)]


@contextmanager
def checking(checked: Connection, other_databases: Collection[object]) -> Iterator[None]:
    """Let a check run on this connection, even if the session has checked another one.

    If it passes, refuse the connections that the user has not named, until its transaction ends.
    """
    _being_checked.add(checked)
    try:
        yield
    finally:
        _being_checked.discard(checked)
    transaction = checked.get_transaction()
    assert transaction is not None
    _rules.setdefault(transaction, _Rule(transaction)).allow(other_databases)
    for session in _sessions.get(checked, ()):
        _apply_rules(session)


def _connections_of(session: Session) -> list[Connection]:
    transaction = session.get_transaction()
    return [] if transaction is None else list(_connections.get(transaction, ()))


def _known_to(session: Session) -> list[Connection]:
    """Return a session's connections, and the one that it was created with, which it may ignore."""
    both = (*_connections_of(session), session.bind)
    return [each for each in both if isinstance(each, Connection)]


def _apply_rules(session: Session) -> None:
    for checked in _known_to(session):
        transaction = checked.get_transaction()
        if transaction is not None and transaction in _rules:
            for other in _connections_of(session):
                _rules[transaction].apply(checked, other)
