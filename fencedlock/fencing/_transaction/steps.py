"""The SQL of ``fence.transaction()``, which makes a normal end mean that it has committed.

No driver does that. PostgreSQL even reports success for the commit of a failed transaction.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from fencedlock._backends.postgresql.transport.requests import ON_PRIMARY
from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError
from fencedlock.fencing._drivers.base import Call, Driver, Ending, Gives, Statement, Steps
from fencedlock.fencing._drivers.runner import StepRunner
from fencedlock.fencing._transaction.locks import raise_if_released

_IS_CHECKED = Statement(
    f"{ON_PRIMARY}SELECT pg_catalog.current_setting('fencedlock.passed', true) "
    "OPERATOR(pg_catalog.=) CAST(pg_catalog.txid_current() AS pg_catalog.text)",
    gives=Gives.ROW,
)
"""A driver's status can't tell the checked transaction from one that follows a ``COMMIT``."""

_ENDED = "the transaction has ended inside the block, and some of its writes may be committed"
"""This is a RuntimeError, because our own errors say that nothing was committed."""


class TransactionSteps(StepRunner):
    """Does what :meth:`Driver.transaction` leaves undone."""

    _savepoint: str | None = None
    """A savepoint after the checks, which disappears if the transaction ends."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def run(self, steps: Steps) -> Any:
        """Run steps on the connection. The result may have to be awaited."""
        return self._run(self._driver, steps)

    def begin_and_check(
        self, check: Callable[[FencingToken], object], tokens: list[FencingToken]
    ) -> Steps:
        """Begin the transaction, and check each token."""
        yield from self._driver.begin_steps()
        for token in tokens:
            yield Call(partial(check, token))
            raise_if_released(token)  # The fence's own error comes first, because it says more.
        if self._driver.dialect in ("sqlite", "mysql", "mariadb"):
            self._savepoint = f"SAVEPOINT fencedlock_{self._driver.depth()}"
            yield Statement(self._savepoint)

    def require_checked_transaction(self) -> Steps:
        """Raise an error unless the checked transaction is still open and has not failed."""
        if self._savepoint is not None:
            yield Statement(f"RELEASE {self._savepoint}")
        elif self._driver.dialect == "postgresql" and not (yield _IS_CHECKED)[0]:
            raise RuntimeError(_ENDED)

    def roll_back(self) -> Steps:
        """Undo the block, also if the driver's own rollback was interrupted."""
        try:
            yield from self._driver.end_steps(Ending.ROLLBACK)
        except Exception:
            # After an interrupted query, only the end of the session lets the next holder in.
            if not self._driver.is_async:
                with suppress(Exception):
                    self._driver.connection.close()

    def _explained(
        self, driver: Driver, error: Exception, statement: Statement
    ) -> Exception | None:
        """Replace the driver's error for a missing savepoint, which a retry loop might catch."""
        is_guard = isinstance(error, ConfigurationError)  # It has noticed the end first.
        is_gone = is_guard or "savepoint" in str(driver.origin(error)).lower()
        return RuntimeError(_ENDED) if is_gone and "RELEASE" in statement.sql else None
