"""A busy fleet recovers from deploys, rollbacks and server faults without manual steps."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any, NamedTuple

import pytest

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.support.fixture_types import NewRedis
from tests.support.waiting import eventually

NAME = "fleet"
INSTANCES = 3
THREADS = 2
WORK_SECONDS = 0.02
FULL_SECONDS = 5


class Version(NamedTuple):
    """The lock arguments in one version of the service."""

    limit: int
    ttl: float


OLD = Version(limit=2, ttl=10)
NEW = Version(limit=6, ttl=15)


class Room:
    """The resource that the lock protects. It records which roles used it concurrently."""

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
        """Return the peak number of visitors. Readers without a writer count as one."""
        with self._mutex:
            return max(
                (1 if set(each) == {"read"} else len(each) for each in self._seen), default=0
            )

    def forget(self) -> None:
        with self._mutex:
            self._seen.clear()


class Instance:
    """One instance of the service: a client, with threads and a task that acquire in a loop."""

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
        if self._primitive in ("RLock", "FairLock"):
            return getattr(package, self._primitive)(NAME, client=self._client), "hold"
        side = "read" if number else "write"
        return getattr(package.RWLock(NAME, client=self._client), side), side

    def _serve(self, number: int) -> None:
        lock, role = self._make(fencedlock, number)

        def work(_term: object = None) -> None:
            with self._room.visit((self, number), role):
                time.sleep(WORK_SECONDS)

        while not self._is_stopping:
            if role == "lead":
                lock.run(work)  # must not raise server errors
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
        """Wait until each worker has entered twice more, so at least once with a new grant."""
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


class Fleet:
    """The instances of the service. They begin with the old version."""

    def __init__(self, url: str, primitive: str) -> None:
        self._url = url
        self._primitive = primitive
        self.room = Room()
        self._instances = [Instance(url, primitive, OLD, self.room) for _ in range(INSTANCES)]

    def limit_of(self, version: Version) -> int:
        return version.limit if self._primitive == "Semaphore" else 1

    def _wait_for_all(self) -> None:
        for instance in self._instances:
            instance.wait_for_progress()

    def check(self, version: Version) -> None:
        """Require that all workers make progress, and that the limit of this version applies."""
        self._wait_for_all()
        self.room.forget()
        self._wait_for_all()
        eventually(lambda: self.room.most() >= self.limit_of(version))
        assert self.room.most() == self.limit_of(version)

    def deploy_and_roll_back(self) -> None:
        self.check(OLD)
        for version in (NEW, OLD):
            for _ in range(INSTANCES):
                self._instances.append(Instance(self._url, self._primitive, version, self.room))
                self._wait_for_all()
                self._instances.pop(0).stop()
            assert self.room.most() <= self.limit_of(NEW)
            self.check(version)

    def close(self) -> None:
        with ThreadPoolExecutor(len(self._instances)) as threads:
            list(threads.map(Instance.stop, self._instances))


@pytest.mark.parametrize("primitive", ["Semaphore", "RWLock", "Election"])
def test_a_fleet_survives_deploys_data_loss_and_a_full_server(
    primitive: str, own_server: NewRedis
) -> None:
    server = own_server()
    with closing(Fleet(server.url, primitive)) as fleet:
        fleet.deploy_and_roll_back()
        server.kill()
        server.start()
        fleet.check(OLD)
        with server.client() as raw:
            raw.config_set("maxmemory", 1)
            time.sleep(FULL_SECONDS)  # the length of the fault
            raw.config_set("maxmemory", 0)
        assert fleet.room.most() == fleet.limit_of(OLD)
        fleet.check(OLD)


@pytest.mark.parametrize("kind", ["postgresql18", "pgbouncer"])
@pytest.mark.parametrize("primitive", ["RLock", "FairLock", "Election"])
def test_a_fleet_on_postgresql_survives_deploys_a_crash_and_data_loss(
    primitive: str, kind: str, own_server: Callable[..., Any]
) -> None:
    server = own_server(kind)
    with closing(Fleet(server.url, primitive)) as fleet:
        fleet.deploy_and_roll_back()
        server.sql(PostgreSQLLockFence().ddl())  # the migration of a deploy
        server.kill()
        server.start()
        assert fleet.room.most() == 1
        fleet.check(OLD)
        server.erase()
        server.start()
        fleet.check(OLD)
