"""Finds the connection of a SQLAlchemy session, for the fences that accept sessions."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias

from sqlalchemy import Connection
from sqlalchemy.orm import Session, scoped_session

from fencedlock.fencing._sqlalchemy_events import expire_unchanged, refuse_changes_from_before
from fencedlock.fencing._sqlalchemy_routing import guard_routing, has_joined, sessions_of

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

Synchronous: TypeAlias = Connection | Session | scoped_session[Any]
Asynchronous: TypeAlias = "AsyncConnection | AsyncSession | async_scoped_session[Any]"


def call_with_connection(
    fence: object,
    target: Synchronous | Asynchronous,
    act: Callable[[Connection], None],
    *,
    is_check: bool = True,
) -> Any:
    """Call ``act`` with the target's connection, or return a coroutine that calls it."""
    # SQLAlchemy's asyncio module needs greenlet, so it is used only if already imported.
    asynchronous = sys.modules.get("sqlalchemy.ext.asyncio")
    if isinstance(target, scoped_session) or (
        asynchronous and isinstance(target, asynchronous.async_scoped_session)
    ):
        target = target()
    if asynchronous and isinstance(
        target, asynchronous.AsyncSession | asynchronous.AsyncConnection
    ):
        coroutine: Any = target.run_sync(
            lambda synchronous: call_with_connection(fence, synchronous, act, is_check=is_check)
        )
        # Python shows this name in its warning if the caller forgets to await the result.
        coroutine.__qualname__ = f"{type(fence).__name__}.check"
        return coroutine
    if isinstance(target, Session):
        connection = target.connection()
        sessions = [target]
    elif isinstance(target, Connection):
        connection = target
        sessions = sessions_of(connection)
    else:
        raise TypeError(
            f"{fence!r} takes a Connection, Session or AsyncSession as its first argument, not "
            f"{type(target).__name__}: if you have an engine, use 'with engine.begin() as "
            "connection:'"
        )
    if is_check:
        _check(act, connection, sessions)
    else:
        act(connection)
    return None


def _check(
    check: Callable[[Connection], None], connection: Connection, sessions: list[Session]
) -> None:
    """Run a check, and keep the connection's sessions from using outdated values afterwards."""
    joined = [session for session in sessions if has_joined(session, connection)]
    for session in joined:
        refuse_changes_from_before(session)
    check(connection)
    for session in joined:
        expire_unchanged(session)
    for session in sessions:
        guard_routing(session, connection)


def joins_outer_transaction(target: object) -> bool:
    """Return True for a session that is set up as in SQLAlchemy's recipe for test suites."""
    if callable(target):  # a scoped session
        target = target()
    session = getattr(target, "sync_session", target)
    return (
        isinstance(session, Session)
        and session.join_transaction_mode == "create_savepoint"
        and isinstance(session.get_bind(), Connection)
    )
