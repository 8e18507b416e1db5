"""ASGI app for test_holders_at_exit.py. Its lifespan closes the client, as the docs advise."""

import asyncio
import os
import time
from typing import Any

import fencedlock

client = fencedlock.connect(os.environ["LOCK_URL"], ttl=10)


def work() -> None:
    """Handle a request in a worker thread: take the lock, and work until the process ends."""
    lock = fencedlock.RLock(os.environ["LOCK_NAME"], client=client)
    with lock:
        while True:
            lock.ensure_held()
            time.sleep(0.01)


async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
    if scope["type"] == "lifespan":
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await client.aclose()
        print("closed", flush=True)
        await asyncio.to_thread(input)
        await send({"type": "lifespan.shutdown.complete"})
        return
    await asyncio.to_thread(work)
