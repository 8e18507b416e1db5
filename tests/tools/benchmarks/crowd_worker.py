"""One workload of ``crowds.py``: ``python crowd_worker.py FUNCTION '[arguments as JSON]'``.

It prints a line when the measured part begins, and its results as JSON when that has ended.
"""

from __future__ import annotations

import asyncio
import json
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Any

import fencedlock
import fencedlock.asyncio

LOCK_SERVICE = "Lock service"
Figures = dict[str, float]


def begin() -> None:
    print("begun", flush=True)


class LockService:
    """One lease on etcd's own Lock service, which runs the Go recipe in the server."""

    def __init__(self, url: str) -> None:
        import grpc

        from fencedlock._backends.etcd.messages import messages

        self._known = messages()
        channel = grpc.insecure_channel(url.removeprefix("etcd://"))
        grant: Any = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        self._lock: Any = channel.unary_unary("/v3lockpb.Lock/Lock")
        self._unlock: Any = channel.unary_unary("/v3lockpb.Lock/Unlock")
        answer = grant(self._known.LeaseGrantRequest(TTL=3600).SerializeToString())
        self._lease = self._known.LeaseGrantResponse.FromString(answer).ID

    def calls(self, name: str) -> tuple[Callable[[], object], Callable[[], object]]:
        """Return the calls that acquire and release the lock with this name."""
        # These messages of ours have the same fields as LockRequest and UnlockRequest.
        message = self._known.KeyValue
        asking = message(key=name.encode(), create_revision=self._lease).SerializeToString()
        leaving = message(key=b"%b/%x" % (name.encode(), self._lease)).SerializeToString()
        return lambda: self._lock(asking), lambda: self._unlock(leaving)


def processes(
    url: str, name: str, kind: str, count: int, section: float, seconds: float
) -> Figures:
    """Let so many processes take one lock, or one semaphore of 4, in turns."""
    fork = multiprocessing.get_context("fork")
    ready = fork.Barrier(count + 1)
    turns = fork.RawArray("q", count)

    def contend(number: int) -> None:
        if kind == LOCK_SERVICE:
            acquire, release = LockService(url).calls(name)
        else:
            arguments = (name, 4) if kind == "Semaphore" else (name,)
            lock = getattr(fencedlock, kind)(*arguments, client=fencedlock.connect(url))
            acquire, release = lock.acquire, lock.release
        acquire()
        release()
        ready.wait()
        while True:
            acquire()
            if section:
                time.sleep(section)
            turns[number] += 1
            release()

    if url.startswith("etcd"):
        import grpc  # noqa: F401 - once for all children
    for number in range(count):
        fork.Process(target=contend, args=(number,)).start()
    ready.wait()
    time.sleep(min(1, seconds))
    begin()
    before = sum(turns)
    time.sleep(seconds)
    return {"sections": sum(turns) - before, "seconds": seconds}


def tasks(url: str, name: str, kind: str, count: int, section: float, seconds: float) -> Figures:
    """Let so many tasks use one lock, or one semaphore of 100, again and again."""
    arguments = (name, 100) if kind == "Semaphore" else (name,)
    lock = getattr(fencedlock.asyncio, kind)(*arguments, client=fencedlock.connect(url))
    done = 0

    async def work() -> None:
        nonlocal done
        while True:
            async with lock:
                await asyncio.sleep(section)
            done += 1

    async def main() -> Figures:
        begin()
        began_at = time.monotonic()
        crowd = [asyncio.create_task(work()) for _ in range(count)]
        failed, _ = await asyncio.wait(crowd, timeout=seconds)
        return {"sections": done, "seconds": time.monotonic() - began_at, "failed": len(failed)}

    return asyncio.new_event_loop().run_until_complete(main())


def hold_all(url: str, name: str) -> Figures:
    """Hold all 100 permits until a line is read. Return how long it takes until others hold."""
    client = fencedlock.connect(url)
    with fencedlock.Semaphore(name, 100, client=client).permit(100):
        begin()
        sys.stdin.readline()
        released_at = time.perf_counter()
    while not client.inspect(name).holders:
        time.sleep(0.01)
    return {"seconds": time.perf_counter() - released_at}


def permit_beside(url: str, name: str, holders: int) -> Figures:
    """Take one more permit, and be refused two, beside so many holders."""
    client = fencedlock.connect(url, ttl=3600)
    semaphore = fencedlock.Semaphore(name, holders + 1, client=client)
    for _ in range(200):  # a new name takes the general path at first
        with semaphore:
            pass
    for _ in range(holders):
        semaphore.acquire()
    begin()
    began_at = time.perf_counter()
    for _ in range(500):
        with semaphore:
            pass
    middle = time.perf_counter()
    for _ in range(500):
        assert not semaphore.permit(2).acquire(blocking=False)
    return {"granted": (middle - began_at) / 500, "refused": (time.perf_counter() - middle) / 500}


if __name__ == "__main__":
    logging.disable()
    print(json.dumps(globals()[sys.argv[1]](*json.loads(sys.argv[2]))), flush=True)
    sys.stdin.read()  # the parent reads the CPU times meanwhile
    os.killpg(0, signal.SIGKILL)
