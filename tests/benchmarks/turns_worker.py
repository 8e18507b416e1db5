"""The program that ``turns.py`` runs with the ``fencedlock`` of each checkout.

It uses only the public API and imports nothing from ``tests``, so any checkout will do. It prints
where its ``fencedlock`` comes from. For each number of seconds that it reads, it then runs its
workload for that long, and prints what that has cost.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import fencedlock
import fencedlock.asyncio

CALLERS = 64

Workload = Callable[[float], int]
"""Runs until a time of the monotonic clock, and returns how many turns it has taken."""


def repeat(turn: Callable[[], object], end: float) -> int:
    turns = 0
    while not turns or time.monotonic() < end:
        turn()
        turns += 1
    return turns


def hold(lock: fencedlock.RLock) -> None:
    with lock:
        pass


def reused() -> Workload:
    return partial(repeat, partial(hold, fencedlock.RLock("reused")))


def threads() -> Workload:
    pool = ThreadPoolExecutor(CALLERS)
    work = reused()
    return lambda end: sum(pool.map(work, [end] * CALLERS))


def tasks() -> Workload:
    loop = asyncio.new_event_loop()
    lock = fencedlock.asyncio.RLock("tasks")

    async def work(end: float) -> int:
        turns = 0
        while not turns or time.monotonic() < end:
            async with lock:
                turns += 1
        return turns

    async def crowd(end: float) -> int:
        return sum(await asyncio.gather(*(work(end) for _ in range(CALLERS))))

    return lambda end: loop.run_until_complete(crowd(end))


def nested() -> Workload:
    lock = fencedlock.RLock("nested")
    lock.acquire()
    block = 100  # so that reading the clock does not count

    def turns() -> None:
        for _ in range(block):
            with lock:
                pass

    return lambda end: block * repeat(turns, end)


def new() -> Workload:
    numbers = itertools.count()
    return partial(repeat, lambda: hold(fencedlock.RLock(f"order/{next(numbers)}")))


def exclusive() -> Workload:
    numbers = itertools.count()

    @fencedlock.exclusive("order/{number}")
    def ship(number: int) -> None:
        pass

    return partial(repeat, lambda: ship(next(numbers)))


def idle(count: int, ttl: float | None = None) -> Workload:
    hold(fencedlock.RLock("first use"))  # this starts the client's threads
    locks = [fencedlock.RLock(f"idle/{number}", ttl=ttl) for number in range(count)]
    for lock in locks:
        lock.acquire()

    def rest(end: float) -> int:
        time.sleep(max(0, end - time.monotonic()))
        assert all(lock.remaining() > 0 for lock in locks[::100])
        return 0

    return rest


WORKLOADS: dict[str, Callable[[], Workload]] = {
    "threads": threads,
    "tasks": tasks,
    "nested": nested,
    "new": new,
    "exclusive": exclusive,
    "reused": reused,
    "idle": partial(idle, 10_000),
    "idle-long": partial(idle, 10_000, 3600),
    "idle-empty": partial(idle, 0),
}


def wakeups() -> int:
    """Return the voluntary context switches of all threads except the calling one."""
    of_process = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    return of_process - resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def main(url: str, row: str) -> None:
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the server does not persist its data
    fencedlock.configure(url, namespace=f"turns{os.getpid():08}")
    workload = WORKLOADS[row]()
    print(fencedlock.__file__, flush=True)
    for line in sys.stdin:
        wakeups_before = wakeups()
        cpu_before = time.process_time()
        turns = workload(time.monotonic() + float(line))
        print(time.process_time() - cpu_before, turns, wakeups() - wakeups_before, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
