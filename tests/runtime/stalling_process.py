"""A program whose calls are interrupted by a pause. See ``test_stalls.py``."""

import asyncio
import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import fencedlock
import fencedlock.asyncio
from tests.support.waiting import eventually, reaches

TIMEOUT_SECONDS = 2


def in_thread(name: str, timeout: float | None) -> None:
    with fencedlock.RLock(name).within(timeout):
        pass


def in_task(name: str, timeout: float | None) -> None:
    async def use() -> None:
        async with fencedlock.asyncio.RLock(name).within(timeout):
            pass

    asyncio.run(use())


def main(url: str) -> None:
    """Begin calls when told to, stop the process, and then print the error of each call."""
    logging.disable()
    client = fencedlock.configure(
        url, socket_timeout=TIMEOUT_SECONDS, outage_timeout=TIMEOUT_SECONDS
    )
    eventually(lambda: reaches(client))
    in_thread("warm-up", None)
    acquisitions: list[Callable[[], object]] = [
        partial(use, f"{use.__name__}/{timeout}", timeout)
        for use in (in_thread, in_task)
        for timeout in (0, TIMEOUT_SECONDS, None)
    ]
    print("ready", flush=True)
    input()
    with ThreadPoolExecutor(len(acquisitions) + 1) as threads:
        calls = [threads.submit(each) for each in [fencedlock.Lock("x").locked, *acquisitions]]
        claims = client._state.registered_claims
        eventually(lambda: sum(claim.may_exist for claim in claims()) == len(acquisitions))
        os.kill(os.getpid(), signal.SIGSTOP)
    print(json.dumps([str(call.exception() or "") for call in calls]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
