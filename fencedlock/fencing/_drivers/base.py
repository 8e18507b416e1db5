"""The statements that a SQL fence generates, and the interface of the drivers that run them."""

from __future__ import annotations

import functools
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Mapping
from enum import Enum, auto
from typing import Any, ClassVar, NamedTuple, Protocol

_PARAMETER = re.compile(r"(?<![:\w]):([a-z_0-9]+)")  # not the type in a cast such as x::text


class Gives(Enum):
    """The kind of result that a driver returns for a statement."""

    NOTHING = auto()
    ROW = auto()
    """The first row, or None."""
    COUNT = auto()
    """The number of matched rows."""
    INSERTED = auto()
    """True if the row was inserted, and False if it already existed.

    The statement runs in a savepoint, so that the transaction can continue after a conflict.
    """


class Statement(NamedTuple):
    """An SQL statement, with parameters written as ``:name``."""

    sql: str
    parameters: Mapping[str, Any] = {}
    gives: Gives = Gives.NOTHING


Steps = Generator[Statement, Any, None]


class Style(Enum):
    """The parameter style of a driver. FORMAT and NAMED are defined by PEP 249."""

    FORMAT = auto()
    NUMERIC_DOLLAR = auto()
    NAMED = auto()


class _Translation(NamedTuple):
    """A statement in the parameter style of a driver."""

    sql: str
    parameter_names: tuple[str, ...]
    """The names of the parameters, in the order in which the driver expects their values."""


@functools.lru_cache(maxsize=256)
def _translate(sql: str, style: Style) -> _Translation:
    """Rewrite the ``:name`` parameters of a statement in this style."""
    names = tuple(_PARAMETER.findall(sql))
    if style is Style.FORMAT:
        return _Translation(_PARAMETER.sub("%s", sql), names)
    unique = tuple(dict.fromkeys(names))
    if style is Style.NUMERIC_DOLLAR:
        numbered = _PARAMETER.sub(lambda match: f"${unique.index(match[1]) + 1}", sql)
        return _Translation(numbered, unique)
    return _Translation(sql, unique)


class Driver(ABC):
    """Runs the statements of a fence on one database connection."""

    style: ClassVar[Style] = Style.FORMAT
    is_async: ClassVar[bool] = False
    begin_hint: ClassVar[str]
    """The advice on how to begin a transaction, for error messages."""
    create_hint: ClassVar[str] = (
        "call create() and commit, or run the statement from ddl() in a migration"
    )
    """The advice on how to create the fence table, for error messages."""

    def __init__(self, connection: Any) -> None:
        self.connection: Any = connection

    @abstractmethod
    def in_transaction(self) -> bool | None:
        """Return whether a transaction is open, or None if the driver does not know.

        The fence calls this after a statement. False means that the statement was autocommitted.
        """

    @abstractmethod
    def execute(self, sql: str, parameters: Any, gives: Gives) -> Any:
        """Run a statement in this driver's parameter style, and return what ``gives`` specifies.

        The result must be awaited if ``is_async`` is true.
        """

    def raw(self) -> Any:
        """Return the underlying connection, without the wrapper of a framework or a pool."""
        return self.connection

    def origin(self, error: Exception) -> Exception:
        """Return the underlying error, without the wrapper of a framework."""
        return error

    def perform(self, statement: Statement) -> Any:
        """Translate a statement to this driver's parameter style, and :meth:`execute` it."""
        sql, names = _translate(statement.sql, self.style)
        values = statement.parameters
        if not names:
            return self.execute(sql, None, statement.gives)
        if self.style is Style.NAMED:
            return self.execute(sql, {name: values[name] for name in names}, statement.gives)
        return self.execute(sql, [values[name] for name in names], statement.gives)


class AsyncConnection(Protocol):
    """An asynchronous connection of asyncpg, aiosqlite or psycopg."""

    @property
    def execute(self) -> Callable[..., Awaitable[Any]]:
        """Run a statement."""
