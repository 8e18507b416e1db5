"""``Semaphore`` and ``RWLock`` on etcd when a client's transactions are delayed."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.etcd import acquiring
from fencedlock._backends.etcd.acquiring import ClaimRequest
from fencedlock._backends.etcd.entries import Entry, Queue
from fencedlock._backends.etcd.grants import Plan
from fencedlock._backends.thread_calls import ThreadCalls
from fencedlock._core.claims import Claim
from tests.backends.etcd.internals import session_of
from tests.support.contenders import visit
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect


def test_a_delayed_reader_gets_a_higher_token_than_an_intervening_writer(
    etcd_server: EtcdServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = (fencedlock.RWLock(name, client=connect(etcd_server.url)) for _ in "12")
    send = ClaimRequest._send_join
    written = []

    def late(request: ClaimRequest, queue: Queue | None, *arguments: Any) -> Any:
        if queue and queue.holders:  # the claim has decided to share the token of the other reader
            monkeypatch.undo()
            theirs.read.release()
            written.append(visit(theirs.write).value)
        return send(request, queue, *arguments)

    theirs.read.acquire()
    monkeypatch.setattr(ClaimRequest, "_send_join", late)
    assert visit(ours.read).value > written[0]


@pytest.mark.parametrize("kind", ["semaphore", "rwlock"])
def test_a_slow_client_does_not_starve(
    kind: str, etcd_server: EtcdServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, fast = connect(etcd_server.url), connect(etcd_server.url)
    ours: Any = (
        fencedlock.Semaphore(name, 100, client=slow)
        if kind == "semaphore"
        else fencedlock.RWLock(name, client=slow).write
    )
    theirs: Any = (
        fencedlock.Semaphore(name, 100, client=fast)
        if kind == "semaphore"
        else fencedlock.RWLock(name, client=fast).read
    )
    send = ClaimRequest._send
    done = threading.Event()

    def late(request: ClaimRequest, *arguments: Any, **options: Any) -> Any:
        time.sleep(0.4 * (request._session is session_of(slow)))
        return send(request, *arguments, **options)

    def hammer() -> None:
        while not done.is_set():
            with theirs:
                time.sleep(0.02)

    monkeypatch.setattr(ClaimRequest, "_send", late)
    with ThreadPoolExecutor() as threads:
        others = [threads.submit(hammer) for _ in range(4)]
        try:
            assert ours.acquire(timeout=40)
            ours.release()
        finally:
            done.set()
    assert not any(each.exception() for each in others)


# --- the turns of tasks


def shared_lock(kind: str, classes: Any, name: str, client: fencedlock.Client) -> Any:
    if kind == "semaphore":
        return classes.Semaphore(name, 100, client=client)
    return classes.RWLock(name, client=client).read


@pytest.mark.usefixtures("long_waiter_leases")
@pytest.mark.parametrize("kind", ["semaphore", "read lock"])
def test_a_task_joins_the_queue_while_the_tasks_before_it_enter(
    kind: str, etcd_server: EtcdServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(etcd_server.url, socket_timeout=60)
    lock = shared_lock(kind, fencedlock.asyncio, name, client)
    acquire, enter, accept_grant = ThreadCalls.acquire, ClaimRequest._enter, acquiring.accept_grant
    # The first task finds no lease for waiters, so it joins and enters in its second transaction.
    others_have_joined = threading.Barrier(4, timeout=60)
    entering: set[Claim] = set()
    called: list[Claim] = []
    places: dict[Claim, int] = {}

    async def record_call(calls: ThreadCalls, claim: Claim, *arguments: Any) -> Any:
        called.append(claim)
        return await acquire(calls, claim, *arguments)

    def enter_together(request: ClaimRequest, entry: Entry, plan: Plan) -> Queue:
        if request._claim not in entering:
            entering.add(request._claim)
            others_have_joined.wait()
        return enter(request, entry, plan)

    def record_place(claim: Claim, entry: Entry, queue: Queue) -> Any:
        places[claim] = entry.created_at
        return accept_grant(claim, entry, queue)

    async def take_turn() -> None:
        async with lock:
            pass

    async def main() -> None:
        await asyncio.gather(*(take_turn() for _ in range(5)))

    with shared_lock(kind, fencedlock, name, connect(etcd_server.url)):
        monkeypatch.setattr(acquiring, "JOIN_SECONDS", 600)
        monkeypatch.setattr(acquiring, "accept_grant", record_place)
        monkeypatch.setattr(ClaimRequest, "_enter", enter_together)
        monkeypatch.setattr(ThreadCalls, "acquire", record_call)
        asyncio.run(main())
    assert len(entering) == 4
    assert sorted(places, key=places.__getitem__) == list(dict.fromkeys(called))
    assert not any(claim.on_placed for claim in called), "a hold would keep its loop alive"


@pytest.mark.parametrize("kind", ["semaphore", "rwlock"])
def test_a_blocking_claim_takes_a_place_with_its_first_join(
    kind, etcd_server, connect, name, monkeypatch
):
    monkeypatch.setattr(acquiring, "JOIN_SECONDS", 600)
    client = connect(etcd_server.url)
    lock = shared_lock(kind, fencedlock, name, client)
    send = ClaimRequest._send_join
    joins = []

    def record(request, queue, lease):
        request._waiter_lease()  # as after an earlier race
        joins.append(lease)
        return send(request, queue, lease)

    monkeypatch.setattr(ClaimRequest, "_send_join", record)
    with shared_lock(kind, fencedlock, name, connect(etcd_server.url)):
        visit(lock)
        joins.clear()
        visit(lock)
    assert len(joins) == 1
    assert not client._state.listening
