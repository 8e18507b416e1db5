"""Takes one ``fence.transaction()`` from the acquisition to the release.

:meth:`Transaction.run` and :meth:`Transaction.run_in_task` differ only in what they await. All
decisions are in the methods that they share.
"""

import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum, auto
from typing import Any

from fencedlock._platform.clock import Deadline
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.log import logger
from fencedlock._runtime.holds.context_holds import usable_holds_named
from fencedlock._token import FencingToken, split_slot
from fencedlock.errors import ConfigurationError, FencedLockError, LockLostError
from fencedlock.fencing._check_waits import CheckWait, current_wait
from fencedlock.fencing._drivers.base import Driver, Ending, Steps
from fencedlock.fencing._drivers.postgresql import is_disconnect
from fencedlock.fencing._transaction.locks import Locks, raise_if_lost
from fencedlock.fencing._transaction.outcome import Outcome
from fencedlock.fencing._transaction.steps import TransactionSteps

ROLLBACK_SECONDS = 1.0
"""How long a cancelled task waits for its rollback, so that its connection is usable again."""

_OPEN = (
    "transaction() needs a connection without an open transaction, which could block the lock's "
    "holder and have outdated data: call commit() or rollback() right before it"
)
_NESTED = (
    "transaction() does not nest, and another one is open on this connection. Inside it, use your "
    "driver's savepoint. For several locks, pass a MultiLock, or a held lock's token as under=. "
    "(If the other one is in a generator, close the generator first. If it is in another thread or "
    "task, give each its own connection)"
)
_AGAIN = (
    "this atomic() has already checked and released lock {!r}, so another holder could be waiting "
    "for its commit: hold the lock around both statements, and pass its token to transaction()"
)
_ADVICE = "In transaction(), do not commit or roll back, and catch errors only around a savepoint."


class State(StrEnum):
    """How far a statement has come. Hashing a ``StrEnum`` runs no Python code."""

    WAITING = auto()
    """It does not use the connection yet."""
    OPEN = auto()
    """It uses the connection, and has committed nothing."""
    COMMITTING = auto()
    """It uses the connection, and the database may have committed."""
    COMMITTED = auto()
    ROLLED_BACK = auto()
    IN_DOUBT = auto()
    """It has failed, but the database may have committed."""


_AFTER_FAILURE = {State.OPEN: State.ROLLED_BACK, State.COMMITTING: State.IN_DOUBT}
"""The states that use the connection, and the state in which a failure leaves each of them."""

_statements: weakref.WeakValueDictionary[int, Transaction] = weakref.WeakValueDictionary()
"""The latest statement for the id of each connection. Nobody iterates over it."""


