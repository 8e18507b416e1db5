"""``fence.transaction()``: acquire, begin, check, commit and release, in one statement.

Interrupts: finish later. A generator holds the real ``with`` statements of the lock and the driver.
If Python drops our ``__exit__`` without having run it, the generator is closed, which ends both.
"""

import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import Any, cast, overload

from fencedlock._base.statements import MustBeEntered, expecting_entry, mark_as_used
from fencedlock._platform.clock import Deadline
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.log import logger
from fencedlock._runtime.callers.owners import current_owner
from fencedlock._runtime.holds.context_holds import usable_holds, usable_holds_named
from fencedlock._runtime.holds.loss import raise_before_commit
from fencedlock._runtime.state.client_state import entries_named, holds_named
from fencedlock._sync.statements import is_looked_up_by_with
from fencedlock._token import FencingToken, split_slot
from fencedlock.errors import ConfigurationError, FencedLockError, LockLostError
from fencedlock.fencing._checks import require_token
from fencedlock.fencing._drivers.base import AsyncConnection, Driver
from fencedlock.fencing._transaction_steps import TransactionSteps

_OPEN = (
    "transaction() needs a connection without an open transaction, which could block the lock's "
    "holder and have outdated data: call commit() or rollback() right before it"
)
_NESTED = (
    "transaction() can be nested only for a token, or for a reentrant lock that the caller already "
    "holds: pass a MultiLock to the outer statement"
)
_AGAIN = (
    "this atomic() has already checked and released lock {!r}, so another holder could be waiting "
    "for its commit: hold the lock around both statements, and pass its token to transaction()"
)
_SHARED = "another thread or task is in transaction() on this connection: give each one its own"
_KINDS = (
    "transaction() takes a lock or a token. Use 'with' for a blocking connection and lock, and "
    "'async with' for an asynchronous connection and a lock from fencedlock.asyncio. (In Django, "
    "call a function with the blocking statement through sync_to_async())"
)

ROLLBACK_SECONDS = 1.0
"""How long a cancelled task waits for its rollback, so that its connection is usable again."""

_statements: weakref.WeakValueDictionary[tuple[int, int], _Transaction]
_statements = weakref.WeakValueDictionary()
"""The latest statement for the id of each connection and each depth. Nobody iterates over it."""


