"""The process that ``saturation.py`` measures. It reads a workload as JSON, and prints its result.

This file imports nothing from the tests, so that it can run with the package of another checkout.
"""

import asyncio
import json
import logging
import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

import redis

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.etcd.lock import lock_of
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.responses import Waiting
from fencedlock._platform.clock import now_seconds

PEER = "python-redis-lock"

SHARED_HOLDS = 5
"""The number of permits, and of read locks, that a process with held locks also has."""


class Workload(NamedTuple):
    seconds: float
    callers: int = 50
    kind: str = "threads"
    """What the callers and the waiters are: ``threads`` or ``tasks``."""
    callers_compute: bool = True
    """Whether a caller computes between two locks, or sleeps."""
    spinners: int = 0
    """The number of further threads that only compute."""
    locks: int = 200
    """The number of locks that are held throughout."""
    waiters: int = 10
    """Each waits for one of :meth:`awaited_names`, which another process holds."""
    settle_seconds: float = 0.0
    """The pause between the arrival of the last waiter and the measurement."""
    ttl: int = 10
    has_metrics: bool = False
    library: str = "fencedlock"

    def awaited_names(self) -> list[str]:
        return [f"awaited/{number}" for number in range(self.waiters)]


@dataclass
class Result:
    turns_per_second: float = 0.0
    cores: float = 0.0
    failed_calls: int = 0
    lost_holds: int = 0
    lost_places: int = 0
    least_lease_seconds: float = math.inf
    """The least time that was left of a held lease, just before it was renewed."""


def compute() -> None:
    until = time.thread_time() + random.uniform(0.004, 0.01)
    while time.thread_time() < until:
        for _ in range(500):
            pass


