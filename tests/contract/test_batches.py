"""Threads of one client, and tasks of one loop, hand an RLock to each other."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import fencedlock
from fencedlock import Client, FencingToken
from fencedlock._api.handle import handle_of
from fencedlock._core.capabilities import Feature
from fencedlock._core.claims import Claim
from fencedlock._runtime import local_queues
from fencedlock._runtime.withdrawing import displace
from tests.support.contenders import Contender, visit
from tests.support.fixture_types import Connect, NewContender, NewRedis
from tests.support.interrupts import Interrupt, TimeLimit
from tests.support.servers import LockServer
from tests.support.waiting import eventually, is_free, queue_up

JoinBacklog = Callable[..., Contender]

AT_THE_SERVER = 2
"""The waiters that no backlog holds back: a client's first claim, and the member of the queue."""


@pytest.fixture(params=["valkey", "sentinel", "cluster/valkey", "quorum"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(autouse=True)
def _long_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_queues, "BATCH_SECONDS", 600)
    monkeypatch.setattr(local_queues, "BATCH_REQUEST_SECONDS", 600)


@pytest.fixture
def join_backlog(client: Client, name: str, contender: NewContender) -> Iterator[JoinBacklog]:
    """A function that lets a contender wait in the backlog, behind threads that visit the lock."""

    def join(heir: Contender | None = None, **options: float) -> Contender:
        for _ in range(AT_THE_SERVER):
            pool.submit(visit, client.RLock(name))
        eventually(lambda: len(queued_at_the_server(client)) == AT_THE_SERVER)
        if heir is None:
            heir = contender("thread", client)
            heir.ask("make", name, **options)
        heir.tell("acquire", name)
        eventually(lambda: client._state.queues.backlog_of(name))
        return heir

    with ThreadPoolExecutor(AT_THE_SERVER) as pool:
        yield join
        client.close()


def queued_at_the_server(client: Client) -> list[Claim]:
    return [claim for claim in client._state.registered_claims() if claim.issued is not None]


def test_a_batch_has_16_tokens_and_then_another_process_has_its_turn(
    client: Client, connect: Connect, backend: LockServer, name: str
) -> None:
    lock, elsewhere = client.RLock(name), connect(backend.url, ttl=10)
    with ThreadPoolExecutor(21) as pool, lock as first:
        lone = pool.submit(visit, elsewhere.RLock(name))
        eventually(lambda: queued_at_the_server(elsewhere))
        here = [pool.submit(visit, lock) for _ in range(20)]
        eventually(lambda: len(client.inspect(name).waiters) == 21)
        assert len(elsewhere.inspect(name).waiters) <= 1 + AT_THE_SERVER
    tokens = sorted(int(each.result()) - int(first) for each in here)
    assert tokens[:15] == list(range(1, 16))
    assert 16 <= int(lone.result()) - int(first) <= tokens[15] - 16
    assert not client._state.queues._by_key


def test_the_member_is_overtaken_by_one_batch_only(client: Client, name: str) -> None:
    lock = client.RLock(name)
    with ThreadPoolExecutor(AT_THE_SERVER + 20) as pool, lock as first:
        ahead = [pool.submit(visit, lock) for _ in range(AT_THE_SERVER)]
        eventually(lambda: len(queued_at_the_server(client)) == AT_THE_SERVER)
        behind = [pool.submit(visit, lock) for _ in range(20)]
        eventually(lambda: len(client._state.queues.backlog_of(name)) == 20)
    earliest = min(each.result() for each in ahead)
    assert len([each for each in behind if first < each.result() < earliest]) == 15


@pytest.mark.parametrize("why", ["time", "ttl", "renewed", "depth"])
def test_anything_unusual_goes_by_the_server(
    why: str,
    client: Client,
    name: str,
    join_backlog: JoinBacklog,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if why == "time":
        monkeypatch.setattr(local_queues, "BATCH_SECONDS", 0)
    lock = client.RLock(name)
    with lock as first:
        heir = join_backlog(ttl=9) if why == "ttl" else join_backlog()
        if why == "renewed":
            lock.renew()
        if why == "depth":
            with lock:
                assert lock.info().count == 2
    assert heir.answer()
    assert int(heir.ask("token", name)) >= int(first) + 16


def test_a_passed_hold_is_like_any_other(
    client: Client, name: str, join_backlog: JoinBacklog
) -> None:
    with client.RLock(name) as first:
        heir = join_backlog()
    assert heir.answer()
    heir.ask("renew", name)
    heir.ask("acquire", name)
    info = client.inspect(name)
    assert (info.token, info.count) == (int(first) + 1, 2)
    client.close()
    assert heir.ask("wait_lost", name, 60)


@pytest.mark.needs(Feature.DETACH)
def test_a_passed_hold_is_attached_with_its_own_token(
    client: Client, name: str, join_backlog: JoinBacklog
) -> None:
    with client.RLock(name) as first:
        heir = join_backlog()
    assert heir.answer()
    with client.Lock(name).attaching(heir.ask("detach", name)) as token:
        assert int(token) == int(first) + 1


def test_all_holders_of_a_lost_batch_are_told(
    client: Client,
    connect: Connect,
    backend: LockServer,
    name: str,
    contender: NewContender,
    join_backlog: JoinBacklog,
    caplog: pytest.LogCaptureFixture,
) -> None:
    told = threading.Event()
    lock = client.RLock(name, on_lost=lambda *_: told.set())
    rival = contender("thread", connect(backend.url))
    with lock as first:
        queue_up(client, name, rival)  # it keeps the member waiting, and the heir in the backlog
        heir = join_backlog()
        # No renewal falls into a real batch.
        client._state.scheduler.discard(handle_of(lock).own_hold())
        client.force_release(name)
    assert heir.answer()
    assert rival.answer()
    assert int(rival.ask("token", name)) >= int(first) + 16
    assert heir.ask("wait_lost", name, 60)
    assert told.wait(60)
    eventually(lambda: f"tokens were in use: {int(first)}, {int(first) + 1}" in caplog.text)


def test_force_release_serves_the_backlog_behind_a_thread_that_hangs(
    client: Client, name: str, join_backlog: JoinBacklog
) -> None:
    lock = client.RLock(name)
    with pytest.raises(fencedlock.LockLostError), lock:
        waiter = join_backlog()
        client._state.scheduler.discard(handle_of(lock).own_hold())
        client.force_release(name)
        assert waiter.answer()


def test_no_token_is_below_a_raised_floor(
    connect: Connect, own_server: NewRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_queues, "BATCH_REQUEST_SECONDS", 1.0)
    url = own_server().url
    client = connect(url)
    lock = client.RLock("x")
    with ThreadPoolExecutor(AT_THE_SERVER + 1) as pool, lock as first:
        visits = [pool.submit(visit, lock) for _ in range(AT_THE_SERVER + 1)]
        eventually(lambda: client._state.queues.backlog_of("x"))
        floor = FencingToken("x", int(first) + 10**10)
        connect(url).raise_floor(floor)
    assert min(each.result() for each in visits) > floor


def test_all_in_a_backlog_learn_of_an_outage(connect: Connect, own_server: NewRedis) -> None:
    """One after another, they would need longer than the test may take."""
    server = own_server()
    lock = connect(server.url, outage_timeout=3).RLock("x")
    server.kill()
    with ThreadPoolExecutor(50) as pool:
        for each in [pool.submit(visit, lock) for _ in range(50)]:
            assert isinstance(each.exception(), fencedlock.BackendUnavailableError)


def test_a_release_may_be_interrupted_anywhere(
    client: Client, name: str, contender: NewContender, join_backlog: JoinBacklog
) -> None:
    lock, heir = client.RLock(name), contender("thread", client)
    for place in itertools.count(1):
        lock.acquire()
        join_backlog(heir)
        interrupt = Interrupt(place, TimeLimit)
        with suppress(TimeLimit):
            interrupt.run(lock.release)
        if lock.owned():
            lock.release()
        assert heir.answer()
        eventually(lambda: not client._state.scheduler.cleanups)
        heir.ask("renew", name)  # nobody has released it behind its back
        assert not heir.ask("abandoned", name)
        heir.ask("release", name)
        eventually(lambda: not client._state.claims)
        if not interrupt.came:
            break
    assert place > 10


@pytest.mark.parametrize("end", ["nothing", "cancel before", "cancel after", "timeout"])
def test_tasks_pass_the_lock_on_also_if_one_gives_up(end: str, client: Client, name: str) -> None:
    lock = fencedlock.asyncio.RLock(name, client=client)

    async def turn(seconds: float = 60) -> int:
        async with lock.within(seconds) as token:
            assert not lock.abandoned
            return int(token)

    async def main() -> None:
        async with lock as first:
            ahead = [asyncio.create_task(turn()) for _ in range(AT_THE_SERVER)]
            second = asyncio.create_task(turn(0.01 if end == "timeout" else 60))
            third = asyncio.create_task(turn())
            await asyncio.sleep(0)
            if end == "cancel before":
                second.cancel()
            if end == "timeout":
                with pytest.raises(fencedlock.AcquireTimeoutError):
                    await second
        if end == "cancel after":
            second.cancel()
        assert min(await third - int(first), 16) == {"nothing": 2, "timeout": 1}.get(end, 16)
        await asyncio.gather(*ahead)

    asyncio.run(main())
    eventually(lambda: is_free(client, name))


@pytest.mark.parametrize("is_lost", [False, True])
def test_what_was_passed_to_a_stopped_loop_is_released(
    is_lost: bool, client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = threading.Event()
    lock = fencedlock.asyncio.RLock(name, client=client)
    state = client._state
    state.callbacks = state.callbacks._replace(on_lost=lambda *_: told.set())

    async def turn() -> FencingToken:
        async with lock as token:
            return token

    async def main() -> None:
        await lock.acquire()
        turns = [asyncio.create_task(turn()) for _ in range(AT_THE_SERVER + 1)]
        await asyncio.to_thread(
            eventually, lambda: len(queued_at_the_server(client)) == AT_THE_SERVER
        )
        await lock.release()  # the loop stands still from here on
        (heir,) = state.queues.heirs()
        for claim in queued_at_the_server(client):
            displace(state, claim)  # or the server would grant it the lock, until it expires
        if is_lost:
            client.force_release(name)
        monkeypatch.setattr(local_queues, "BATCH_SECONDS", 0)
        eventually(lambda: heir.closed and (told.is_set() or not is_lost))
        meanwhile = visit(client.FairLock(name))
        assert min(await asyncio.gather(*turns)) > meanwhile
        assert told.is_set() is is_lost

    asyncio.run(main())
