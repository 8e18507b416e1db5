"""The SQL of ``fence.transaction()``, which makes a normal end mean that it has committed.

No driver does that. PostgreSQL even reports success for the commit of a failed transaction.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from fencedlock._backends.postgresql.transport.requests import ON_PRIMARY
from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Driver, Ending, Gives, Statement, Steps
from fencedlock.fencing._drivers.postgresql import is_disconnect
from fencedlock.fencing._drivers.runner import StepRunner

_IS_CHECKED = Statement(
    f"{ON_PRIMARY}SELECT pg_catalog.current_setting('fencedlock.passed', true) "
    "OPERATOR(pg_catalog.=) CAST(pg_catalog.txid_current() AS pg_catalog.text)",
    gives=Gives.ROW,
)
"""A driver's status can't tell the checked transaction from one that follows a ``COMMIT``."""

_ENDED = "the transaction has ended inside the block, and some of its writes may be committed"
"""This is a RuntimeError, because our own errors say that nothing was committed."""

_ADVICE = "In transaction(), do not commit or roll back, and catch errors only around a savepoint."


class TransactionSteps(StepRunner):
    """Does what :meth:`Driver.transaction` leaves undone. The results may have to be awaited."""

    _is_marked = False

    def __init__(self, driver: Driver, depth: int) -> None:
        self._driver = driver
        self._depth = depth
        self._savepoint = f"SAVEPOINT fencedlock_{depth}"
        self._is_savepoint = depth > 0 and not driver.is_framework
        """True if nothing but our own savepoint can undo the block."""

    def begin(self) -> Any:
        """Begin the transaction, unless the statement is nested."""
        return self._run(self._driver, self._begin_steps())

    def mark(self) -> Any:
        """Leave a savepoint after the checks, which disappears if the transaction ends."""
        return self._run(self._driver, self._mark_steps())

    def commit(self, raise_if_lost: Callable[[], None]) -> Any:
        """Commit, if the checked transaction is still open and has not failed."""
        return self._run(self._driver, self._commit_steps(raise_if_lost))

    def roll_back(self) -> Any:
        """Undo the block, also if the driver's own rollback was interrupted."""
        return self._run(self._driver, self._rollback_steps())

    def _begin_steps(self) -> Steps:
        if not self._depth:
            yield from self._driver.begin_steps()

    def _mark_steps(self) -> Steps:
        if self._is_savepoint or self._driver.dialect in ("sqlite", "mysql", "mariadb"):
            yield Statement(self._savepoint)
            self._is_marked = True

    def _commit_steps(self, raise_if_lost: Callable[[], None]) -> Steps:
        """A loss comes second if it can, because its error says that nothing was committed."""
        if self._depth:  # The rollback needs the savepoint.
            raise_if_lost()
        try:
            if self._is_marked:
                yield Statement(f"RELEASE {self._savepoint}")
            elif self._driver.dialect == "postgresql" and not (yield _IS_CHECKED)[0]:
                raise RuntimeError(_ENDED)
        except Exception as error:
            if is_disconnect(error):
                raise_if_lost()
            else:
                error.add_note(_ADVICE)
            raise
        if not self._depth:
            raise_if_lost()
            yield from self._driver.end_steps(Ending.COMMIT)

    def _rollback_steps(self) -> Steps:
        try:
            if not self._depth:
                yield from self._driver.end_steps(Ending.ROLLBACK)
            elif self._is_savepoint and self._is_marked:
                yield Statement(f"ROLLBACK TO {self._savepoint}")
                yield Statement(f"RELEASE {self._savepoint}")
        except Exception:
            # After an interrupted query, only the end of the session lets the next holder in.
            if not (self._depth or self._driver.is_async):
                with suppress(Exception):
                    self._driver.connection.close()

    def _explained(
        self, driver: Driver, error: Exception, statement: Statement
    ) -> Exception | None:
        """Replace the driver's error for a missing savepoint, which a retry loop might catch."""
        is_guard = isinstance(error, ConfigurationError)  # It has noticed the end first.
        is_gone = is_guard or "savepoint" in str(driver.origin(error)).lower()
        return RuntimeError(_ENDED) if is_gone and "RELEASE" in statement.sql else None
