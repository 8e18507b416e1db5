"""A waiter that is far back in a queue leaves the takeover to the waiters ahead, for a while.

The leases here are longer than the tests. The waiters ahead never take over, as if they ran in
other containers.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.embedded.server import EmbeddedServer
from fencedlock._backends.redis.scripts import scripts_of
from fencedlock._runtime import takeover
from tests.support.actors import Actor, NewActor
from tests.support.any_server import WITH_TAKEOVER
from tests.support.contenders import Contender, visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import LockServer
from tests.support.waiting import eventually

SHORT = takeover.FEW_PROCESSES - 1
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
        self._threads = ThreadPoolExecutor(SHORT + LONG)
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
def test_a_waiter_far_back_takes_over_from_a_killed_holder_after_a_delay(
    backend: LockServer, new_crowd: NewCrowd, actor: NewActor, name: str
) -> None:
    with new_crowd(backend.url) as crowd:
        crowd.line_up(name, LONG)
        crowd.holder.kill()
        waiter = actor()
        with waiter.client:
            waiter.client.ping()
            began_at = time.monotonic()
            assert crowd.join(waiter, name).result(60)
            assert time.monotonic() - began_at >= LONG * takeover.DELAY_PER_WAITER_SECONDS


def test_no_position_delays_the_takeover_by_more_than_a_second() -> None:
    claim: Any = SimpleNamespace(position=10**6)
    assert takeover.check_delay_seconds(claim) == 1


@pytest.fixture
def _endless_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the waiters far back wait for longer than the test."""
    monkeypatch.setattr(takeover, "DELAY_PER_WAITER_SECONDS", 600)
    monkeypatch.setattr(takeover, "MAX_DELAY_SECONDS", 600)


def take_over_in_the_short_queue(crowd: Crowd, actor: Actor, name: str) -> None:
    """One client waits in a long queue, and then in a short one. Their holder is killed."""
    crowd.line_up(f"{name}/long", LONG)
    crowd.line_up(f"{name}/short", SHORT)
    with closing(Actor("thread", actor.client)) as far_back:
        crowd.join(far_back, f"{name}/long")
        eventually(lambda: queued_claims(actor.client) == 1)
        near = crowd.join(actor, f"{name}/short")
        eventually(lambda: queued_claims(actor.client) == 2)
        crowd.holder.kill()
        assert near.result(60)


@pytest.mark.usefixtures("_endless_delay")
@WITH_TAKEOVER
def test_a_waiter_in_a_short_queue_takes_over_without_delay(
    backend: LockServer, new_crowd: NewCrowd, actor: NewActor, connect: Connect, name: str
) -> None:
    with new_crowd(backend.url) as crowd:
        take_over_in_the_short_queue(crowd, actor(), name)
        (holder,) = connect(backend.url).inspect(f"{name}/long").holders
        assert f"/{crowd.holder.pid}/" in holder.holder


@contextmanager
def inspections_on_redis(url: str) -> Iterator[list[str]]:
    """At the end, the list has the key of each script call that has read a whole queue."""
    scripts = scripts_of()
    heads = scripts.inspect.head + scripts.shared.inspect.head
    keys: list[str] = []
    user = EmbeddedServer(url)
    with ExitStack() as stack:
        stack.callback(user.leave)
        raw: Any = user.client()
        stack.callback(raw.connection_pool.disconnect)
        monitor = stack.enter_context(raw.monitor())
        yield keys
        raw.echo("end")
        while (words := monitor.next_command()["command"].split()) != ["ECHO", "end"]:
            if words[0] == "EVALSHA" and words[1] in heads:
                keys.append(words[3])


@pytest.mark.usefixtures("_endless_delay")
@WITH_TAKEOVER
def test_redis_gets_no_inspection_from_a_waiter_far_back(
    backend: LockServer, new_crowd: NewCrowd, connect: Connect, name: str
) -> None:
    with (
        new_crowd(backend.url) as crowd,
        closing(Actor("thread", connect(backend.url, ttl=600))) as actor,
        inspections_on_redis(backend.url) as keys,
    ):
        take_over_in_the_short_queue(crowd, actor, name)
    assert set(keys) == {f"fencedlock:{{{name}/short}}"}
