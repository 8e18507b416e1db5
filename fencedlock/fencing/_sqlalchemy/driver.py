"""The driver with which ``fence.transaction()`` begins and ends a transaction of SQLAlchemy."""

from typing import Any

from sqlalchemy import Connection

from fencedlock.fencing._drivers.base import Ending, Statement, Steps
from fencedlock.fencing._drivers.sqlalchemy import SQLAlchemyDriver
from fencedlock.fencing._sqlalchemy.sessions import (
    call_with_connection,
    joins_outer_transaction,
    resolved,
)


class SessionDriver(SQLAlchemyDriver):
    """A session or a connection of either kind. A session has no connection until it begins."""

    is_framework = True
    idle_hint = (
        ". (In SQLAlchemy, any query begins a transaction, and so does reading an attribute after "
        "a commit. In a test, give a session that is bound to an open transaction "
        "join_transaction_mode='create_savepoint')"
    )

    def __init__(self, fence: object, target: Any) -> None:
        super().__init__(resolved(fence, target, "transaction"))
        self.is_async = hasattr(self.connection, "run_sync")

    @property
    def dialect(self) -> str:  # type: ignore[override]
        is_session = hasattr(self.connection, "get_bind")
        bind = self.connection.get_bind() if is_session else self.connection
        return str(bind.dialect.name)

    def is_busy(self) -> bool:
        bind = getattr(getattr(self.connection, "sync_session", self.connection), "bind", None)
        is_bound_to_open = isinstance(bind, Connection) and bind.in_transaction()
        return self.has_open_transaction() or (
            is_bound_to_open and not joins_outer_transaction(self.connection)
        )

    def transaction(self, *, is_nested: bool) -> Any:
        return self.connection.begin_nested() if is_nested else self.connection.begin()

    def perform(self, statement: Statement) -> Any:
        return call_with_connection(
            self, self.connection, lambda core: SQLAlchemyDriver(core).perform(statement)
        )

    def end_steps(self, ending: Ending) -> Steps:
        if ending is Ending.COMMIT and hasattr(self.connection, "flush"):
            yield ending

    def end(self, ending: Ending) -> Any:  # noqa: ARG002
        """Only flush, so that a refusal of the fence does not look like a hook of the commit."""
        return self.connection.flush()
