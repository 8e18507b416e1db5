"""Keeps a SQLAlchemy session from sending parts of a checked transaction to a replica.

A session can choose an engine for each statement, so the check itself can't tell where later
statements will go. This module contains all uses of SQLAlchemy's private names.
"""

from __future__ import annotations

import weakref
from typing import Any, TypeAlias

from sqlalchemy import Connection, Engine, MetaData, Table, Transaction, UpdateBase, inspect
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session
from sqlalchemy.orm import session as session_module
from sqlalchemy.sql import visitors

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import IS_STANDBY, ONE_CONNECTION

_Bind: TypeAlias = Engine | Connection

_UNKNOWN_TABLE = Table("unknown", MetaData())
"""Stands for the tables of a statement that is plain text."""


def sessions_of(connection: Connection) -> list[Session]:
    """Return the sessions that use the connection, or that were created with it."""
    # An event listener would miss the first session, because this module may be imported by the
    # first check. valuerefs() makes a copy, so other threads may create sessions meanwhile.
    references = session_module._sessions.valuerefs()  # noqa: SLF001 - adapter for SQLAlchemy
    return [
        session
        for reference in references
        if (session := reference()) is not None
        and (session.bind is connection or has_joined(session, connection))
    ]


def has_joined(session: Session, connection: Connection) -> bool:
    """Return True if the connection is part of the session's current transaction."""
    transaction = session.get_transaction()
    if transaction is None:
        return False
    return connection in transaction._connections  # noqa: SLF001 - adapter for SQLAlchemy


def guard_routing(session: Session, checked: Connection) -> None:
    """Guard the session until the transaction of the checked connection ends."""
    guard = vars(session).get("get_bind")
    if not isinstance(guard, _RoutingGuard):
        guard = _RoutingGuard(session)
        vars(session)["get_bind"] = guard
    guard.check_passed(checked)


class _RoutingGuard:
    """Replaces ``get_bind()`` of one session, because no event reports its result.

    A session belongs to one thread at a time, so there is no mutex.
    """

    def __init__(self, session: Session) -> None:
        self._reference = weakref.ref(session)  # A cycle would keep a dropped session alive.
        self._patched_get_bind = vars(session).get("get_bind")
        self._transactions: weakref.WeakSet[Transaction] = weakref.WeakSet()

    @property
    def _session(self) -> Session:
        session = self._reference()
        assert session is not None
        return session

    def check_passed(self, connection: Connection) -> None:
        transaction = connection.get_transaction()
        assert transaction is not None
        self._transactions.add(transaction)

    def __call__(self, mapper: Any = None, clause: Any = None, **arguments: Any) -> _Bind:
        arguments.update(mapper=mapper, clause=clause)
        bind = self._route(arguments)
        checked = [each.connection for each in self._transactions if each.is_active]
        if not checked or any(self._leads_to(bind, each) for each in checked):
            return bind
        if self._is_another_database(bind, arguments, checked):
            return bind
        raise ConfigurationError(
            "this session routes a statement away from the connection that checked the token, so "
            f"it could read outdated data from a replica. Roll back, and {ONE_CONNECTION}"
        )

    def _route(self, arguments: dict[str, Any]) -> _Bind:
        """Call the session's own ``get_bind()``."""
        if self._patched_get_bind is None:
            return type(self._session).get_bind(self._session, **arguments)
        bind: _Bind = self._patched_get_bind(**arguments)
        return bind

    def _leads_to(self, bind: _Bind, checked: Connection) -> bool:
        return bind is checked or (bind is checked.engine and has_joined(self._session, checked))

    def _is_another_database(
        self, bind: _Bind, arguments: dict[str, Any], checked: list[Connection]
    ) -> bool:
        if any(bind.engine is each.engine for each in checked):
            return False
        if arguments.get("bind") is bind and isinstance(arguments["clause"], UpdateBase):
            return True  # The application has sent this write to that database on purpose.
        if not self._is_only_route(bind, arguments):
            return False
        if arguments["clause"] is None:
            return True  # The caller may be AsyncSession.get_bind(), which can't run a query.
        return not any(self._is_standby_of(bind, each) for each in checked)

    def _is_only_route(self, bind: _Bind, arguments: dict[str, Any]) -> bool:
        """Return True if the session both reads and writes the statement's table through a bind."""
        table = _table_of(arguments["mapper"], arguments["clause"])
        if table is not _UNKNOWN_TABLE:  # For plain text, only bind= can name the database.
            arguments = {name: value for name, value in arguments.items() if name != "bind"}
        # SQLAlchemy's documentation tells routers to recognize a write by this private flag.
        state = vars(self._session)
        was_flushing = state["_flushing"]
        try:
            state["_flushing"] = False
            reader = self._route({**arguments, "clause": table})
            state["_flushing"] = True
            writer = self._route({**arguments, "clause": table.update()})
        except UnboundExecutionError:  # The application passes bind= with every statement.
            return True
        finally:
            state["_flushing"] = was_flushing
        return reader.engine is writer.engine is bind.engine

    def _is_standby_of(self, bind: _Bind, checked: Connection) -> bool:
        has_same_name = bind.engine.url.database == checked.engine.url.database
        if not has_same_name or bind.dialect.name != "postgresql":
            return False
        connection = self._session.connection(bind_arguments={"bind": bind})
        return bool(connection.exec_driver_sql(IS_STANDBY).scalar())


def _table_of(mapper: Any, clause: Any) -> Table:
    """Return the first table of the mapper or the statement."""
    source = clause if mapper is None else inspect(mapper).persist_selectable
    tables = (each for each in visitors.iterate(source) if isinstance(each, Table))
    return next(tables, _UNKNOWN_TABLE)