class HasTransaction:
    """Gives a SQL fence the method ``transaction()``."""

    def _driver_for_transaction(self, connection: Any) -> Driver:
        """Return the driver without any I/O, or raise TypeError."""
        raise NotImplementedError

    @overload
    def transaction[T: (FencingToken, tuple[FencingToken, ...])](
        self, connection: AsyncConnection, lock: T, *, resource: str | None = None
    ) -> AbstractAsyncContextManager[T, None]: ...

    @overload
    def transaction[T: (FencingToken, tuple[FencingToken, ...])](
        self, connection: Any, lock: T, *, resource: str | None = None
    ) -> AbstractContextManager[T, None]: ...

    @overload
    def transaction[T](
        self, connection: Any, lock: AbstractContextManager[T], *, resource: str | None = None
    ) -> AbstractContextManager[T, None]: ...

    @overload
    def transaction[T](
        self, connection: Any, lock: AbstractAsyncContextManager[T], *, resource: str | None = None
    ) -> AbstractAsyncContextManager[T, None]: ...

    def transaction(self, connection: Any, lock: Any, *, resource: str | None = None) -> Any:
        """Acquire a lock, begin a transaction and check the token. Then commit, and release.

        If the statement ends normally, the transaction has committed under the lock. If it raises
        one of fencedlock's errors, nothing was committed. A loss that shows only after the commit
        is logged and passed to ``on_lost``. See :ref:`transaction`.

        Inside another ``transaction()``, or in Django inside ``atomic()`` or with autocommit off,
        the block is only a savepoint. The next holder then waits for the outer commit.

        Args:
            connection: What ``check()`` accepts. Outside Django, it must have no open transaction.
            lock: A lock of any kind, or the result of ``within()``. If you already hold the lock,
                pass its token or a tuple of tokens, and nothing is acquired or released.
            resource: As in ``check()``. Defaults to the name of the lock. A ``MultiLock`` and
                ``PostgreSQLLockFence`` take none.

        Returns:
            A context manager that provides what ``with lock`` provides. With an asynchronous
            connection, use ``async with`` and a lock from :mod:`fencedlock.asyncio`.

        Raises:
            LockLostError: The lock was lost before the commit.
            StaleTokenError: The check has rejected the token.
            ConfigurationError: A transaction is already open. Or, with ``DjangoFence``, the
                enclosing ``atomic()`` has already checked and released this lock.
            FencedLockError: Any other error of the acquisition or of ``check()``.
            RuntimeError: The block has committed or rolled back. Or a hook of the commit, such as
                an ``on_commit`` callback, has raised one of our errors, which is the cause.
            TypeError: The connection, the lock and the kind of ``with`` do not fit together.
        """
        driver = self._driver_for_transaction(connection)
        options = {} if resource is None else {"resource": resource}
        check = partial(cast("Any", self).check, connection, **options)
        return expecting_entry(_Statement(_Transaction(driver, check, lock)), "transaction()")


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

    def __init__(self, transaction: _Transaction) -> None:
        self._transaction = transaction

    def __enter__(self) -> Any:
        self._begin(contextmanager(self._transaction.run), is_async=False)
        return self.manager.__enter__()

    __exit__ = _Exit()

    def leave(self, *details: Any) -> None:
        self.manager.__exit__(*details)  # No error is suppressed, not even psycopg.Rollback.
        self.watch = None

    def abandon(self, _watch: object) -> None:
        if self.manager is not None:
            self.manager.gen.close()

    async def __aenter__(self) -> Any:
        self._begin(asynccontextmanager(self._transaction.run_in_task), is_async=True)
        return await self.manager.__aenter__()

    async def __aexit__(self, *details: object) -> None:
        await self.manager.__aexit__(*details)

    def _begin(self, make_manager: Callable[[], object], *, is_async: bool) -> None:
        mark_as_used(self)
        if self.manager is not None:
            raise RuntimeError("call transaction() again for each statement")
        self._transaction.refuse_mistakes(is_async=is_async)
        self.manager = make_manager()


