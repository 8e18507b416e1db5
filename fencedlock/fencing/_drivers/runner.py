"""Runs the statements of a fence on the driver of a connection, and explains their errors."""

from abc import ABC, abstractmethod
from typing import Any, ClassVar, cast

from fencedlock.fencing._drivers.base import (
    Call,
    Driver,
    Drivers,
    Ending,
    Pause,
    Statement,
    Step,
    StepsTo,
    find_driver,
)


class StepRunner(ABC):
    """The part of a SQL fence that does not depend on its statements."""

    _drivers: ClassVar[Drivers] = {}
    _other_connections: ClassVar[str] = (
        ". (If you have a cursor, pass cursor.connection. With SQLAlchemy or Django, use "
        "SQLAlchemyFence or DjangoFence)"
    )
    """What follows the list of drivers in the error for an unsupported connection."""

    @abstractmethod
    def _explained(
        self, driver: Driver, error: Exception, statement: Statement
    ) -> Exception | None:
        """Return a clearer error than the driver's error, or None if there is no clearer error."""

    def _as_sent(self, statement: Statement) -> Statement:
        """Return the statement with any hints for a proxy."""
        return statement

    def _driver_of(self, connection: Any) -> Driver:
        """Return the driver for a connection. Raises TypeError if it is not supported."""
        driver = find_driver(connection, self._drivers)
        if driver is not None:
            return driver
        known = ", ".join(dict.fromkeys(package for package, _ in self._drivers))
        raise TypeError(
            f"{type(self).__name__} takes a connection as its first argument, not "
            f"{type(connection).__module__}.{type(connection).__name__}: pass a connection from "
            f"one of {known}{self._other_connections}"
        )

    def _run_blocking[Result](self, driver: Driver, steps: StepsTo[Result]) -> Result:
        """Run the steps with a synchronous driver, and return their result."""
        try:
            step = next(steps)
            while True:
                try:
                    result = self._perform(driver, step)
                except BaseException as error:
                    step = steps.throw(self._clearest(driver, error, step))
                else:
                    step = steps.send(result)
        except StopIteration as end:
            return cast("Result", end.value)

    async def _run_async[Result](self, driver: Driver, steps: StepsTo[Result]) -> Result:
        """Run the steps with an asynchronous driver, and return their result."""
        try:
            step = next(steps)
            while True:
                try:
                    result = await self._perform(driver, step)
                except BaseException as error:
                    step = steps.throw(self._clearest(driver, error, step))
                else:
                    step = steps.send(result)
        except StopIteration as end:
            return cast("Result", end.value)

    def _perform(self, driver: Driver, step: Step) -> Any:
        if isinstance(step, Ending):
            return driver.end(step)
        if isinstance(step, Call):
            return step.function()
        if isinstance(step, Pause):
            return driver.pause(step.seconds)
        return driver.perform(self._as_sent(step))

    def _clearest(self, driver: Driver, error: BaseException, step: Step) -> BaseException:
        """Return our explanation of a step's error, or else the error itself."""
        if not (isinstance(error, Exception) and isinstance(step, Statement)):
            return error
        explained = self._explained(driver, error, step)
        if explained is None:
            return error
        explained.__cause__ = driver.origin(error)
        return explained

    def _run(self, driver: Driver, steps: StepsTo[object], method: str = "check") -> Any:
        if not driver.is_async:
            return self._run_blocking(driver, steps)
        coroutine: Any = self._run_async(driver, steps)
        # Python shows this name in its warning if the caller forgets to await the result.
        coroutine.__qualname__ = f"{type(self).__name__}.{method}"
        return coroutine
