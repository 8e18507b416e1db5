"""The method ``transaction()``, and the context manager that it returns.

Interrupts: finish later. A generator holds the real ``with`` statements of the lock and the driver.
If Python drops our ``__exit__`` without having run it, the generator is closed, which ends both.
"""

import weakref
from collections.abc import Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from typing import Any, cast, overload

from fencedlock._base.statements import MustBeEntered, expecting_entry, mark_as_used
from fencedlock._sync.statements import is_looked_up_by_with
from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import AsyncConnection, Driver
from fencedlock.fencing._transaction.life_cycle import Transaction
from fencedlock.fencing._transaction.locks import Locks

_KINDS = (
    "transaction() takes a lock or a token. Use 'with' for a blocking connection and lock, and "
    "'async with' for an asynchronous connection and a lock from fencedlock.asyncio. (In Django, "
    "call a function with the blocking statement through sync_to_async())"
)
_ONE_RESOURCE = (
    "a resource belongs to one lock, so transaction() takes no resource= together with a MultiLock "
    "or under=: remove resource="
)

type _Tokens = FencingToken | tuple[FencingToken, ...]


class HasTransaction:
    """Gives a SQL fence the method ``transaction()``."""

    def _driver_for_transaction(self, connection: Any) -> Driver:
        """Return the driver without any I/O, or raise TypeError."""
        raise NotImplementedError

    @overload
    def transaction[T: (FencingToken, tuple[FencingToken, ...])](
        self,
        connection: AsyncConnection,
        lock: T,
        *,
        resource: str | None = None,
        under: _Tokens | None = None,
    ) -> AbstractAsyncContextManager[T, None]: ...

    @overload
    def transaction[T: (FencingToken, tuple[FencingToken, ...])](
        self, connection: Any, lock: T, *, resource: str | None = None, under: _Tokens | None = None
    ) -> AbstractContextManager[T, None]: ...

    @overload
    def transaction[T](
        self,
        connection: Any,
        lock: AbstractContextManager[T],
        *,
        resource: str | None = None,
        under: _Tokens | None = None,
    ) -> AbstractContextManager[T, None]: ...

    @overload
    def transaction[T](
        self,
        connection: Any,
        lock: AbstractAsyncContextManager[T],
        *,
        resource: str | None = None,
        under: _Tokens | None = None,
    ) -> AbstractAsyncContextManager[T, None]: ...

    def transaction(
        self,
        connection: Any,
        lock: Any,
        *,
        resource: str | None = None,
        under: _Tokens | None = None,
    ) -> Any:
        """Acquire a lock, begin a transaction and check the token. Then commit, and release.

        If the statement ends normally, the transaction has committed under the lock. If it raises
        one of fencedlock's errors, this transaction has committed nothing. A loss that shows only
        after the commit is logged and passed to ``on_lost``. See :ref:`transaction`.

        The statement does not nest on one connection, except in Django. There, inside ``atomic()``
        or with autocommit off, the block is only a savepoint. The next holder then waits for the
        outer commit.

        Args:
            connection: What ``check()`` accepts. Outside Django, it must have no open transaction.
            lock: A lock of any kind, or the result of ``within()``. If you already hold the lock,
                pass its token or a tuple of tokens, and nothing is acquired or released.
            resource: As in ``check()``. Defaults to the name of the lock. It can't be combined with
                a ``MultiLock``, ``under`` or ``PostgreSQLLockFence``.
            under: The token of another lock that you hold, such as the lock of a whole job, or a
                tuple of tokens. They are checked too, and their loss also prevents the commit.
                With a fence table, statements under one token take turns. Defaults to None.

        Returns:
            A context manager that provides what ``with lock`` provides. With an asynchronous
            connection, use ``async with`` and a lock from :mod:`fencedlock.asyncio`.

        Raises:
            AcquireTimeoutError: The lock was still busy when its timeout expired. With a fence
                table on PostgreSQL, the rest of that timeout, but at least one second, also limits
                the check's wait for each other transaction. A token has no timeout, except that of
                FastAPI's ``fenced()``.
            LockLostError: The lock was lost before the commit.
            StaleTokenError: The check has rejected the token, or this process has released the
                hold that the token came from. The second reason does not apply to a token that was
                parsed, copied or unpickled.
            ConfigurationError: A transaction is already open. Or the block has called ``commit()``
                of SQLAlchemy's session or connection, which then saves nothing. Or, with
                ``DjangoFence``, the enclosing ``atomic()`` has already checked and released this
                lock.
            FencedLockError: Any other error of the acquisition or of ``check()``.
            RuntimeError: The block has ended the transaction in a way that the driver allows. Or a
                hook of the commit, such as an ``on_commit`` callback, has raised one of our errors,
                which is the cause.
            TypeError: The connection, the lock and the kind of ``with`` do not fit together.
        """
        driver = self._driver_for_transaction(connection)
        options = {} if resource is None else {"resource": resource}
        check = partial(cast("Any", self).check, connection, **options)
        return expecting_entry(_Statement(driver, check, lock, under), "transaction()")


class _Exit:
    """The descriptor that creates a watched ``__exit__``. See ``_sync/statements.py``."""

    def __get__(self, statement: _Statement | None, _cls: type) -> Callable[..., None]:
        if statement is None:
            return _Statement.leave
        exit_ = partial(statement.leave)
        if statement.manager is None and is_looked_up_by_with():
            statement.watch = weakref.ref(exit_, statement.abandon)
        return exit_


class _Statement(MustBeEntered):
    """The context manager. The generator does not refer to it, so dropping it ends both."""

    manager: Any = None
    watch: object = None

    def __init__(self, driver: Driver, check: partial[Any], lock: Any, under: Any) -> None:
        self._driver = driver
        self._check = check
        self._lock = lock
        self._under = under

    def __enter__(self) -> Any:
        self.manager = contextmanager(self._prepare(is_async=False).run)()
        return self.manager.__enter__()

    __exit__ = _Exit()

    def leave(self, *details: Any) -> None:
        self.manager.__exit__(*details)  # No error is suppressed, not even psycopg.Rollback.
        self.watch = None

    def abandon(self, _watch: object) -> None:
        if self.manager is not None:
            self.manager.gen.close()

    async def __aenter__(self) -> Any:
        self.manager = asynccontextmanager(self._prepare(is_async=True).run_in_task)()
        return await self.manager.__aenter__()

    async def __aexit__(self, *details: object) -> None:
        await self.manager.__aexit__(*details)

    def _prepare(self, *, is_async: bool) -> Transaction:
        """Return the work of the statement. Raise the error of any mistake before the wait."""
        mark_as_used(self)
        if self.manager is not None:
            raise RuntimeError("call transaction() again for each statement")
        if isinstance(self._lock, MustBeEntered):
            mark_as_used(self._lock)
        locks = Locks(self._lock, self._under)
        has_method = hasattr(locks.manager, "__aenter__" if is_async else "__enter__")
        if self._driver.is_async != is_async or not has_method:
            raise TypeError(_KINDS)
        if self._check.keywords and (locks.under or len(locks.names_to_acquire) > 1):
            raise ConfigurationError(_ONE_RESOURCE)
        transaction = Transaction(self._driver, self._check, locks)
        transaction.refuse_hopeless_wait()
        return transaction
