"""The driver with which ``fence.transaction()`` begins and ends a transaction of SQLAlchemy."""

from functools import partial
from typing import Any, NoReturn

from sqlalchemy import Connection

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Call, Ending, Statement, Steps
from fencedlock.fencing._drivers.sqlalchemy import SQLAlchemyDriver
from fencedlock.fencing._sqlalchemy.sessions import (
    call_with_connection,
    joins_outer_transaction,
    resolved,
)


class SessionDriver(SQLAlchemyDriver):
    """A session or a connection of either kind. A session has no connection until it begins."""

    idle_hint = (
        ". (In SQLAlchemy, any query begins a transaction, and so does reading an attribute after "
        "a commit. In a test, give a session that is bound to an open transaction "
        "join_transaction_mode='create_savepoint')"
    )

    def __init__(self, fence: object, target: Any) -> None:
        super().__init__(resolved(fence, target, "transaction"))
        self.is_async = hasattr(self.connection, "run_sync")
        name = "sync_session" if hasattr(self.connection, "sync_session") else "sync_connection"
        self._blocking: Any = getattr(self.connection, name, None) or self.connection
        """The session or connection that does the work, even for an asynchronous one."""
        self._earlier_commits: dict[object, object] = {}
        """The objects whose ``commit()`` is refused, each with its own value, such as a mock."""

    @property
    def dialect(self) -> str:  # type: ignore[override]
        is_session = hasattr(self.connection, "get_bind")
        bind = self.connection.get_bind() if is_session else self.connection
        return str(bind.dialect.name)

    def is_busy(self) -> bool:
        bind = getattr(self._blocking, "bind", None)
        is_bound_to_open = isinstance(bind, Connection) and bind.in_transaction()
        return self.has_open_transaction() or (
            is_bound_to_open and not joins_outer_transaction(self.connection)
        )

    def transaction(self) -> Any:
        return self.connection.begin()

    def perform(self, statement: Statement) -> Any:
        return call_with_connection(
            self, self.connection, lambda core: SQLAlchemyDriver(core).perform(statement)
        )

    def begin_steps(self) -> Steps:
        """Refuse ``commit()`` in the block. SQLAlchemy would save, and fail only afterwards.

        The end of ``begin()`` does not call that method. An event would come too late for a
        connection, which SQLAlchemy does not roll back after a failed commit.
        """
        self._replace_commit(self._blocking)
        if not isinstance(self._blocking, Connection):
            yield Call(partial(call_with_connection, self, self.connection, self._replace_commit))

    def _replace_commit(self, target: object) -> None:
        self._earlier_commits[target] = vars(target).get("commit")
        vars(target)["commit"] = _refuse_commit

    def flush_steps(self) -> Steps:
        """Flush now, so that a refusal of the fence does not look like a hook of the commit."""
        if hasattr(self.connection, "flush"):
            yield Call(self.connection.flush)

    def end_steps(self, ending: Ending) -> Steps:
        for target, earlier in self._earlier_commits.items():
            vars(target).pop("commit", None)
            if earlier is not None:
                vars(target)["commit"] = earlier
        self._earlier_commits.clear()
        if ending is Ending.ROLLBACK and self.has_open_transaction():
            yield Call(self.connection.rollback)


def _refuse_commit() -> NoReturn:
    raise ConfigurationError(
        "transaction() commits at the end of its block, and this call has saved nothing: remove "
        "commit(), or call flush() if you need generated values"
    )
