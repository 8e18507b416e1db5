"""Tasks join groups from their event loop, and neither the loop nor a task can harm the others."""

import asyncio
import gc
import threading
import weakref
from collections.abc import Awaitable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.etcd import group_commit, loop_calls
from fencedlock._backends.etcd.transport.methods import TXN
from tests.support.etcd_proxy import EtcdProxy
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewEtcd
from tests.support.proxy import HOLD_AND_CUT, LOSE_REPLY_AND_CUT
from tests.support.waiting import eventually
from tests.tools.faults.busy_service import count_lock_transactions

pytestmark = pytest.mark.usefixtures("no_probes")


class Crowd:
    """Makes the carriers of a client's tasks pause until all tasks have joined."""

    def __init__(self, client: fencedlock.Client, name: str, count: int = 3) -> None:
        self.client = client
        self.names = [f"{name}/{number}" for number in range(count)]
        self.locks = [fencedlock.asyncio.Lock(each, client=client) for each in self.names]
        with fencedlock.Lock(name, client=client):  # The client now has its leases.
            pass

    def held(self) -> list[bool]:
        return [fencedlock.Lock(each, client=self.client).info().locked for each in self.names]

    async def gather(self, *calls: Awaitable[Any]) -> list[asyncio.Future[Any]]:
        """Start the calls, and return when they wait in their groups."""
        may_go.clear()
        tasks = [asyncio.ensure_future(call) for call in calls]
        await asyncio.sleep(0)
        return tasks

    async def finish(self, tasks: list[asyncio.Future[Any]]) -> list[Any]:
        may_go.set()
        return await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 60)

    async def acquire(self) -> list[Any]:
        return await self.finish(await self.gather(*[each.acquire(False) for each in self.locks]))

    async def release(self) -> list[Any]:
        may_go.clear()
        return await self.finish(await self.gather(*[each.release() for each in self.locks]))


may_go = threading.Event()


@pytest.fixture(autouse=True)
def sizes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The size of each group of tasks that has ended."""
    carry = loop_calls.EtcdLoopCalls._carry
    recorded: list[int] = []

    def pause_first(calls: Any, group: Any) -> None:
        assert may_go.wait(60)
        recorded.append(len(group.members))
        carry(calls, group)

    monkeypatch.setattr(loop_calls.EtcdLoopCalls, "_carry", pause_first)
    monkeypatch.setattr(group_commit, "FEW_LOCKS", 0)
    yield recorded
    may_go.set()


@pytest.fixture
def patient(connect: Connect) -> Connect:
    return partial(connect, ttl=600, socket_timeout=60, outage_timeout=60)


@pytest.fixture
def crowd(backend: EtcdServer, patient: Connect, name: str) -> Crowd:
    return Crowd(patient(backend.url), name)


def test_tasks_share_a_request_and_a_thread(crowd: Crowd, sizes: list[int]):
    async def main() -> None:
        threads = set(threading.enumerate())
        assert await crowd.acquire() == [True] * 3
        started = [each.name for each in set(threading.enumerate()) - threads]
        assert len([each for each in started if each.startswith("fencedlock-asyncio")]) == 1
        assert len({each.token.value for each in crowd.locks}) == 1
        assert await crowd.release() == [None] * 3

    asyncio.run(main())
    assert sizes == [3, 3]
    assert crowd.held() == [False] * 3


def test_a_busy_or_lost_lock_affects_only_its_own_task(
    crowd: Crowd, backend: EtcdServer, patient: Connect, sizes: list[int]
):
    async def main() -> None:
        with fencedlock.Lock(crowd.names[0], client=patient(backend.url)):
            assert await crowd.acquire() == [False, True, True]
        del crowd.locks[0]
        backend.wipe(crowd.names[1])
        assert [type(each) for each in await crowd.release()] == [
            fencedlock.LockLostError,
            type(None),
        ]

    asyncio.run(main())
    assert sizes == [3, 2]


def test_a_cancelled_task_leaves_neither_a_lock_nor_a_cutoff(
    crowd: Crowd, backend: EtcdServer, patient: Connect
):
    async def main() -> None:
        busy, free, kept = await crowd.gather(*[each.acquire(False) for each in crowd.locks])
        busy.cancel()
        free.cancel()
        await asyncio.wait([busy, free])
        assert await crowd.finish([kept]) == [True]
        await crowd.locks[2].release()
        await asyncio.to_thread(eventually, lambda: not crowd.client._state.claims)

    with fencedlock.Lock(crowd.names[0], client=patient(backend.url)):
        asyncio.run(main())
    assert [backend.leftovers(each) for each in crowd.names] == [set()] * 3


def test_a_blocked_loop_does_not_delay_its_releases(crowd: Crowd, sizes: list[int]):
    async def main() -> None:
        await crowd.acquire()
        may_go.clear()
        releases = [each.release() for each in crowd.locks]
        may_go.set()
        eventually(lambda: crowd.held() == [False] * 3)
        await asyncio.gather(*releases)

    asyncio.run(main())
    assert sizes == [3, 3]


def test_the_grants_of_a_blocked_loop_expire(backend: EtcdServer, connect: Connect, name: str):
    client = connect(backend.url, ttl=2)
    crowd = Crowd(client, name)

    async def main() -> None:
        may_go.set()
        async with crowd.locks[0]:  # The loop subscribes to notifications.
            pass
        tasks = await crowd.gather(*[each.acquire() for each in crowd.locks])
        may_go.set()
        eventually(lambda: all(crowd.held()))
        eventually(lambda: not any(crowd.held()), 30)
        assert await crowd.finish(tasks) == [True] * 3
        assert crowd.held() == [True] * 3
        await crowd.release()

    with fencedlock.Lock(f"{name}/renewed", client=client):  # This hold has the same lease.
        asyncio.run(main())


def test_a_group_whose_thread_could_not_start_is_never_sent(
    crowd: Crowd, backend: EtcdServer, sizes: list[int], monkeypatch: pytest.MonkeyPatch
):
    """Python's executor keeps such a job, and the next thread that does start would run it."""
    begin = loop_calls.EtcdLoopCalls._begin_group

    def without_threads(calls: Any, first: Any) -> Any:
        with patch.object(threading.Thread, "start", side_effect=RuntimeError):
            return begin(calls, first)

    async def main() -> None:
        with patch.object(loop_calls.EtcdLoopCalls, "_begin_group", without_threads):
            assert await crowd.acquire() + await crowd.release() == [True] * 3 + [None] * 3
        assert not sizes
        async with fencedlock.asyncio.Lock(f"{crowd.names[0]}/later", client=crowd.client):
            pass

    monkeypatch.setattr(loop_calls, "MAX_GROUPS", 1)  # This thread runs the old jobs first.
    asyncio.run(main())
    assert [backend.leftovers(each) for each in crowd.names] == [set()] * 3


