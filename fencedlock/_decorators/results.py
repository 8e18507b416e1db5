"""Detects a decorated function whose work goes on after its lock has been released."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from typing import Any

from fencedlock.errors import ConfigurationError

_GENERATORS = (Generator, AsyncGenerator)

_NO_STREAMS = ("__len__", "__getitem__", "read", "fetchall", "to_list")
"""The methods that identify collections, query sets, files and database cursors."""

_REMEDY = "'yield from stream'"
_ASYNC_REMEDY = "'async for item in stream: yield item'"
_CLOSING = "Close the stream too, in a 'finally' block or with its context manager"


def raise_if_unfinished(function: Callable[..., object], result: object) -> None:
    """Raise ConfigurationError if the result of a call shows that the body has not run yet."""
    # What contextlib.contextmanager has made of a generator returns an object that has it.
    body = getattr(result, "gen", None) if type(result).__module__ == "contextlib" else result
    if body is None or not (_is_awaited_later(function, body) or is_body_of(function, body)):
        return
    if isinstance(body, Coroutine | Generator):
        body.close()
    elif isinstance(body, Awaitable) and hasattr(body, "cancel"):  # a task that has not begun
        body.cancel()
    advice = "Put @exclusive or @limited directly above the def, below any other decorators"
    if body is not result:
        advice = "Remove the decorator, and acquire the lock inside the context manager"
    elif not hasattr(inspect.unwrap(function), "__code__"):
        advice += ". If the function is compiled, acquire the lock inside the function instead"
    raise ConfigurationError(
        f"{name_of_function(function)} returned a generator or coroutine, whose code would run "
        f"without the lock. {advice}"
    )


def _is_awaited_later(function: Callable[..., object], result: object) -> bool:
    """Return True for a coroutine, or for an awaitable that stands for an ``async def``."""
    # inspect.iscoroutine() and its relatives do not know the objects of Cython and mypyc.
    if isinstance(result, Coroutine):
        return True
    return isinstance(result, Awaitable) and inspect.iscoroutinefunction(inspect.unwrap(function))


def is_body_of(function: Callable[..., object], result: object) -> bool:
    """Return True if the result is a generator that may be the code of the function itself."""
    if not isinstance(result, _GENERATORS):
        return False
    original = inspect.unwrap(function)
    if inspect.isgeneratorfunction(original) or inspect.isasyncgenfunction(original):
        return True
    # A function of mypyc, or of Cython with binding=False, does not say whether it is a generator.
    is_compiled = not (inspect.isgenerator(result) or inspect.isasyncgen(result))
    return is_compiled and not hasattr(original, "__code__")


class StreamCheck:
    """Warns the first time that a function returns a stream. Any thread may call it."""

    def __init__(self, function: Callable[..., object], lock_name: str) -> None:
        self._function_name = name_of_function(function)
        self._lock_name = lock_name
        self._unused = [True]
        """Has an item until the warning is issued. Only one thread can remove that item."""

    def __call__(self, result: object) -> None:
        """Check the result of a call. The caller must be the wrapper of the function."""
        remedy = _remedy_for(result) if self._unused and result is not None else None
        if remedy is None:
            return
        try:
            self._unused.pop()
        except IndexError:
            return
        warnings.warn(
            f"{self._function_name} returned a stream ({type(result).__name__}), but lock "
            f"{self._lock_name!r} is released before the stream is read. To hold the lock until "
            f"the stream ends, {remedy}",
            RuntimeWarning,
            stacklevel=3,
        )


def _remedy_for(result: object) -> str | None:
    """Return what to do about a result that is a stream, or None for any other result.

    This looks at the class, because reading an attribute of a lazy object can start a query.
    """
    if type(result) is tuple and result:  # as in Flask's "return body, status"
        result = result[0]
    cls = type(result)
    if _is_streaming_response(result):
        return "decorate the generator function that produces the body of the response instead"
    is_async = _defines(cls, "__aiter__")
    is_blocking = _defines(cls, "__next__")
    if "Stream" in cls.__name__:  # some SDKs return a context manager that opens the stream
        is_async = is_async or _defines(cls, "__aenter__")
        is_blocking = is_blocking or _defines(cls, "__enter__")
    if not (is_async or is_blocking) or any(_defines(cls, method) for method in _NO_STREAMS):
        return None
    return f"replace 'return stream' with {_ASYNC_REMEDY if is_async else _REMEDY}. {_CLOSING}"


def _is_streaming_response(result: Any) -> bool:
    """Return True for a response of Starlette, Django or Flask whose body is produced later."""
    cls = type(result)
    if _defines(cls, "streaming_content"):
        return getattr(result, "file_to_stream", None) is None
    if _defines(cls, "is_streamed"):
        return bool(result.is_streamed) and not getattr(result, "direct_passthrough", True)
    return _defines(cls, "init_headers") and hasattr(result, "body_iterator")


def _defines(cls: type, name: str) -> bool:
    # hasattr() would ask the metaclass too, which may claim to have every attribute.
    for base in cls.__mro__:  # noqa: SIM110 - a generator would double the cost for each call
        if name in base.__dict__:
            return True
    return False


def name_of_function(function: Callable[..., object]) -> str:
    """Return the name of any callable, for a message."""
    name = getattr(function, "__qualname__", None) or getattr(function, "__name__", None)
    return name or type(function).__qualname__
