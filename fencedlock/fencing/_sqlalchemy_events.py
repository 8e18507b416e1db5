"""Event listeners that track what a SQLAlchemy transaction does before and after its check.

Only this module changes the weak collections below. Each entry belongs to one connection or
transaction, which SQLAlchemy allows only one thread to use at a time, so there is no mutex.
"""

from __future__ import annotations

import weakref
from typing import TypeAlias

from sqlalchemy import (
    Connection,
    Transaction,
    event,
    inspect,
)
from sqlalchemy.orm import Session, SessionTransaction

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._sqlite_guard import FrameworkGuard

_Guards: TypeAlias = "weakref.WeakKeyDictionary[Transaction, FrameworkGuard]"
"""Maps a transaction or a savepoint to the guard of a check that lasts until its end."""


_guards: weakref.WeakKeyDictionary[Transaction, _Guards] = weakref.WeakKeyDictionary()
"""The guards of the SQLite transactions that have passed a check."""


_listened_to: weakref.WeakSet[Connection] = weakref.WeakSet()


_session_savepoints: weakref.WeakSet[Transaction] = weakref.WeakSet()
"""The savepoints that stand for a session's whole transaction, as in SQLAlchemy's test recipe."""


@event.listens_for(Session, "after_begin")
def _note_savepoint(session: Session, begun: SessionTransaction, connection: Connection) -> None:
    savepoint = connection.get_nested_transaction()
    is_own = session.join_transaction_mode in ("create_savepoint", "conditional_savepoint")
    if savepoint is not None and is_own and begun.parent is None:
        _session_savepoints.add(savepoint)


def is_in_inner_savepoint(connection: Connection) -> bool:
    """Return True if the connection is in a savepoint that can end before its caller commits."""
    savepoint = connection.get_nested_transaction()
    return savepoint is not None and savepoint not in _session_savepoints


def guard_transaction(connection: Connection, guard: FrameworkGuard) -> None:
    transaction = connection.get_transaction()
    assert transaction is not None
    guards = _guards.setdefault(transaction, weakref.WeakKeyDictionary())
    guards[connection.get_nested_transaction() or transaction] = guard
    if connection not in _listened_to:
        event.listen(connection, "before_cursor_execute", _notify_guard, named=True)
        event.listen(connection, "commit", _notify_guard, named=True)
        _listened_to.add(connection)


def _notify_guard(conn: Connection, statement: str = "COMMIT", **_: object) -> None:
    transaction = conn.get_transaction()
    if transaction is None or transaction not in _guards:
        return
    for checked, guard in list(_guards[transaction].items()):
        if checked is transaction or checked.is_active:
            guard.before_statement(statement)


_Marks: TypeAlias = "weakref.WeakKeyDictionary[SessionTransaction, weakref.ref[SessionTransaction]]"
"""Maps a transaction to the place where an event first occurred: itself, or one of its savepoints.
"""


_checked_in: _Marks = weakref.WeakKeyDictionary()
"""The transactions that have passed a check. Their changes are based on reads after the check."""


_changed_in: _Marks = weakref.WeakKeyDictionary()
"""The transactions that flushed changes to the database before any check."""


def _mark(session: Session, marks: _Marks) -> None:
    transaction = session.get_transaction()
    assert transaction is not None
    marks.setdefault(transaction, weakref.ref(session.get_nested_transaction() or transaction))


@event.listens_for(Session, "after_flush")
def _note_changes(session: Session, _: object) -> None:
    if session.get_transaction() not in _checked_in and _has_changes(session):
        _mark(session, _changed_in)


@event.listens_for(Session, "after_soft_rollback")
def _forget_savepoint(session: Session, ended: SessionTransaction) -> None:
    """Forget the check or the changes of a savepoint that was rolled back."""
    transaction = session.get_transaction()
    if transaction is None:
        return
    for marks in (_checked_in, _changed_in):
        if transaction in marks and marks[transaction]() is ended:
            del marks[transaction]


def _has_changes(session: Session) -> bool:
    return bool(session.dirty or session.deleted)


def refuse_changes_from_before(session: Session) -> None:
    """Raise ConfigurationError if the session has changes at the first check of a transaction.

    Such changes are based on data that the session read before the check, which may be out of date.
    """
    transaction = session.get_transaction()
    if transaction not in _checked_in and (_has_changes(session) or transaction in _changed_in):
        raise ConfigurationError(
            "objects in this session were changed before check() was called. Roll back, and call "
            "check() before you load or change any object"
        )


def expire_unchanged(session: Session) -> None:
    """Expire the attributes that the session loaded before the check.

    Otherwise later queries would return the outdated objects from the session's identity map.
    """
    transaction = session.get_transaction()
    assert transaction is not None
    _mark(session, _checked_in)
    for instance in list(session.identity_map.values()):
        state = inspect(instance)
        if instance in session.deleted:
            continue
        if state.modified:
            session.expire(instance, state.unmodified)
        else:
            session.expire(instance)
