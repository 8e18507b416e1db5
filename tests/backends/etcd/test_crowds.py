"""Many clients on one lock or semaphore of etcd."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

import fencedlock.asyncio
from fencedlock._api.spec import spec_of
from fencedlock._backends.etcd import queues, shared_lock, turns, watcher
from fencedlock._backends.etcd.connections import TXN
from fencedlock._backends.etcd.keys import place_value
from fencedlock._backends.etcd.lock import EtcdLock
from fencedlock._backends.etcd.messages import messages, rewrite
from fencedlock._backends.etcd.queues import LockQueue
from fencedlock._backends.etcd.turns import GRACE_SECONDS, Turns
from fencedlock._backends.etcd.view import PASSED_OVER, Place, View
from fencedlock._core.shared_locks import Limit, PermitRequest
from fencedlock._platform.clock import now_seconds
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.waiting import eventually

CLIENTS = 16

WAITER = """
import sys, fencedlock
url, kind, name = sys.argv[1:]
lock = getattr(fencedlock.connect(url, ttl=600), kind)(name)
getattr(lock, "write", lock).acquire()
"""

KINDS = pytest.mark.parametrize("kind", ["FairLock", "Semaphore", "RWLock"])


class Crowd:
    """Clients that wait for one name in a known order. Some are processes that were killed."""

    def __init__(self, url: str, kind: str, name: str, connect: Connect) -> None:
        self._arguments = url, kind, name
        self._connect = connect
        self.served: list[int] = []

    def lock(self) -> Any:
        url, kind, name = self._arguments
        lock = getattr(self._connect(url, ttl=600), kind)(name)
        return getattr(lock, "write", lock)

    def _work(self, number: int) -> None:
        with self.lock():
            self.served.append(number)

    @contextmanager
    def waiting(self, dead: Collection[int] = ()) -> Iterator[None]:
        """Hold the name while the body runs, and then wait until all living clients were served."""
        url, _, name = self._arguments
        observer = self._connect(url)
        with ThreadPoolExecutor(CLIENTS) as threads, self.lock():
            for number in range(CLIENTS):
                if number in dead:
                    process = subprocess.Popen([sys.executable, "-c", WAITER, *self._arguments])
                else:
                    threads.submit(self._work, number)
                eventually(lambda number=number: len(observer.inspect(name).waiters) > number)  # type: ignore[misc]
                if number in dead:
                    process.kill()
                    process.wait()
            yield


@pytest.fixture
def crowd(kind: str, etcd_server: EtcdServer, connect: Connect, name: str) -> Crowd:
    return Crowd(etcd_server.url, kind, name, connect)


@pytest.fixture
def bound(etcd_server: EtcdServer, connect: Connect, name: str) -> EtcdLock:
    """The backend's lock of the test's name, for direct access to its keys."""
    lock = connect(etcd_server.url)._state.backend.bind_lock(name)
    assert isinstance(lock, EtcdLock)
    return lock


@pytest.fixture
def woken(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets an entry whenever a waiting client hears of a holder."""
    responses: list[object] = []
    follow = watcher.Watcher._follow

    def count(self: Any, watch: Any, response: Any) -> None:
        if watch.queue.is_awaited:
            responses.append(response)
        follow(self, watch, response)

    monkeypatch.setattr(watcher.Watcher, "_follow", count)
    return responses


@KINDS
@pytest.mark.parametrize("dead", [(), (8,)], ids=str)
def test_a_release_wakes_few_clients(
    dead: tuple[int, ...], crowd: Crowd, woken: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "POLL_SECONDS", 600)  # these cases must not need a poll
    with crowd.waiting(dead):
        woken.clear()
    assert sorted(crowd.served) == [number for number in range(CLIENTS) if number not in dead]
    assert len(woken) < 8 * CLIENTS  # if all followed the holder, there would be 16 for each


