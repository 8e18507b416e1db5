"""The code of an application, which ``test_compiled_code.py`` compiles with Cython and mypyc."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any


def function(probe: Callable[[], Any]) -> Any:
    return probe()


async def coroutine(probe: Callable[[], Any]) -> Any:
    await asyncio.sleep(0)
    return probe()


def generator(probe: Callable[[], Any]) -> Iterator[Any]:
    yield probe()


def with_statement(lock: Any, probe: Callable[[], Any]) -> Any:
    with lock:
        return probe()


async def async_with_statement(lock: Any, probe: Callable[[], Any]) -> Any:
    async with lock:
        return probe()


# mypyc cannot compile the rest.
async def async_generator(probe: Callable[[], Any]) -> AsyncIterator[Any]:
    yield probe()
