"""Ways for a task to wait for an event."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from tests.support.waiting import describe_wait


async def eventually(condition: Callable[[], Awaitable[Any]], timeout: float = 60) -> Any:  # noqa: ASYNC109
    """Wait until the condition is true, and return its value."""
    give_up_at = time.monotonic() + timeout
    while not (value := await condition()):
        assert time.monotonic() < give_up_at, describe_wait(condition, value, timeout)
        await asyncio.sleep(0.002)
    return value


async def waiting(lock: Any, count: int) -> None:
    """Wait until this many claims wait for the lock."""

    async def are() -> bool:
        return len((await lock.info()).waiters) == count

    await eventually(are)