def test_the_tasks_of_a_refused_group_go_alone(start: NewEtcd, patient: Connect, sizes: list[int]):
    crowd = Crowd(patient(start(max_txn_ops="16").url), "x", 20)

    async def main() -> None:
        assert await crowd.acquire() + await crowd.release() == [True] * 20 + [None] * 20

    asyncio.run(main())
    assert sizes[0] == 20
    assert not any(crowd.held())


@pytest.mark.parametrize("fate", [LOSE_REPLY_AND_CUT, HOLD_AND_CUT])
def test_a_group_without_a_response_may_have_been_executed(
    fate: str, wire: EtcdProxy, patient: Connect, name: str
):
    def fail_once(request: Any) -> str | None:
        is_txn = request.method == TXN.path
        is_group = is_txn and count_lock_transactions(TXN.request.FromString(request.body)) > 1
        return fates.pop() if fates and is_group else None

    async def main() -> None:
        tasks = await crowd.gather(*[each.acquire() for each in crowd.locks])
        assert await crowd.finish(tasks) == [True] * 3
        fates.append(fate)
        assert await crowd.release() == [None] * 3

    crowd = Crowd(patient(wire.url), name)
    fates = [fate]
    wire.rule = fail_once
    asyncio.run(main())
    eventually(lambda: not any(crowd.held()))
    del wire.held[1:]  # Only the acquisitions arrive late.
    wire.deliver()
    assert not fates
    assert not any(crowd.held())


def test_a_group_leaves_no_reference_cycle(crowd: Crowd, monkeypatch: pytest.MonkeyPatch):
    begin = loop_calls.EtcdLoopCalls._begin_group
    groups = []

    def record(calls: Any, first: Any) -> Any:
        group = begin(calls, first)
        groups.append(weakref.ref(group))
        return group

    async def main() -> None:
        await crowd.acquire()
        await crowd.release()

    monkeypatch.setattr(loop_calls.EtcdLoopCalls, "_begin_group", record)
    gc.disable()
    try:
        asyncio.run(main())
        eventually(lambda: [each() for each in groups] == [None] * 2, 10)
    finally:
        gc.enable()
