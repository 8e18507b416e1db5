"""Runs the statements of a fence on the driver of a connection, and explains their errors."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

from fencedlock.fencing._drivers.base import Driver, Statement, Steps


class StepRunner(ABC):
    """The part of a SQL fence that does not depend on its statements."""

    drivers: ClassVar[Mapping[tuple[str, str], type[Driver]]] = {}
    """The supported drivers, by the package and the name of their connection class."""
    other_connections: ClassVar[str] = (
        ". (If you have a cursor, pass cursor.connection. With SQLAlchemy or Django, use "
        "SQLAlchemyFence or DjangoFence)"
    )
    """What follows the list of drivers in the error for an unsupported connection."""

    @abstractmethod
    def explained(self, driver: Driver, error: Exception, statement: Statement) -> Exception | None:
        """Return a clearer error than the driver's error, or None if there is no clearer error.

        Args:
            driver: The driver of the connection.
            error: The error that the driver raised.
            statement: The statement that failed.

        Returns:
            An error of fencedlock, or None.
        """

    def driver_of(self, connection: Any) -> Driver:
        """Return the driver for a connection. Raises TypeError if it is not supported.

        Args:
            connection: A database connection.

        Returns:
            A driver that wraps the connection.
        """
        for cls in type(connection).__mro__:
            driver = self.drivers.get((cls.__module__.partition(".")[0], cls.__name__))
            # The asynchronous classes of mysql-connector have the same names as the blocking ones.
            if driver is not None and "aio" not in cls.__module__.split("."):
                return driver(connection)
        known = ", ".join(dict.fromkeys(package for package, _ in self.drivers))
        raise TypeError(
            f"{type(self).__name__} takes a connection as its first argument, not "
            f"{type(connection).__module__}.{type(connection).__name__}: pass a connection from "
            f"one of {known}{self.other_connections}"
        )

    def run(self, driver: Driver, steps: Steps) -> None:
        """Run the statements of the steps with a synchronous driver.

        Args:
            driver: The driver of the connection.
            steps: The generator of the statements.
        """
        result = None
        while (statement := _next(steps, result)) is not None:
            with self._explaining(driver, statement):
                result = driver.perform(statement)

    async def run_async(self, driver: Driver, steps: Steps) -> None:
        """Run the statements of the steps with an asynchronous driver.

        Args:
            driver: The driver of the connection.
            steps: The generator of the statements.
        """
        result = None
        while (statement := _next(steps, result)) is not None:
            with self._explaining(driver, statement):
                result = await driver.perform(statement)

    @contextmanager
    def _explaining(self, driver: Driver, statement: Statement) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            explained = self.explained(driver, error, statement)
            if explained is None:
                raise
            raise explained from driver.origin(error)

    def _run(self, driver: Driver, steps: Steps) -> Any:
        if not driver.is_async:
            return self.run(driver, steps)
        coroutine: Any = self.run_async(driver, steps)
        # Python shows this name in its warning if the caller forgets to await the result.
        coroutine.__qualname__ = f"{type(self).__name__}.check"
        return coroutine


def _next(steps: Steps, result: Any) -> Statement | None:
    """Send the previous result to the steps, and return the next statement or None at the end."""
    try:
        return steps.send(result)
    except StopIteration:
        return None
