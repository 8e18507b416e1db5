"""Guards, which follow a checked transaction until it ends, and confirm its checks at the commit.

MySQL, SQLite and others can end a transaction by themselves, and run the next statements in a new
one. A guard does not examine those statements. Just before the commit, it asks the database whether
the resource's row still holds the token, which proves that no other holder has passed the fence
since the check. Repeating the check instead would be unsafe, because an older holder may have
changed the data since the program read it.

Only the thread or task that uses a connection changes its guard, so there is no mutex.
"""

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Self

from fencedlock._platform.proxies import is_from
from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError


class FenceKey(NamedTuple):
    """Identifies the row that a check has locked."""

    table: str
    resource: str


class OpenCheck(NamedTuple):
    """A check that has passed in a transaction that has not ended yet."""

    key: FenceKey
    token: FencingToken
    confirm: Callable[[Any], Any]
    """Takes a connection, and raises ConfigurationError unless the row holds the token.

    With an asynchronous driver, the result must be awaited.
    """
    is_needed: Callable[[], bool] = lambda: True
    """Returns False once the application no longer relies on the check."""


def transaction_ended(token: FencingToken) -> ConfigurationError:
    """Return the error for a transaction that has ended without the knowledge of its guard."""
    return ConfigurationError(
        f"the transaction that checked token {token} has ended early, probably because of an error "
        "or a DDL statement. Roll back, review any writes that the database has already committed, "
        "and run the whole transaction again, including the call to check(). (End a checked "
        "transaction with commit() or rollback(), and not with an SQL statement)",
        lock=token.lock,
        token=token,
    )


class _Replacement(partial[Any]):
    """A method that a guard has put on a connection. Its first argument is the guard."""


_ENDINGS = ("commit", "rollback", "close", "reset_session", "invalidate")
"""The methods that end a transaction. The last two are from mysql-connector and SQLAlchemy."""


class Guard:
    """Replaces the methods that end a transaction on one connection, until one of them is called.

    ``commit()`` first confirms the checks of the transaction, and rolls back if that fails.
    """

    def __init__(self, connection: Any) -> None:
        # A reference cycle would keep a dropped connection open, and its rows locked. But DBUtils
        # takes a dropped connection back after the garbage collector has cleared weak references.
        is_revived = is_from(connection, "dbutils")
        self._connection = (lambda: connection) if is_revived else weakref.ref(connection)
        self._checks: list[OpenCheck] = []
        self._cleanups: list[Callable[[], object]] = []
        own = vars(connection)
        self._replaced = {name: own.get(name) for name in _ENDINGS if hasattr(connection, name)}
        """The value that each name had on the object itself, or None if it came from the class."""
        cls = type(self)
        for name in self._replaced:
            own[name] = _Replacement(cls._call, self, name)

    @classmethod
    def find(cls, connection: Any) -> Self | None:
        """Return the guard of the connection's transaction, if it has one."""
        commit = vars(connection).get("commit")
        guard = commit.args[0] if isinstance(commit, _Replacement) else None
        return guard if isinstance(guard, cls) else None

    @classmethod
    def of(cls, connection: Any) -> Self:
        """Return the guard of the connection's transaction, and install it if there is none."""
        return cls.find(connection) or cls(connection)

    def _at_end(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function that removes a hook when the transaction ends."""
        self._cleanups.append(partial(function, *arguments))

    def _target(self) -> Any:
        """Return the connection on which the confirmations run."""
        return self._connection()

    def _to_confirm(self) -> list[OpenCheck]:
        """Return the last check of each row, because a transaction may span several holds."""
        return list({check.key: check for check in self._checks if check.is_needed()}.values())

    def _call(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        """Take the place of the method with this name."""
        if name == "commit":
            return self._commit()
        return getattr(self._end(), name)(*arguments, **options)

    def _commit(self) -> Any:
        try:
            for check in self._to_confirm():
                check.confirm(self._target())
        except BaseException:
            # After a failed commit, SQLAlchemy returns the connection to its pool without a
            # rollback, and the next user would commit the refused writes.
            with suppress(Exception):  # The connection may be broken.
                self._end().rollback()
            raise
        return self._end().commit()

    def _refuse_statement(self) -> None:
        """Raise ConfigurationError if there are checks to confirm, although no transaction is open.

        After SQLite has rolled back, it would commit the next statement without a confirmation.
        """
        if checks := self._to_confirm():
            raise transaction_ended(checks[0].token)

    def _end(self) -> Any:
        """Restore the connection and return it. A caller that kept a method may repeat this."""
        connection = self._connection()
        self._checks.clear()
        while self._cleanups:  # These come first, so that the rollback after an interrupt goes on.
            self._cleanups.pop()()
        while self._replaced:
            name, earlier = self._replaced.popitem()
            vars(connection).pop(name, None)  # mysqlclient refuses delattr().
            if earlier is not None:
                vars(connection)[name] = earlier
        return connection