class _Transaction:
    """The work of one statement. Only the thread or task that runs it changes the fields."""

    caller: object = None
    """The thread or task, while the statement uses the connection."""
    _is_committing = _has_committed = False

    def __init__(self, driver: Driver, check: partial[Any], lock: Any) -> None:
        self._driver = driver
        self._check = check
        is_held = isinstance(lock, FencingToken | tuple | list)
        self._lock: Any = nullcontext(lock) if is_held else lock
        inner = getattr(lock, "_lock", lock)  # as of within()
        self._members = () if is_held else getattr(inner, "locks", (inner,))

    def run(self) -> Generator[Any]:
        try:
            with self._lock as entered:
                tokens = _tokens_in(entered)
                depth = self._claim_connection()
                steps = TransactionSteps(self._driver, depth)
                try:
                    self.caller = current_owner()
                    with self._driver.transaction(is_nested=depth > 0):
                        steps.begin()
                        for token in tokens:
                            self._check(token)
                        steps.mark()
                        yield entered
                        steps.commit(partial(_raise_if_lost, tokens))
                        self._is_committing = depth == 0
                    self._has_committed = True
                except FencedLockError as error:
                    self._raise_if_from_hook(error)
                    raise
                finally:
                    self.caller = None  # Interrupts: no call.
                    if not self._has_committed:
                        steps.roll_back()
        except Exception as error:
            if not self._has_committed:
                raise
            _log_failed_release(error)

    async def run_in_task(self) -> AsyncGenerator[Any]:
        from fencedlock.asyncio._statements import Cancelling

        try:
            async with self._lock as entered:
                tokens = _tokens_in(entered)
                depth = self._claim_connection()
                steps = TransactionSteps(self._driver, depth)
                try:
                    self.caller = current_owner()
                    async with self._driver.transaction(is_nested=depth > 0):
                        await steps.begin()
                        for token in tokens:
                            await self._check(token)
                        await steps.mark()
                        yield entered
                        if isinstance(self._lock, Cancelling):
                            self._lock.disarm()  # A commit that is cancelled may still succeed.
                        await steps.commit(partial(_raise_if_lost, tokens))
                        self._is_committing = depth == 0
                    self._has_committed = True
                except FencedLockError as error:
                    self._raise_if_from_hook(error)
                    raise
                finally:
                    try:
                        if not self._has_committed:
                            await _despite_cancellation(steps.roll_back())
                    finally:
                        self.caller = None
        except Exception as error:
            if not self._has_committed:
                raise
            _log_failed_release(error)

    def _raise_if_from_hook(self, error: FencedLockError) -> None:
        """Replace an error from inside the commit, which would say that nothing was committed."""
        if self._is_committing:
            raise RuntimeError(
                "a hook of the commit has failed, and the transaction may be committed"
            ) from error

    def refuse_mistakes(self, *, is_async: bool) -> None:
        """Raise an error before the lock is requested."""
        if isinstance(self._lock, MustBeEntered):
            mark_as_used(self._lock)
        has_method = hasattr(self._lock, "__aenter__" if is_async else "__enter__")
        if self._driver.is_async != is_async or not has_method:
            raise TypeError(_KINDS)
        if self._check.keywords and len(self._members) > 1:
            raise ConfigurationError("a resource belongs to one lock, and not to a MultiLock")
        # Another caller's statement on a shared connection ends before that caller's release.
        is_nested = current_owner() in self._callers() and not self._driver.nests_freely
        if is_nested and 0 in [getattr(each, "depth", 0) for each in self._members]:
            raise ConfigurationError(_NESTED)
        for name in [getattr(each, "name", "") for each in self._members]:
            if self._driver.blocks_next_holder(name) and not usable_holds_named(name):
                raise ConfigurationError(_AGAIN.format(name), lock=name)

    def _callers(self) -> list[object]:
        """Return the callers of the statements that are open on the connection, outermost first."""
        callers: list[object] = []
        key = id(self._driver.connection)
        while (each := _statements.get((key, len(callers)))) is not None and each.caller:
            callers.append(each.caller)
        if not callers and self._driver.is_busy():
            raise ConfigurationError(_OPEN + self._driver.idle_hint)
        return callers

    def _claim_connection(self) -> int:
        """Return the depth. Others may have used the connection during the wait for the lock."""
        callers = self._callers()
        if callers and callers[0] is not current_owner():
            raise ConfigurationError(_SHARED)
        _statements[id(self._driver.connection), len(callers)] = self
        return len(callers)


async def _despite_cancellation(rollback: Coroutine[Any, Any, None]) -> None:
    """Await the rollback. In a cancelled scope, anyio would cancel every await."""
    import asyncio

    task = asyncio.create_task(rollback)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        deadline = Deadline(ROLLBACK_SECONDS)
        while not task.done() and deadline.left():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task], timeout=deadline.left())
        raise


def _log_failed_release(error: Exception) -> None:
    raise_if_handlers(error)
    if not isinstance(error, LockLostError):  # That is already in the log.
        logger.warning("a transaction has committed, but its release has failed: %s", str(error))


def _tokens_in(entered: Any) -> list[FencingToken]:
    """Return the tokens in the value of a lock's statement, in the order of all other callers."""
    for name in ("fencing_token", "tokens", "token"):  # of a drop-in, of permits, and of a term
        entered = getattr(entered, name, entered)
    tokens = list(entered) if isinstance(entered, tuple | list) and entered else [entered]
    for token in tokens:
        require_token(token)
    return sorted(tokens, key=lambda token: token.lock)


def _raise_if_lost(tokens: list[FencingToken]) -> None:
    for token in tokens:
        name = split_slot(token.lock).name
        found = [(entry, hold) for entry, hold in holds_named(name) if token in hold.fencing_tokens]
        for entry, hold in found:  # Other readers may have the same token.
            if len(found) == 1 or (entry, hold) in usable_holds(entries_named(name)):
                raise_before_commit(entry.state, hold)
