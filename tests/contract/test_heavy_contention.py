"""Crowds of waiters, holders and names: what the server sees of them, and that all are served."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import (
    AcquireCancelledError,
    BackendUnavailableError,
    Client,
    LockLostError,
    MultiLock,
)
from fencedlock._api.handle import handle_of
from fencedlock._core.capabilities import Feature
from fencedlock._platform.clock import Deadline
from fencedlock.testing import lose
from tests.support.fixture_types import Connect, NewServer
from tests.support.interrupts import TimeLimit
from tests.support.proxy import HOLD
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually, is_free

needs_shared_locks = pytest.mark.needs(Feature.SHARED_LOCKS)
SEMAPHORE = pytest.param("Semaphore", marks=needs_shared_locks)
WRITE = pytest.param("write", marks=needs_shared_locks)


def members_of(client: Client) -> int:
    return client._state.backend.waiters_per_queue


async def until(condition: Callable[[], Any]) -> None:
    await asyncio.to_thread(eventually, condition)


def make(kind: str, name: str, client: Client) -> Any:
    if kind == "write":
        return fencedlock.asyncio.RWLock(name, client=client).write
    return getattr(fencedlock.asyncio, kind)(name, client=client)


@pytest.mark.parametrize("cls", ["FairLock", SEMAPHORE, WRITE])
def test_only_the_members_wait_at_the_server_and_all_are_served_in_order(
    cls: str, client: Client, backend: LockServer, connect: Connect, name: str
) -> None:
    count, served = members_of(client) + 30, []
    lock, observer = make(cls, name, client), connect(backend.url)

    async def work(number: int) -> None:
        async with lock:
            served.append(number)

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks, lock:
            for number in range(count):
                tasks.create_task(work(number))
            await until(lambda: len(client.inspect(name).waiters) == count)
            # The first claim of a client does not count.
            assert len(observer.inspect(name).waiters) <= members_of(client) + 1

    asyncio.run(main())
    assert served == list(range(count))
    assert is_free(client, name)


def test_threads_keep_their_order_when_all_members_give_up(client: Client, name: str) -> None:
    lock, cancellation, served = client.FairLock(name), fencedlock.Cancellation(), []
    leaving = members_of(client) + 1

    def work(number: int) -> None:
        lock.acquire(cancel=cancellation if number < leaving else None)
        served.append(number)
        lock.release()

    with ThreadPoolExecutor(leaving + 20) as pool, lock:
        calls = []
        for number in range(leaving + 20):
            calls.append(pool.submit(work, number))
            eventually(lambda: len(client.inspect(name).waiters) == len(calls))
        cancellation.cancel()
        for call in calls[:leaving]:
            assert isinstance(call.exception(), AcquireCancelledError)
    assert served == list(range(leaving, leaving + 20))


@pytest.mark.parametrize("cls", ["RLock", "FairLock", SEMAPHORE])
def test_waiters_in_the_process_time_out_and_are_cancelled(
    cls: str, client: Client, name: str
) -> None:
    lock, count = make(cls, name, client), members_of(client) + 10

    async def wait(**options: float) -> bool:
        if not await lock.acquire(**options):
            return False
        await lock.release()
        return True

    async def main() -> None:
        await lock.acquire()
        patient = [asyncio.create_task(wait()) for _ in range(count)]
        await until(lambda: len(client.inspect(name).waiters) == count)
        assert not any(await asyncio.gather(*[wait(timeout=0.05) for _ in range(5)]))
        for task in patient[:-1]:
            task.cancel()
        await lock.release()
        assert await patient[-1]

    asyncio.run(main())
    eventually(lambda: is_free(client, name))


@needs_shared_locks
def test_changes_of_the_limit_do_not_add_members(
    client: Client, backend: LockServer, connect: Connect, name: str
) -> None:
    semaphore, observer = make("Semaphore", name, client), connect(backend.url)
    count = 5 * members_of(client)

    def have_entered(tasks: list[asyncio.Task[bool]], limit: int) -> bool:
        return sum(task.done() for task in tasks) == limit

    async def main() -> None:
        permits = [semaphore.permit() for _ in range(count)]
        tasks = [asyncio.create_task(permit.acquire()) for permit in permits]
        for limit in range(2, 7):
            await semaphore.release()  # a surplus release raises the limit
            await until(partial(have_entered, tasks, limit))
        assert len(observer.inspect(name).waiters) <= 2 * members_of(client) + 1
        await semaphore.release(count)
        assert all(await asyncio.gather(*tasks))
        await asyncio.gather(*[permit.release() for permit in permits])

    asyncio.run(main())


@pytest.mark.parametrize("cls", ["FairLock", "RLock"])
@pytest.mark.parametrize("event", ["outage", "empty restart"])
def test_a_thousand_waiters_meet_a_server_that_fails(
    cls: str, event: str, new_server: NewServer, family: str, connect: Connect, name: str
) -> None:
    server = new_server()
    client = connect(server.url, outage_timeout=1 if event == "outage" else 60, ttl=6)
    lock, holder = make(cls, name, client), connect(server.url).Lock(name)

    async def work() -> None:
        async with lock:
            pass

    async def main() -> list[Any]:
        tasks = asyncio.gather(*[work() for _ in range(1000)], return_exceptions=True)
        await until(lambda: len(client.inspect(name).waiters) == 1000)
        if event == "outage":
            server.kill()
        else:
            server.wipe(name)
        return await tasks

    holder.acquire()
    expected = BackendUnavailableError if event == "outage" else type(None)
    assert all(isinstance(each, expected) for each in asyncio.run(main()))
    handle_of(holder).client.close()  # type: ignore[attr-defined]


def test_the_backlog_of_an_rlock_does_not_flood_the_server_after_an_outage(
    new_server: NewServer, connect: Connect, name: str
) -> None:
    server = new_server()
    client = connect(server.url, socket_timeout=0.5, outage_timeout=100, ttl=600)
    other, state = connect(server.url, ttl=600), client._state
    lock, holder = make("RLock", name, client), other.Lock(name)
    count = 5 * members_of(client)

    async def work() -> None:
        async with lock:
            pass

    def have_settled() -> bool:
        claims = list(state.claims.values())
        backlog = state.queues.backlog_of(lock.name)
        return all(each.issued is not None or each in backlog for each in claims)

    async def main() -> None:
        server.freeze()
        tasks = [asyncio.create_task(work())]
        await until(lambda: state.outage.since)
        tasks += [asyncio.create_task(work()) for _ in range(count)]
        await until(lambda: len(state.claims) > count)
        server.thaw()
        await until(have_settled)
        assert len(other.inspect(name).waiters) <= members_of(client) + 1
        holder.release()
        await asyncio.gather(*tasks)

    holder.acquire()
    asyncio.run(main())


@needs_shared_locks
def test_many_holders_have_the_lowest_free_slots(client: Client, name: str) -> None:
    semaphore = client.Semaphore(name, 1000)
    with ExitStack() as stack:
        blocks = [stack.enter_context(semaphore.permit(100)) for _ in range(3)]
        single = [semaphore.permit() for _ in range(3)]
        for permit in single:
            permit.acquire()
        assert [permit.slot for permit in single] == [300, 301, 302]
        single[1].release()
        lose(single[2])
        blocks[1].release()
        blocks[1].acquire()
        assert blocks[1].slots == tuple(range(100, 200))
        again = [stack.enter_context(semaphore.permit()) for _ in range(3)]
        assert [(each.slot, each.abandoned) for each in again] == [
            (301, False),
            (302, True),
            (303, False),
        ]
        single[0].release()
        with pytest.raises(LockLostError):
            single[2].release()


@needs_shared_locks
def test_a_release_among_many_permits_gives_back_the_right_one(client: Client, name: str) -> None:
    semaphore = client.BoundedSemaphore(name, 100)

    def slots() -> set[int]:
        return {slot for each in client.inspect(name).holders for slot in each.slots}

    for _ in range(50):
        semaphore.acquire()
    for _ in range(2):
        semaphore.release()  # the caller's latest
    with semaphore:
        semaphore.acquire()
    thread = threading.Thread(target=semaphore.release)  # the oldest
    thread.start()
    thread.join()
    assert slots() == {*range(1, 48), 49}
    semaphore.release(48)
    assert not slots()


# --- MultiLock


def names_in(client: Client, name: str) -> list[str]:
    return sorted(info.name for info in client.locks(name))


Use = Callable[[list[str], float, Callable[[Any], object]], bool]


@pytest.fixture(params=["thread", "task"])
def use(request: pytest.FixtureRequest, client: Client) -> Use:
    """Runs a body inside a MultiLock of each class of lock. Returns False after the timeout."""

    def run(names: list[str], timeout: float, body: Callable[[Any], object]) -> bool:
        package: Any = fencedlock if request.param == "thread" else fencedlock.asyncio
        classes = itertools.cycle([package.RLock, package.FairLock, package.Lock])
        pairs = zip(classes, names, strict=False)
        # A busy machine can't renew 10,000 leases of the client's 10 s in time.
        locks = [cls(each, client=client, ttl=60) for cls, each in pairs]
        multi = package.MultiLock(locks).within(timeout)

        async def in_task() -> None:
            async with multi:
                body(multi)

        try:
            if request.param == "task":
                asyncio.run(in_task())
            else:
                with multi:
                    body(multi)
        except fencedlock.AcquireTimeoutError:
            return False
        return True

    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "count",
    [
        200,
        pytest.param(1_000, marks=pytest.mark.slow),
        # This takes a minute on etcd, where each of the 20,000 requests waits for the disk.
        pytest.param(10_000, marks=pytest.mark.release),
    ],
)
def test_a_multilock_of_many_names(
    count: int, use: Use, backend: LockServer, connect: Connect, name: str
) -> None:
    names, observer = [f"{name}/{number}" for number in range(count)], connect(backend.url)

    def body(multi: Any) -> None:
        assert [token.lock for token in multi.tokens] == names
        assert not observer.Lock(names[-1]).acquire(blocking=False)

    assert use(names, 600, body)
    assert not names_in(observer, name)


def test_a_multilock_waits_with_only_the_earlier_names(
    use: Use, backend: LockServer, connect: Connect, name: str
) -> None:
    names, other = [f"{name}/{number}" for number in range(10)], connect(backend.url)
    crashed, busy = other.Lock(names[8]), other.Lock(names[5])
    crashed.acquire()
    lose(crashed)
    busy.acquire()
    assert not use(names, 0, lambda _: None)
    eventually(lambda: names_in(other, name) == [names[5]])

    def body(multi: Any) -> None:
        assert [lock.name for lock in multi.locks if lock.abandoned] == [names[8]]

    with ThreadPoolExecutor() as pool:
        call = pool.submit(use, names, 60, body)
        eventually(lambda: other.inspect(names[5]).waiters)
        assert names_in(other, name) == names[:6]
        busy.release()
        assert call.result()
    with pytest.raises(LockLostError):
        crashed.release()


def test_a_multilock_reports_a_loss_and_releases_the_others(
    use: Use, client: Client, backend: LockServer, connect: Connect, name: str
) -> None:
    names = [f"{name}/{number}" for number in range(10)]
    with pytest.raises(LockLostError, match="/4' was lost"):
        use(names, 60, lambda _: connect(backend.url).force_release(names[4]))
    assert not names_in(client, name)


def test_a_multilock_keeps_its_timeout_on_a_frozen_server(
    new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    client = connect(server.url, ttl=600, socket_timeout=100)
    multi = MultiLock([client.RLock(each) for each in "abc"])
    with multi:
        pass
    server.freeze()
    began_at = time.monotonic()
    with pytest.raises(BackendUnavailableError):
        multi.acquire(timeout=0.2)
    assert time.monotonic() - began_at < 50
    server.thaw()
    eventually(lambda: not list(client.locks()))


@pytest.mark.parametrize("caller", ["thread", "task"])
def test_the_releases_of_a_multilock_share_one_timeout(
    caller: str, server: RedisServer, proxy: Callable[[LockServer], Any], connect: Connect
) -> None:
    link = proxy(server)
    client = connect(link.url, ttl=600, socket_timeout=1, namespace=f"silent-{caller}")
    names = [str(number) for number in range(100)]

    def silence() -> Deadline:
        link.rule = lambda _: HOLD
        return Deadline(len(names))

    async def in_task() -> Deadline:
        locks = [fencedlock.asyncio.RLock(each, client=client) for each in names]
        async with fencedlock.asyncio.MultiLock(locks):
            return silence()

    if caller == "task":
        one_timeout_each = asyncio.run(in_task())
    else:
        with MultiLock([client.RLock(each) for each in names]):
            one_timeout_each = silence()
    assert one_timeout_each.left()
    link.rule = lambda _: None
    eventually(lambda: not names_in(client, ""))


def test_a_task_holds_the_locks_whose_release_has_to_wait(client: Client, name: str) -> None:
    """So they are still renewed. A cancellation releases them."""

    async def main() -> None:
        locks = [fencedlock.asyncio.Lock(f"{name}/{each}", client=client) for each in "abc"]
        multi = fencedlock.asyncio.MultiLock(locks)
        await multi.acquire()
        releasing = asyncio.create_task(multi.release())
        await asyncio.sleep(0)
        assert releasing.done() or locks[0].owned()
        releasing.cancel()
        await asyncio.wait([releasing])
        assert not any(lock.owned() for lock in locks)

    asyncio.run(main())
    eventually(lambda: not names_in(client, name))


def test_an_interrupt_of_a_multilock_release_does_not_leave_the_others_held(
    client: Client, name: str
) -> None:
    class Interrupted(fencedlock.RLock):
        def release(self, **options: Any) -> None:
            super().release(**options)
            raise TimeLimit

    multi = MultiLock([client.RLock(f"{name}/a"), Interrupted(f"{name}/b", client=client)])
    multi.acquire()
    with pytest.raises(TimeLimit):
        multi.release()
    assert not names_in(client, name)