def start_thread(target: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


class Load:
    """The callers and the spinners. Each turn of a caller locks a new name."""

    def __init__(
        self, workload: Workload, new_lock: Callable[[str], AbstractContextManager[object]]
    ) -> None:
        self._workload = workload
        self._new_lock = new_lock
        self._begins_at = time.monotonic() + 0.5  # A busy process would start its threads slowly.
        self._ends_at = self._begins_at + workload.seconds
        self._turns: list[float] = []
        self._errors: list[str] = []

    def run(self, loop: asyncio.AbstractEventLoop, result: Result) -> None:
        workload = self._workload
        steps: list[Callable[[], None]] = [compute] * workload.spinners
        tasks = []
        for _ in range(workload.callers):
            if workload.kind == "threads":
                steps.append(self._take_turn)
            else:
                tasks.append(asyncio.run_coroutine_threadsafe(self._take_turns_in_task(), loop))
        threads = [start_thread(partial(self._repeat, step)) for step in steps]
        time.sleep(self._seconds_until(self._begins_at))
        cpu_before = time.process_time()
        time.sleep(self._seconds_until(self._ends_at))
        result.cores = (time.process_time() - cpu_before) / workload.seconds
        for thread in threads:
            thread.join()
        for task in tasks:
            task.result()
        turns = sum(ended_at < self._ends_at for ended_at in self._turns)
        result.turns_per_second = turns / workload.seconds
        result.failed_calls += len(self._errors)
        if self._errors:
            source = PEER if workload.library == PEER else fencedlock.__file__
            print(f"the first failed call of {source}: {self._errors[0]}", file=sys.stderr)

    @staticmethod
    def _seconds_until(moment: float) -> float:
        return max(0.0, moment - time.monotonic())

    def _repeat(self, step: Callable[[], None]) -> None:
        time.sleep(self._seconds_until(self._begins_at))
        while time.monotonic() < self._ends_at:
            step()

    def _take_turn(self) -> None:
        try:
            with self._new_lock(f"order/{random.random()}"):
                time.sleep(0.001)
            self._turns.append(time.monotonic())
        except Exception as error:
            self._errors.append(repr(error))
        if self._workload.callers_compute:
            compute()
        else:
            time.sleep(random.uniform(0, 0.005))

    async def _take_turns_in_task(self) -> None:
        await asyncio.sleep(self._seconds_until(self._begins_at))
        while time.monotonic() < self._ends_at:
            try:
                async with fencedlock.asyncio.RLock(f"order/{random.random()}"):
                    await asyncio.sleep(0.001)
                self._turns.append(time.monotonic())
            except Exception as error:
                self._errors.append(repr(error))
            if self._workload.callers_compute:
                compute()
            else:
                await asyncio.sleep(random.uniform(0, 0.005))


class Observer:
    """Looks at each lease and each place when it is renewed.

    A thread that took samples would wait for the GIL, and miss the worst moments.
    """

    def __init__(self, client: fencedlock.Client) -> None:
        self.lease_seconds: list[float] = []
        self.queued: dict[str, Claim] = {}
        """The first claim that has waited for each name."""
        self._displaced: set[str] = set()
        extend = Hold.extend
        waiting = Claim.waiting

        def observed_extend(hold: Hold, deadline: float, operation: int) -> None:
            if hold.bound.name.startswith("held/"):
                self.lease_seconds.append(hold.remaining(now_seconds()))
            extend(hold, deadline, operation)

        def observed_waiting(claim: Claim, response: Waiting) -> None:
            name = claim.bound.name
            # A quorum has further claims, one for each server. Those are not registered.
            if name.startswith("awaited/") and client._state.claims.get(claim.id) is claim:
                first = self.queued.setdefault(name, claim)
                has_expired = claim.has_queued and response.asked_at > claim.alive_until
                if has_expired or first is not claim:
                    self._displaced.add(name)
            waiting(claim, response)

        Hold.extend = observed_extend  # type: ignore[method-assign, assignment]
        Claim.waiting = observed_waiting  # type: ignore[method-assign, assignment]

    def lost_places(self) -> int:
        """Count the waiters whose place has expired, even if the server has not removed it."""
        now = now_seconds()
        expired = {name for name, claim in self.queued.items() if claim.alive_until < now}
        return len(self._displaced | expired)


def etcd_places(claims: Iterable[Claim]) -> set[tuple[bytes, int]]:
    """Read the key and the position of each entry in the queues of these claims.

    On etcd, callers may renew a lease too, so the times of the keepalives say nothing.
    """
    queues = [lock_of(claim).requests.read(now_seconds() + 60) for claim in claims]
    return {(entry.key, entry.created_at) for queue in queues for entry in queue.entries}


def acquire_held(workload: Workload) -> list[Any]:
    if not workload.locks:
        return []
    held: list[Any] = [fencedlock.RLock(f"held/{number}") for number in range(workload.locks)]
    for number in range(SHARED_HOLDS):
        held.append(fencedlock.Semaphore("held/permits", SHARED_HOLDS).permit())
        held.append(fencedlock.RWLock(f"held/read/{number}").read)
    for lock in held:
        lock.acquire()
    return held


def measure_fencedlock(workload: Workload, url: str, namespace: str) -> Result:
    result = Result()
    client = fencedlock.configure(url, ttl=workload.ttl, namespace=namespace)
    if workload.has_metrics:
        start_thread(partial(scrape_metrics, client))
    observer = Observer(client)
    loop = asyncio.new_event_loop()
    start_thread(loop.run_forever)
    held = acquire_held(workload)
    if held:
        held.append(fencedlock.Election("held/leader").campaign())

    async def wait_in_task(name: str) -> None:
        await fencedlock.asyncio.FairLock(name).acquire()

    for name in workload.awaited_names():
        if workload.kind == "threads":
            start_thread(fencedlock.FairLock(name).acquire)
        else:
            asyncio.run_coroutine_threadsafe(wait_in_task(name), loop)
    while len(observer.queued) < workload.waiters:
        time.sleep(0.05)
    is_etcd = url.startswith("etcd")
    places = etcd_places(observer.queued.values()) if is_etcd else set()
    time.sleep(workload.settle_seconds)

    Load(workload, fencedlock.RLock).run(loop, result)

    if is_etcd:
        result.lost_places = len(places - etcd_places(observer.queued.values()))
    else:
        result.lost_places = observer.lost_places()
    remaining = [lock.remaining() for lock in held]
    result.least_lease_seconds = min(observer.lease_seconds + remaining, default=math.inf)
    for lock in held:
        is_lost = lock.lost.is_set()  # This includes a leader that was asked to stop.
        try:
            lock.release()
        except fencedlock.LockLostError:
            is_lost = True
        result.lost_holds += is_lost
    return result


def scrape_metrics(client: fencedlock.Client) -> None:
    from fencedlock.contrib.prometheus import Collector

    collector = Collector(client, groups=["held/*", "order/*"])
    while True:
        list(collector.collect())
        time.sleep(1)


def measure_peer(workload: Workload, url: str, namespace: str) -> Result:
    """Measure python-redis-lock, which has only exclusive locks for threads, and no queue."""
    import redis_lock

    lease_seconds = []

    class ObservedLock(redis_lock.Lock):  # type: ignore[misc]
        deadline = 0.0

        def extend(self, expire: int | None = None) -> None:
            asked_at = time.monotonic()
            try:
                super().extend(expire)
            finally:
                lease_seconds.append(max(0.0, self.deadline - time.monotonic()))
            self.deadline = asked_at + workload.ttl

    def new_lock(name: str, cls: type = redis_lock.Lock) -> Any:
        return cls(client, f"{namespace}/{name}", expire=workload.ttl, auto_renewal=True)

    result = Result()
    threading.excepthook = lambda _: None  # The renewal of a lost lock ends its thread.
    client = redis.Redis.from_url(url, max_connections=10_000)
    redis_lock.Lock.register_scripts(client)  # Otherwise only the subclass would get the scripts.
    held = [new_lock(f"held/{number}", ObservedLock) for number in range(workload.locks)]
    for lock in held:
        lock.deadline = time.monotonic() + workload.ttl
        lock.acquire()
    Load(workload, new_lock).run(asyncio.new_event_loop(), result)
    for lock in held:
        try:
            lock.release()
        except redis_lock.NotAcquired:
            result.lost_holds += 1
    result.least_lease_seconds = min(lease_seconds, default=math.inf)
    return result


def main() -> None:
    url, namespace, fields = sys.argv[1:]
    workload = Workload(*json.loads(fields))
    logging.getLogger().addHandler(logging.NullHandler())
    measure = measure_peer if workload.library == PEER else measure_fencedlock
    result = measure(workload, url, namespace)
    print(json.dumps([fencedlock.__file__, asdict(result)]), flush=True)
    os._exit(0)  # The waiters never get their locks.


if __name__ == "__main__":
    main()
