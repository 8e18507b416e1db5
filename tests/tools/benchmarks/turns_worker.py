"""The program that ``turns.py`` and similar benchmarks run with each checkout.

It uses only the public API and imports nothing from ``tests``, so any checkout will do. It prints
where its ``fencedlock`` comes from, and whether redis-py has hiredis. For each line that it reads,
such as "0.5" or "100 turns", it then runs its workload for that many seconds or turns, and prints
the measurements.
"""

import asyncio
import itertools
import logging
import os
import resource
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial

import redis
import redis.asyncio
import redis.utils

import fencedlock
import fencedlock.asyncio

CALLERS = 64
LEASE_SECONDS = 30
"""The default of fencedlock, for the other libraries."""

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


def tasks(callers: int) -> Workload:
    loop = asyncio.new_event_loop()
    lock = fencedlock.asyncio.RLock("tasks")

    async def work(end: float) -> int:
        turns = 0
        while not turns or time.monotonic() < end:
            async with lock:
                turns += 1
        return turns

    async def crowd(end: float) -> int:
        return sum(await asyncio.gather(*(work(end) for _ in range(callers))))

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


def order_names() -> Iterator[str]:
    """Return names that no other worker has, and that have the same length in all workers."""
    return map("order/{:014}".format, itertools.count(os.getpid() * 10**7))


def new(make: Callable[[str], AbstractContextManager[object]]) -> Workload:
    names = order_names()

    def turn() -> None:
        with make(next(names)):
            pass

    return partial(repeat, turn)


def new_in_task(make: Callable[[str], AbstractAsyncContextManager[object]]) -> Workload:
    loop = asyncio.new_event_loop()
    names = order_names()

    async def work(end: float) -> int:
        turns = 0
        while not turns or time.monotonic() < end:
            async with make(next(names)):
                turns += 1
        return turns

    return lambda end: loop.run_until_complete(work(end))


def labelled() -> Workload:
    options = {"label": "refund for ticket 977"} if hasattr(fencedlock.Holder, "label") else {}
    return new(partial(fencedlock.RLock, **options))


def new_in_thread() -> Workload:
    pool = ThreadPoolExecutor(1)
    work = new(fencedlock.RLock)
    return lambda end: pool.submit(work, end).result()


def redis_py() -> Workload:
    return new(partial(redis.Redis.from_url(sys.argv[1]).lock, timeout=LEASE_SECONDS))


def redis_py_in_task() -> Workload:
    client = redis.asyncio.Redis.from_url(sys.argv[1])
    return new_in_task(partial(client.lock, timeout=LEASE_SECONDS))


def python_redis_lock() -> Workload:
    import redis_lock

    return new(partial(redis_lock.Lock, redis.Redis.from_url(sys.argv[1]), expire=LEASE_SECONDS))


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


def fair(section_seconds: float) -> Workload:
    lock = fencedlock.FairLock("fair")

    def turn() -> None:
        with lock:
            if section_seconds:
                time.sleep(section_seconds)

    return partial(repeat, turn)


def floor(section_seconds: float) -> Workload:
    """The least that a durable token costs on PostgreSQL: two requests and one commit."""
    import psycopg

    connection = psycopg.connect(sys.argv[1], autocommit=True)

    def turn() -> None:
        connection.execute("SELECT pg_advisory_lock(1); UPDATE counter SET token = token + 1")
        if section_seconds:
            time.sleep(section_seconds)
        connection.execute("SELECT pg_advisory_unlock(1)")

    return partial(repeat, turn)


WORKLOADS: dict[str, Callable[[], Workload]] = {
    "threads": threads,
    "tasks": partial(tasks, CALLERS),
    "reused-task": partial(tasks, 1),
    "nested": nested,
    "new": partial(new, fencedlock.RLock),
    "label": labelled,
    "new-thread": new_in_thread,
    "new-task": partial(new_in_task, fencedlock.asyncio.RLock),
    "redis-py": redis_py,
    "redis-py-task": redis_py_in_task,
    "python-redis-lock": python_redis_lock,
    "exclusive": exclusive,
    "reused": reused,
    "idle": partial(idle, 10_000),
    "idle-long": partial(idle, 10_000, 3600),
    "idle-empty": partial(idle, 0),
    "fair-empty": partial(fair, 0),
    "fair-5ms": partial(fair, 0.005),
    "floor-empty": partial(floor, 0),
    "floor-5ms": partial(floor, 0.005),
}


def wakeups() -> int:
    """Return the voluntary context switches of all threads except the calling one."""
    of_process = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    return of_process - resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def obey(workload: Workload, line: str) -> int:
    """Run the workload as a line of the input says. Return the number of turns."""
    number, _, unit = line.strip().partition(" ")
    if not unit:
        return workload(time.monotonic() + float(number))
    turns = 0
    while turns < int(number):
        turns += workload(0)
    return turns


def main(url: str, row: str, namespace: str) -> None:
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the server does not persist its data
    fencedlock.configure(url, namespace=namespace or f"turns{os.getpid():08}")
    workload = WORKLOADS[row]()
    print(fencedlock.__file__, redis.utils.HIREDIS_AVAILABLE, sep="\n", flush=True)
    for line in sys.stdin:
        wakeups_before = wakeups()
        cpu_before = time.process_time()
        began_at = time.monotonic()
        turns = obey(workload, line)
        seconds = time.monotonic() - began_at
        cpu_seconds = time.process_time() - cpu_before
        print(cpu_seconds, turns, wakeups() - wakeups_before, seconds, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
