"""A holder that waits for its own work goes on, or is told. It never blocks the name for ever."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest

import fencedlock
from fencedlock import Client, WouldDeadlockError
from fencedlock._core.capabilities import Feature
from fencedlock._core.claims import Claim
from fencedlock._runtime import nesting
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually, is_free

pytestmark = pytest.mark.needs(Feature.SHARED_LOCKS)


@pytest.fixture
def threads(client: Client) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool
        client.close()


@pytest.fixture
def stalls_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the time until a wait counts as stalled, without the risks of a short lease."""
    usual = vars(Claim)["stall_seconds"].fget
    monkeypatch.setattr(Claim, "stall_seconds", property(lambda claim: usual(claim) / 50))
    monkeypatch.setattr(Claim, "first_keepalive_at", 0.0)
    monkeypatch.setattr(nesting, "MAX_STALLS", 10**6)


def queue_writer(client: Client, name: str, threads: ThreadPoolExecutor) -> Future[Any]:
    writing = threads.submit(visit, client.RWLock(name).write)
    eventually(lambda: client.inspect(name).waiters)
    return writing


def test_the_tasks_of_a_reader_pass_a_waiting_writer(
    client: Client, name: str, threads: ThreadPoolExecutor
) -> None:
    rw = fencedlock.asyncio.RWLock(name, client=client)

    async def read(depth: int) -> Any:
        async with rw.read.within(0) as token:
            return await asyncio.create_task(read(depth - 1)) if depth else token

    async def main() -> None:
        async with rw.read as token:
            writing = queue_writer(client, name, threads)
            in_thread = asyncio.to_thread(visit, client.RWLock(name).read)
            assert set(await asyncio.gather(read(0), read(2), in_thread)) == {token}
            assert not threads.submit(client.RWLock(name).read.acquire, False).result()
        assert writing.result(60) > token

    asyncio.run(main())


@pytest.mark.usefixtures("stalls_soon")
def test_the_thread_pool_of_a_reader_passes_a_waiting_writer(
    client: Client, name: str, threads: ThreadPoolExecutor
) -> None:
    rw = client.RWLock(name)
    with rw.read as token:
        writing = queue_writer(client, name, threads)
        assert set(threads.map(visit, [rw.read] * 10, timeout=60)) == {token}
        assert not any(threads.map(nesting.enclosing_holds, [name] * 10))
    assert writing.result(60) > token


@pytest.mark.usefixtures("stalls_soon")
@pytest.mark.parametrize("sides", ["write read", "read write", "write write"])
def test_a_task_that_its_parent_excludes_is_told(sides: str, client: Client, name: str) -> None:
    rw = fencedlock.asyncio.RWLock(name, client=client)
    outer, inner = (getattr(rw, side) for side in sides.split())

    async def child() -> None:
        assert not await inner.acquire(timeout=0.3)
        with pytest.raises(WouldDeadlockError, match="in a nested call"):
            await inner.acquire()

    async def main() -> None:
        async with outer:
            await asyncio.create_task(child())

    asyncio.run(main())
    eventually(lambda: is_free(client, name))


def test_nested_limited_calls_share_a_permit(client: Client, name: str) -> None:
    @fencedlock.limited(name, 1, client=client, timeout=0)
    def call(depth: int) -> Any:
        return call(depth - 1) if depth else fencedlock.assert_held(name)

    @fencedlock.limited(name, 1, client=client, timeout=0)
    async def await_call(depth: int) -> Any:
        with pytest.raises(fencedlock.AcquireTimeoutError):
            await asyncio.create_task(await_call(0))  # concurrent work needs its own permit
        return await await_call(depth - 1) if depth else call(0)

    assert call(3) < asyncio.run(await_call(2))


@pytest.mark.usefixtures("stalls_soon")
def test_holders_on_two_hosts_that_both_need_another_permit_are_told(
    backend: LockServer, connect: Connect, name: str, threads: ThreadPoolExecutor
) -> None:
    both_inside = threading.Barrier(2)

    def nest() -> None:
        semaphore = connect(backend.url).Semaphore(name, 2)
        with semaphore:
            both_inside.wait(60)
            with semaphore.permit():
                pass

    calls = [threads.submit(nest) for _ in range(2)]
    errors = [error for each in calls if (error := each.exception(60))]
    assert {isinstance(error, WouldDeadlockError) for error in errors} == {True}


