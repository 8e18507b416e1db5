"""A waiter takes over from a killed holder wherever it stands, and for however many names.

The leases here are longer than the tests. The waiters ahead never take over, as if they ran in
other containers.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

import fencedlock
from tests.support.actors import Actor, NewActor
from tests.support.any_server import WITH_TAKEOVER
from tests.support.contenders import Contender, visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import LockServer
from tests.support.waiting import eventually

LONG = 8

LIMITS = {"FairLock": (), "Semaphore": (1,)}
"""The arguments after the name, for an exclusive and a shared lock."""


def queued_claims(client: fencedlock.Client) -> int:
    """Count without a request, because some tests count the inspections."""
    return sum(claim.has_queued for claim in client._state.registered_claims())


class Crowd:
    """A process that holds locks, and threads that wait for those locks."""

    def __init__(self, holder: Contender, client: fencedlock.Client, cls: str) -> None:
        self.holder = holder
        self._client = client
        self._cls = cls
        self._threads = ThreadPoolExecutor(LONG)
        client._state.takes_over = False

    def line_up(self, name: str, waiters: int) -> None:
        """Let the process hold the lock, and this many threads wait for it."""
        self.holder.ask("hold", name, self._cls, *LIMITS[self._cls])
        total = queued_claims(self._client) + waiters
        lock = getattr(fencedlock, self._cls)(name, *LIMITS[self._cls], client=self._client)
        for _ in range(waiters):
            self._threads.submit(visit, lock)
        eventually(lambda: queued_claims(self._client) == total)

    def join(self, actor: Actor, name: str) -> Future[Any]:
        """Let the actor wait behind the threads."""
        lock = actor.make(self._cls, name, *LIMITS[self._cls])
        return actor.begin(lock.acquire)

    def close(self) -> None:
        self._client.close()
        self._threads.shutdown()


NewCrowd = Callable[[str], closing[Crowd]]


@pytest.fixture(params=LIMITS)
def new_crowd(
    request: pytest.FixtureRequest, connect: Connect, contender: NewContender
) -> NewCrowd:
    def make(url: str) -> closing[Crowd]:
        client = connect(url, ttl=600)
        return closing(Crowd(contender("process", client), client, request.param))

    return make


@WITH_TAKEOVER
def test_a_waiter_far_back_takes_over_from_a_killed_holder(
    backend: LockServer, new_crowd: NewCrowd, actor: NewActor, name: str
) -> None:
    with new_crowd(backend.url) as crowd:
        crowd.line_up(name, LONG)
        crowd.holder.kill()
        waiter = actor()
        with waiter.client:
            assert crowd.join(waiter, name).result(60)


@WITH_TAKEOVER
def test_one_client_takes_over_a_hundred_names(backend, connect, contender, name):
    client = connect(backend.url, ttl=600)
    holder = contender("process", client)
    locks = [fencedlock.Lock(f"{name}/{number}", client=client) for number in range(100)]
    with ThreadPoolExecutor(len(locks)) as threads, client:
        for lock in locks:
            holder.ask("hold", lock.name, "FairLock")
        tokens = threads.map(visit, locks, timeout=60)
        eventually(lambda: queued_claims(client) == len(locks))
        holder.kill()
        assert all(tokens)
