"""A ``__del__`` method uses locks while the interpreter is finalizing.

``python -m tests.environments.finalizing URL NAME HISTORY`` prints the outcome of each attempt.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import fencedlock
import fencedlock.asyncio

Attempts = dict[str, Callable[[], object]]


class Finalized:
    """Makes the attempts in its ``__del__``, and prints a line for each."""

    def __init__(self, attempts: Attempts) -> None:
        self._attempts = attempts

    def __del__(self) -> None:
        for label, attempt in self._attempts.items():
            try:
                outcome = f"returned {attempt()!r}"
            except Exception as error:
                outcome = f"{type(error).__name__}, context {error.__context__!r}: {error}"
            os.write(1, f"{label}: {outcome}\n".encode())


class LastingLoop(asyncio.SelectorEventLoop):
    def __del__(self) -> None:
        """Stay open, because the order of finalizers is not defined."""


def hold(lock: AbstractContextManager[object]) -> Iterator[None]:
    with lock:
        yield


def run_task(loop: asyncio.AbstractEventLoop, lock: Any) -> None:
    async def use() -> None:
        async with lock:
            pass

    loop.run_until_complete(use())


def prepare(url: str, name: str, history: str) -> Attempts:
    """Return the attempts. ``history`` is "used", "unused" or "closed"."""
    client = fencedlock.configure(url)
    lock, bound = fencedlock.RLock(name), fencedlock.Lock(f"{name}/bound", client=client)
    loop = LastingLoop()
    task = partial(run_task, loop, fencedlock.asyncio.RLock(f"{name}/task"))
    generator = hold(fencedlock.RLock(f"{name}/generator"))
    attempts: Attempts = {
        "RLock": lock.acquire,
        "Lock": bound.__enter__,
        "new lock": lambda: fencedlock.FairLock(name).acquire(),
        "new lock of a client": lambda: fencedlock.FairLock(name, client=client).acquire(),
        "new client": lambda: fencedlock.RLock(name, client=fencedlock.connect(url)).acquire(),
        "Semaphore": fencedlock.Semaphore(f"{name}/semaphore", 2).acquire,
        "RWLock": fencedlock.RWLock(f"{name}/both", client=client).read.acquire,
        "MultiLock": fencedlock.MultiLock([lock, fencedlock.RLock(f"{name}/second")]).acquire,
        "Election": fencedlock.Election(f"{name}/election").campaign,
        "Election.run": partial(fencedlock.Election(f"{name}/run").run, print),
        "decorator": fencedlock.exclusive(name)(lambda: None),
        "task": task,
        "locked": bound.locked,
        "release": lock.release,
        "generator": generator.close,  # type: ignore[attr-defined]
        "close": client.close,
        "loop": loop.close,
    }
    if history != "unused":
        lock.acquire()
        next(generator)
        task()
    if history == "closed":
        client.close()
    return attempts


if __name__ == "__main__":
    finalized = Finalized(prepare(*sys.argv[1:]))