@pytest.mark.usefixtures("stalls_soon")
def test_a_nested_wait_goes_on_while_another_holder_works(
    client: Client, name: str, threads: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    semaphore = client.Semaphore(name, 2)
    check = nesting.raise_if_parents_wait
    checked = threading.Event()

    def check_and_tell(*arguments: Any) -> None:
        check(*arguments)
        checked.set()

    def nest() -> int:
        with semaphore, semaphore.permit() as inner:
            return inner.slot

    monkeypatch.setattr(nesting, "raise_if_parents_wait", check_and_tell)
    with semaphore.permit():
        nested = threads.submit(nest)
        assert checked.wait(60)
    assert nested.result(60) == 0


@pytest.mark.usefixtures("stalls_soon")
@pytest.mark.parametrize("how", ["result", "wait", "shutdown"])
@pytest.mark.parametrize("role", ["permit", "writer"])
def test_a_job_of_a_thread_pool_is_told(how: str, role: str, client: Client, name: str) -> None:
    lock: Any = client.Semaphore(name) if role == "permit" else client.RWLock(name).write
    with ThreadPoolExecutor(1) as pool, lock:
        job = pool.submit(lock.acquire)
        if how == "wait":
            wait([job], 60)
        elif how == "shutdown":
            pool.shutdown()
        assert isinstance(job.exception(60 if how == "result" else 0), WouldDeadlockError)


@pytest.mark.usefixtures("stalls_soon")
@pytest.mark.parametrize("how", ["map", "imap", "two executors", "executor and loop", "loop"])
def test_a_job_further_down_is_told(
    how: str, client: Client, name: str, threads: ThreadPoolExecutor
) -> None:
    @fencedlock.limited(name, 1, client=client)
    def inner(_argument: object = None) -> None:
        pass

    @fencedlock.limited(name, 1, client=client)
    async def inner_task() -> None:
        pass

    @fencedlock.limited(name, 1, client=client)
    def outer() -> None:
        if how == "two executors":
            threads.submit(lambda: threads.submit(inner).result()).result()
        elif how == "executor and loop":
            threads.submit(asyncio.run, inner_task()).result()
        elif how == "loop":
            asyncio.run(asyncio.to_thread(inner))
        else:
            with ThreadPool(1) as pool:
                list(getattr(pool, how)(inner, [None]))

    assert isinstance(threads.submit(outer).exception(60), WouldDeadlockError)


@pytest.mark.usefixtures("stalls_soon")
def test_a_reader_s_job_with_a_client_of_its_own_passes_a_waiting_writer(
    backend: LockServer, connect: Connect, client: Client, name: str, threads: ThreadPoolExecutor
) -> None:
    with client.RWLock(name).read as token:
        writing = queue_writer(client, name, threads)
        assert threads.submit(visit, connect(backend.url).RWLock(name).read).result(60) == token
    assert writing.result(60) > token


@pytest.mark.usefixtures("stalls_soon")
@pytest.mark.parametrize("how", ["gather", "wait", "wait_for", "group", "executor"])
def test_work_that_a_task_awaits_is_told(how: str, client: Client, name: str) -> None:
    semaphore = fencedlock.asyncio.Semaphore(name, client=client)

    async def main() -> BaseException | None:
        await semaphore.acquire()
        loop = asyncio.get_running_loop()
        with suppress(Exception):
            async with asyncio.timeout(30), asyncio.TaskGroup() as group:
                if how == "executor":
                    await (work := loop.run_in_executor(None, client.Semaphore(name).acquire))
                work = (group if how == "group" else loop).create_task(semaphore.acquire())
                if how == "gather":
                    await asyncio.gather(work)
                elif how == "wait":
                    await asyncio.wait([work])
                elif how == "wait_for":
                    await asyncio.wait_for(work, 60)
        await semaphore.release()
        return work.exception()

    assert isinstance(asyncio.run(main()), WouldDeadlockError)


@pytest.mark.usefixtures("stalls_soon")
def test_a_task_that_its_parent_does_not_await_is_told_only_much_later(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    semaphore = fencedlock.asyncio.Semaphore(name, client=client)
    review = nesting.review
    verdicts = []

    def review_and_note(*arguments: Any) -> bool:
        verdicts.append(review(*arguments))
        return verdicts[-1]

    async def main() -> None:
        async with semaphore:
            child = asyncio.create_task(semaphore.acquire())
            await asyncio.to_thread(eventually, lambda: verdicts)
            assert not any(verdicts)
            monkeypatch.setattr(nesting, "MAX_STALLS", 2)
            await asyncio.to_thread(eventually, child.done)
        assert isinstance(child.exception(), WouldDeadlockError)

    monkeypatch.setattr(nesting, "review", review_and_note)
    asyncio.run(main())


def test_readers_that_start_each_other_do_not_starve_a_writer(
    client: Client, name: str, threads: ThreadPoolExecutor
) -> None:
    rw = fencedlock.asyncio.RWLock(name, client=client)
    step = asyncio.Barrier(2)

    async def grandchild() -> bool:
        return await rw.read.acquire(False)

    async def child() -> bool:
        async with rw.read:
            await step.wait()
            await step.wait()
            return await asyncio.create_task(grandchild())

    async def main() -> None:
        async with rw.read:
            writing = queue_writer(client, name, threads)
            orphan = asyncio.create_task(child())
            await step.wait()
        await step.wait()
        assert not await orphan
        assert writing.result(60)

    asyncio.run(main())


def test_limited_does_not_share_a_permit_that_may_have_been_handed_on(
    client: Client, name: str
) -> None:
    with client.Semaphore(name).permit():
        assert fencedlock.limited(name, 1, client=client, busy="skip")(lambda: True)() is None