class Transaction:
    """The work of one statement. Only the thread or task that runs it changes the fields."""

    def __init__(
        self, driver: Driver, check: Callable[[FencingToken], object], locks: Locks
    ) -> None:
        self._driver = driver
        self._check = check
        self._locks = locks
        self._steps = TransactionSteps(driver)
        self._state = State.WAITING
        self._tokens: list[FencingToken] = []

    def run(self) -> Generator[Any]:
        """Run the statement in a thread. The block runs at the ``yield``."""
        steps = self._steps
        wait = CheckWait(self._locks.timeout_seconds)
        with self._reporting(wait), self._locks.manager as entered:
            try:
                self._claim_connection(entered)
                with self._watching_commit(), self._driver.transaction():
                    with current_wait.set(wait):
                        steps.run(steps.begin_and_check(self._check, self._tokens))
                    yield entered
                    steps.run(self._commit_steps())
            finally:
                if self._state in _AFTER_FAILURE:  # Interrupts: no call.
                    self._state = _AFTER_FAILURE[self._state]
                    steps.run(self._failure_steps(wait))

    async def run_in_task(self) -> AsyncGenerator[Any]:
        """Run the statement in a task. The block runs at the ``yield``."""
        from fencedlock.asyncio._statements import Cancelling

        steps = self._steps
        wait = CheckWait(self._locks.timeout_seconds)
        with self._reporting(wait):
            async with self._locks.manager as entered:
                try:
                    self._claim_connection(entered)
                    with self._watching_commit():
                        async with self._driver.transaction():
                            with current_wait.set(wait):
                                await steps.run(steps.begin_and_check(self._check, self._tokens))
                            yield entered
                            if isinstance(self._locks.manager, Cancelling):
                                self._locks.manager.disarm()  # A cancelled commit may succeed.
                            await steps.run(self._commit_steps())
                finally:
                    if self._state in _AFTER_FAILURE:
                        try:
                            await _despite_cancellation(steps.run(self._failure_steps(wait)))
                        finally:  # Until now, other tasks must see that the connection is in use.
                            self._state = _AFTER_FAILURE[self._state]

    # --- the connection

    def refuse_hopeless_wait(self) -> None:
        """Raise ConfigurationError if the statement could not begin even after it has the lock."""
        other = self._open_statement()
        if other is not None and not self._takes_turns_with(other):
            raise ConfigurationError(_NESTED)
        for name in self._locks.names_to_acquire:
            if self._driver.blocks_next_holder(name) and not usable_holds_named(name):
                raise ConfigurationError(_AGAIN.format(name), lock=name)

    def _takes_turns_with(self, other: Transaction) -> bool:
        """Return True if the other statement holds a lock that this caller will wait for.

        Callers may share a connection and a lock, because each statement ends before its release.
        """
        held = {split_slot(token.lock).name for token in other._tokens}
        awaited = held.intersection(self._locks.names_to_acquire)
        return bool(awaited) and not any(map(usable_holds_named, awaited))

    def _open_statement(self) -> Transaction | None:
        """Return the statement that keeps this one from using the connection, if there is one.

        Raises:
            ConfigurationError: The application itself has a transaction open.
        """
        if self._driver.nests:
            return None
        latest = _statements.get(id(self._driver.connection))
        if latest is not None and latest._state in _AFTER_FAILURE:  # noqa: SLF001 - this class
            return latest
        if self._driver.is_busy():
            raise ConfigurationError(_OPEN + self._driver.idle_hint)
        return None

    def _claim_connection(self, entered: Any) -> None:
        """Begin to use the connection, which others may have used during the wait for the lock."""
        self._tokens = self._locks.all_tokens(entered)
        if self._open_statement() is not None:
            raise ConfigurationError(_NESTED)
        _statements[id(self._driver.connection)] = self
        self._state = State.OPEN

    # --- the end of the transaction

    def _commit_steps(self) -> Steps:
        """Commit, unless the transaction has ended early or a lock is lost.

        An early end is reported first, because LockLostError promises that nothing was committed.
        """
        try:
            yield from self._steps.require_checked_transaction()
        except Exception as error:
            if is_disconnect(error):
                self._raise_if_lost()
            else:
                self._state = State.COMMITTING  # The block itself may have committed.
                error.add_note(_ADVICE)
            raise
        self._raise_if_lost()
        yield from self._driver.flush_steps()
        self._state = State.COMMITTING
        yield from self._driver.end_steps(Ending.COMMIT)

    def _raise_if_lost(self) -> None:
        for token in self._tokens:
            raise_if_lost(token)

    def _failure_steps(self, wait: CheckWait) -> Steps:
        yield from self._steps.roll_back()
        if wait.has_timed_out:
            yield from wait.find_blocker()
            yield from self._steps.roll_back()

    # --- what the caller is told

    @contextmanager
    def _watching_commit(self) -> Iterator[None]:
        """Record the commit. Replace one of our errors from inside it, which would deny it."""
        try:
            yield
        except FencedLockError as error:
            if self._state is State.COMMITTING:
                raise RuntimeError(
                    "a hook of the commit has failed, and the transaction may be committed"
                ) from error
            raise
        if self._state is State.COMMITTING:  # The driver may have suppressed the block's error.
            self._state = State.COMMITTED

    @contextmanager
    def _reporting(self, wait: CheckWait) -> Iterator[None]:
        """Report the outcome after the release, whose failure can't change a commit."""
        outcome = Outcome(self._locks.given_tokens)
        try:
            yield
        except Exception as error:
            if self._state is State.COMMITTED:
                _log_failed_release(error)
                return
            if isinstance(error, LockLostError):  # The server has confirmed any doubtful rollback.
                self._state = State.ROLLED_BACK
            wait.explain(error)
            raise
        finally:
            if self._state is State.COMMITTED:
                outcome.committed(self._tokens, self._driver)
            elif self._state is State.IN_DOUBT:
                outcome.in_doubt()
            else:
                outcome.rolled_back()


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
