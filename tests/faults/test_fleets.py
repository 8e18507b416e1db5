"""A busy fleet goes through a deploy, a rollback, an empty restart and a full Redis, unattended."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import pytest

import fencedlock
from tests.support.fixture_types import NewRedis
from tests.support.waiting import eventually

NAME = "fleet"
INSTANCES = 3
THREADS = 2
WORK_SECONDS = 0.02
FULL_SECONDS = 5


class Version(NamedTuple):
    """The arguments in one release of the service."""

    limit: int
    ttl: float


OLD = Version(limit=2, ttl=10)
NEW = Version(limit=6, ttl=15)


class Room:
    """What the name protects. It records who was inside together."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._inside: list[str] = []
        self._seen: set[tuple[str, ...]] = set()
        self.visits: Counter[object] = Counter()

    @contextmanager
    def visit(self, visitor: object, role: str) -> Iterator[None]:
        with self._mutex:
            self._inside.append(role)
            self._seen.add(tuple(self._inside))
            self.visits[visitor] += 1
        try:
            yield
        finally:
            with self._mutex:
                self._inside.remove(role)

    def most(self) -> int:
        """Return the most visitors at once. Readers without a writer count as one."""
        with self._mutex:
            return max(
                (1 if set(each) == {"read"} else len(each) for each in self._seen), default=0
            )

    def forget(self) -> None:
        with self._mutex:
            self._seen.clear()


class Instance:
    """One instance of the service: a client, with threads and a task that never rest."""

    def __init__(self, url: str, primitive: str, version: Version, room: Room) -> None:
        self._client = fencedlock.connect(url, ttl=version.ttl)
        self._primitive = primitive
        self._version = version
        self._room = room
        self._is_stopping = False
        self._threads = ThreadPoolExecutor(THREADS + 1)
        self._workers = [self._threads.submit(self._serve, number) for number in range(THREADS)]
        self._workers.append(self._threads.submit(asyncio.run, self._serve_in_task(THREADS)))

    def _make(self, package: Any, number: int) -> tuple[Any, str]:
        if self._primitive == "Semaphore":
            return package.Semaphore(NAME, self._version.limit, client=self._client), "permit"
        if self._primitive == "Election":
            return package.Election(NAME, candidate=str(self._version), client=self._client), "lead"
        side = "read" if number else "write"
        return getattr(package.RWLock(NAME, client=self._client), side), side

    def _serve(self, number: int) -> None:
        lock, role = self._make(fencedlock, number)

        def work(_term: object = None) -> None:
            with self._room.visit((self, number), role):
                time.sleep(WORK_SECONDS)

        while not self._is_stopping:
            if role == "lead":
                lock.run(work)  # no error of the server may come out of it
            else:
                with suppress(fencedlock.BackendError, fencedlock.LockLostError), lock:
                    work()
            time.sleep(WORK_SECONDS / 10)

    async def _serve_in_task(self, number: int) -> None:
        lock, role = self._make(fencedlock.asyncio, number)

        async def work(_term: object = None) -> None:
            with self._room.visit((self, number), role):
                await asyncio.sleep(WORK_SECONDS)

        while not self._is_stopping:
            if role == "lead":
                await lock.run(work)
            else:
                with suppress(fencedlock.BackendError, fencedlock.LockLostError):
                    async with lock:
                        await work()
            await asyncio.sleep(WORK_SECONDS / 10)

    def wait_for_progress(self) -> None:
        """Wait until each worker has entered twice more, so once by a new grant."""
        before = self._room.visits.copy()

        def has_progressed() -> bool:
            assert [each.result() for each in self._workers if each.done()] == []
            visitors = [(self, number) for number in range(len(self._workers))]
            return all(self._room.visits[each] >= before[each] + 2 for each in visitors)

        eventually(has_progressed)

    def stop(self) -> None:
        self._is_stopping = True
        with self._threads, self._client:
            for worker in self._workers:
                worker.result(60)


@pytest.mark.slow
@pytest.mark.parametrize("primitive", ["Semaphore", "RWLock", "Election"])
def test_a_fleet_needs_no_manual_step(primitive: str, own_server: NewRedis) -> None:
    server, room = own_server(), Room()
    fleet = [Instance(server.url, primitive, OLD, room) for _ in range(INSTANCES)]

    def limit_of(version: Version) -> int:
        return version.limit if primitive == "Semaphore" else 1

    def wait_for_all() -> None:
        for instance in fleet:
            instance.wait_for_progress()

    def check(version: Version) -> None:
        wait_for_all()
        room.forget()
        wait_for_all()
        eventually(lambda: room.most() >= limit_of(version))
        assert room.most() == limit_of(version)

    try:
        check(OLD)
        for version in (NEW, OLD):
            for _ in range(INSTANCES):
                fleet.append(Instance(server.url, primitive, version, room))
                wait_for_all()
                fleet.pop(0).stop()
            assert room.most() <= limit_of(NEW)
            check(version)
        server.kill()
        server.start()
        check(OLD)
        with server.client() as raw:
            raw.config_set("maxmemory", 1)
            time.sleep(FULL_SECONDS)  # the length of the fault
            raw.config_set("maxmemory", 0)
        assert room.most() == limit_of(OLD)
        check(OLD)
    finally:
        with ThreadPoolExecutor(len(fleet)) as threads:
            list(threads.map(Instance.stop, fleet))
