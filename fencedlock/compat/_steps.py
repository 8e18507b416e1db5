"""Helpers that let one coroutine function serve both the blocking locks and the asyncio locks.

Such a function passes the result of each client call through :func:`result_of`. With a blocking
client it never suspends, so :func:`finish` can run the coroutine without an event loop.
"""

import asyncio
from collections.abc import Awaitable, Coroutine
from inspect import isawaitable
from typing import Any, cast

_tasks: set[asyncio.Task[Any]] = set()
"""Strong references to our running tasks, because an event loop keeps only weak references.

The thread of each loop adds and discards its own tasks, in single operations and without a mutex.
"""


async def result_of[T](call: Awaitable[T] | T) -> T:
    """Return the result of a call that was made to a blocking or an asynchronous object."""
    return cast("T", await call) if isawaitable(call) else call


def finish[T](steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that makes only blocking calls, and return its result."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    steps.close()
    raise TypeError("this lock needs a blocking Redis client: with redis.asyncio, use AsyncLock")


def start_task[T](steps: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that runs to completion even if the caller drops it."""
    task = asyncio.create_task(steps)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


async def shielded[T](steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion, even if the caller is cancelled in the meantime."""
    task = start_task(steps)
    task.add_done_callback(_retrieve_exception)
    return await asyncio.shield(task)


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging the exception of a task whose caller has been cancelled."""
    if not task.cancelled():
        task.exception()
