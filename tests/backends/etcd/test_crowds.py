"""Many clients on one lock or semaphore of etcd."""

from __future__ import annotations

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fencedlock.backends.etcd import inbox
from fencedlock.backends.etcd.inbox import LockQueue
from fencedlock.backends.etcd.pool import GRACE_SECONDS
from tests.conftest import Connect, eventually
from tests.etcd_servers import EtcdServer

CLIENTS = 16

WAITER = "import sys, fencedlock; fencedlock.connect(sys.argv[1]).FairLock(sys.argv[2]).acquire()"


@pytest.mark.parametrize("dead", [(), (8,), (8, 9), (0, 1, 2, 3, 4, 5)], ids=str)
def test_a_release_wakes_few_clients(
    dead: tuple[int, ...],
    etcd_server: EtcdServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    events: list[Any] = []
    follow = inbox.Inbox._follow

    def count(self: Any, watch: Any, response: Any) -> None:
        events.extend(response.events if watch.queue.is_awaited else ())
        follow(self, watch, response)

    monkeypatch.setattr(inbox.Inbox, "_follow", count)
    if len(dead) < 2:  # these cases need no timer, which would also wake clients on a slow machine
        monkeypatch.setattr(inbox, "FAR_SECONDS", 600)
    first = connect(etcd_server.url)
    served = []

    def work(number: int) -> None:
        with connect(etcd_server.url).FairLock(name):
            served.append(number)

    with ThreadPoolExecutor(CLIENTS) as pool, first.FairLock(name):
        for number in range(CLIENTS):
            if number in dead:
                process = subprocess.Popen([sys.executable, "-c", WAITER, etcd_server.url, name])
            else:
                pool.submit(work, number)
            eventually(lambda number=number: len(first.inspect(name).waiters) > number)  # type: ignore[misc]
            if number in dead:
                process.kill()
                process.wait()
    assert sorted(served) == [number for number in range(CLIENTS) if number not in dead]
    if len(dead) < 2:
        assert len(events) < 8 * CLIENTS  # if all followed the holder, there would be 16 for each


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

    with ThreadPoolExecutor(len(semaphores)) as pool:
        for _ in range(10):
            slots = [each for each in pool.map(take, semaphores) if each is not None]
            assert sorted(slots) == list(range(min(limit, len(semaphores))))