@KINDS
def test_far_clients_do_not_follow_a_long_hold(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    polls: Counter[watcher.Watcher] = Counter()
    begin_poll = watcher.Watcher.begin_poll

    def count(self: watcher.Watcher, *arguments: Any) -> bool:
        is_poll = begin_poll(self, *arguments)
        polls[self] += is_poll
        return is_poll

    monkeypatch.setattr(watcher.Watcher, "begin_poll", count)
    with crowd.waiting():
        # A client that follows the holder does not poll.
        far = CLIENTS - watcher.FAR_CLIENTS
        eventually(lambda: sum(times >= 2 for times in list(polls.values())) == far)


@KINDS
@pytest.mark.parametrize("dead", [(8, 9), (0, 1, 2, 3, 4, 5), (13, 14)], ids=str)
def test_a_client_behind_several_dead_ones_is_served(dead: tuple[int, ...], crowd: Crowd) -> None:
    with crowd.waiting(dead):
        pass
    assert sorted(crowd.served) == [number for number in range(CLIENTS) if number not in dead]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["FairLock"])
def test_a_later_client_wakes_those_behind_dead_ones_and_does_not_overtake_them(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    def only_the_last_polls(number: int) -> None:
        monkeypatch.setattr(watcher, "POLL_SECONDS", 0.1 if number == CLIENTS - 1 else 600)
        work(number)

    work = crowd._work
    monkeypatch.setattr(crowd, "_work", only_the_last_polls)
    monkeypatch.setattr(queues, "GRACE_SECONDS", 2)  # a living client may be slow here
    dead = (11, 12, 13)
    with crowd.waiting(dead):
        pass
    assert crowd.served == [number for number in range(CLIENTS) if number not in dead]


@pytest.mark.parametrize("kind", ["Semaphore"])
def test_a_larger_limit_overtakes_from_far_back(
    crowd: Crowd, etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    client = connect(etcd_server.url)
    semaphore = client.Semaphore(name)
    with ThreadPoolExecutor() as threads, crowd.waiting():
        acquired = threads.submit(semaphore.acquire)
        eventually(lambda: len(client.inspect(name).waiters) > CLIENTS)
        semaphore.release()  # raises the limit to 2
        assert acquired.result(20)
        semaphore.release()


@pytest.mark.parametrize("kind", ["Semaphore", "RWLock"])
def test_only_one_client_of_a_shared_lock_waits_for_a_dead_one(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    have_waited: set[Turns] = set()
    seems_dead = Turns._seems_dead

    def count(self: Turns, view: Any, place: Any, claim: Any) -> bool:
        if f"/{os.getpid()}/" not in place.waiter.holder:
            have_waited.add(self)
        return seems_dead(self, view, place, claim)

    monkeypatch.setattr(Turns, "_seems_dead", count)
    with crowd.waiting(dead=[0]):
        pass
    assert 0 < len(have_waited) < CLIENTS // 2  # those near it wait at the same time


def test_a_slow_writer_that_was_passed_over_gets_its_place_back(
    bound: EtcdLock, etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    def places() -> list[Place]:
        return bound.shared.read(now_seconds() + 60).places

    def write() -> None:
        with connect(etcd_server.url).RWLock(name).write:
            pass

    with ThreadPoolExecutor() as threads, connect(etcd_server.url).RWLock(name).read:
        threads.submit(write)
        (place,) = eventually(places)
        kv = bound.shared.read(now_seconds() + 60).kvs[place.key]
        request = messages().TxnRequest(success=[rewrite(kv, kv.value + PASSED_OVER)])
        bound.session.connections.call(TXN, request, 60)
        eventually(lambda: not places()[0].is_passed_over)
        assert places()[0].version > place.version
        reader = connect(etcd_server.url).RWLock(name).read
        assert not threads.submit(reader.acquire, blocking=False).result()


def test_a_poll_checks_for_room_for_each_claim_of_its_client(
    bound: EtcdLock, etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    queue = queues.SharedLockQueue(bound.keys, Turns())
    with connect(etcd_server.url).Semaphore(name, 2):
        holders = bound.holders(60)
    for claim_id, permits, has_room in (("ours/1", 2, False), ("ours/2", 1, True)):
        value = place_value(claim_id, f"{PermitRequest(permits, Limit(2))} somebody")
        place = messages().KeyValue(key=bound.keys.place_of(claim_id, permits), value=value)
        queue.note_permit_request(claim_id, View(bound.keys, [place], 1))
        assert queue.has_room_beside(holders) == has_room


@pytest.mark.parametrize("kind", ["Semaphore"])
def test_a_thread_keeps_its_turn_while_a_task_of_its_client_is_far_back(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async def work_in_task() -> None:
        async with fencedlock.asyncio.Semaphore(name, client=spec_of(shared).bind().client):
            crowd.served.append(CLIENTS - 1)

    def share_a_client(number: int) -> None:
        if number == 1:
            with shared:
                crowd.served.append(number)
        elif number == CLIENTS - 1:
            asyncio.run(work_in_task())
        else:
            work(number)

    work = crowd._work
    shared = crowd.lock()
    monkeypatch.setattr(crowd, "_work", share_a_client)
    monkeypatch.setattr(watcher, "POLL_SECONDS", 600)
    for module in (turns, shared_lock):  # a living client may be slow here
        monkeypatch.setattr(module, "GRACE_SECONDS", 2)
    with crowd.waiting():
        pass
    assert crowd.served == list(range(CLIENTS))


def test_the_clients_ahead_are_suspected_one_at_a_time() -> None:
    queue = LockQueue()
    queue.wait("ours/1")
    queue.read(1, held=False, claim_ids=["a/1", "b/1", "a/2", "c/1", "d/1", "ours/1"], now=0.0)
    assert queue.next(0.0) == (None, GRACE_SECONDS)
    assert queue.next(GRACE_SECONDS)[0] == "ours/1"
    assert queue.suspects_ahead_of("ours/1") == ["a/1", "a/2"]
    assert not queue.may_pass_over("ours/1")
    queue.were_passed_over(["a/1", "a/2", "b/1"], 1.5 * GRACE_SECONDS)
    assert queue.next(2 * GRACE_SECONDS) == (None, 3.5 * GRACE_SECONDS)


def test_a_dead_client_is_waited_for_once() -> None:
    queue = LockQueue()
    queue.wait("ours/1")
    queue.wait("ours/2")
    queue.read(1, held=False, claim_ids=["dead/1", "ours/1", "dead/2", "ours/2"], now=0.0)
    assert queue.next(0.0) == (None, GRACE_SECONDS)
    assert queue.next(GRACE_SECONDS)[0] == "ours/1"
    queue.held_by("ours/1", 2)
    queue.give_up("ours/1")
    queue.freed(1.0)
    assert queue.next(1.0)[0] == "ours/2"
    assert queue.may_pass_over("ours/2")


def test_a_claim_that_others_have_passed_over_is_not_waited_for() -> None:
    queue = LockQueue()
    queue.wait("ours/1")
    queue.read(1, held=False, claim_ids=["dead/1", "ours/1"], now=0.0)
    queue.were_passed_over(["dead/1"], 0.0)
    assert queue.next(0.0)[0] == "ours/1"


@pytest.mark.parametrize("limit", [3, 1000])
def test_concurrent_tries_get_every_free_permit_once(
    limit: int, etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    semaphores = [
        connect(etcd_server.url, socket_timeout=60, ttl=600).Semaphore(name, limit)
        for _ in range(8)
    ]
    together = threading.Barrier(len(semaphores))

    def take(semaphore: Any) -> int | None:
        permit = semaphore.permit()
        together.wait()
        slot = permit.slot if permit.acquire(blocking=False) else None
        together.wait()
        if slot is not None:
            permit.release()
        return slot

    with ThreadPoolExecutor(len(semaphores)) as threads:
        for _ in range(10):
            slots = [each for each in threads.map(take, semaphores) if each is not None]
            assert sorted(slots) == list(range(min(limit, len(semaphores))))
