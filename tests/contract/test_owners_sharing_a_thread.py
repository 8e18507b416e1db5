"""Lock ownership among contexts, requests and tasks that share one thread."""

import asyncio
import contextvars
import gc
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock.fencing.memory import MonotonicFence
from tests.support.waiting import eventually, is_free


def test_another_context_in_the_same_thread_does_not_own_the_lock(
    client: fencedlock.Client, name: str
) -> None:
    lock, other = fencedlock.RLock(name, client=client), contextvars.copy_context()
    with lock:
        for enter in (lock.acquire, fencedlock.MultiLock([lock]).acquire):
            assert not other.run(enter, False)
            with pytest.raises(fencedlock.WouldDeadlockError, match=r"use fencedlock\.Lock"):
                other.run(enter)
        guards: list[Callable[[], object]] = [
            lock.ensure_held,
            lock.renew,
            lambda: lock.token,
            lambda: fencedlock.assert_held(name),
            fencedlock.requires(name)(lambda: None),
        ]
        for guard in guards:
            guard()
            with pytest.raises(fencedlock.NotOwnedError):
                other.run(guard)
        with pytest.raises(fencedlock.NotOwnedError):
            other.run(lock.release)
        assert (lock.depth, other.run(lock.owned)) == (1, False)


def test_copies_of_the_holders_context_reenter_one_at_a_time(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    with lock:
        one, two = contextvars.copy_context(), contextvars.copy_context()
        for first, second in ((one, two), (two, one)):
            assert first.run(lock.acquire)
            assert not second.run(lock.acquire, False)
            first.run(lock.release)
        one.run(lock.acquire)
    assert not lock.acquire(False)
    one.run(lock.release)
    with lock:
        assert not one.run(lock.acquire, False)


def test_a_runner_created_before_acquire_needs_the_threads_context(
    client: fencedlock.Client, name: str
) -> None:
    async def read() -> fencedlock.FencingToken:
        return fencedlock.RLock(name, client=client).token

    with asyncio.Runner() as runner, fencedlock.RLock(name, client=client) as token:
        assert runner.run(read(), context=contextvars.copy_context()) == token
        with pytest.raises(fencedlock.NotOwnedError):
            runner.run(read())


def test_released_locks_do_not_leak_context_variables(client: fencedlock.Client, name: str) -> None:
    before = len(contextvars.copy_context())
    for number in range(30):
        with fencedlock.RLock(f"{name}/{number}", client=client):
            pass
    assert len(contextvars.copy_context()) < before + 5


def test_a_fence_guard_excludes_other_contexts_of_the_thread() -> None:
    fence, token = MonotonicFence(), fencedlock.FencingToken("x", 1)
    other = contextvars.copy_context()
    with fence.guard(token), fence.guard(token), pytest.raises(fencedlock.WouldDeadlockError):
        other.run(fence.guard(token).__enter__)


@pytest.mark.parametrize("is_group", [False, True])
def test_a_with_block_exited_in_another_thread_raises_and_releases(
    is_group: bool, client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)

    def hold() -> Iterator[None]:
        with fencedlock.MultiLock([lock]) if is_group else lock:
            yield

    steps = hold()
    gc.disable()  # the lock must be released without the help of the garbage collector
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(next, steps).result()
            assert client.inspect(name).locked
            with pytest.raises(fencedlock.NotOwnedError):
                next(steps)
            eventually(lambda: is_free(client, name))
    finally:
        gc.enable()


@pytest.mark.parametrize("cls", ["RLock", "Lock", "async"])
def test_concurrent_fastapi_requests_exclude_each_other(
    cls: str, client: fencedlock.Client, name: str
) -> None:
    fastapi, httpx = pytest.importorskip("fastapi"), pytest.importorskip("httpx")
    app, inside, kept = fastapi.FastAPI(), list[None](), fencedlock.RLock(name, client=client)

    def in_a_thread() -> Iterator[None]:
        with getattr(fencedlock, cls)(kept.name, client=client):
            yield

    async def in_the_task() -> AsyncIterator[None]:
        async with fencedlock.asyncio.RLock(name, client=client):
            yield

    @app.get("/", dependencies=[fastapi.Depends(in_the_task if cls == "async" else in_a_thread)])
    async def pay() -> None:
        inside.append(None)
        await asyncio.sleep(0.01)
        inside.pop()
        assert not inside

    async def main() -> list[Any]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
            requests = []
            for _ in range(20):
                requests.append(asyncio.create_task(http.get("http://shop/")))
                await asyncio.sleep(0.002)
            return await asyncio.gather(*requests, return_exceptions=True)

    errors = [each for each in asyncio.run(main()) if isinstance(each, Exception)]
    assert [each for each in errors if cls != "RLock" or "fencedlock.Lock" not in str(each)] == []
    eventually(lambda: is_free(client, name))


def test_passing_acquire_directly_to_asyncio_run_is_rejected(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.asyncio.RLock(name, client=client)
    several = fencedlock.asyncio.MultiLock([lock])
    for call in (
        lock.acquire(),
        asyncio.wait_for(lock.acquire(), 60),
        several.acquire(),
        lock.attach("secret"),
    ):
        with pytest.raises(fencedlock.ConfigurationError, match="Await this call directly"):
            asyncio.run(call)
    assert is_free(client, name)


def test_a_task_that_ends_without_releasing_is_logged_immediately(
    client: fencedlock.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    lock = fencedlock.asyncio.RLock(name, client=client)

    async def cell() -> None:
        await lock.acquire()

    asyncio.run(cell())
    assert "its task ended without a release (to keep a lock" in caplog.text
    with pytest.raises(fencedlock.NotOwnedError, match="its task ended"):
        lock.release()


@pytest.mark.parametrize("ended", ["loop", "thread"])
def test_a_tasks_lock_is_freed_after_its_loop_or_thread_ends(
    ended: str, client: fencedlock.Client, name: str
) -> None:
    lock, loop = fencedlock.asyncio.RLock(name, client=client, ttl=2), asyncio.new_event_loop()

    async def hold() -> None:
        await lock.acquire()
        loop.stop()
        await loop.create_future()

    task = loop.create_task(hold())
    if ended == "loop":
        loop.run_forever()
        loop.close()
    else:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(loop.run_forever)
    eventually(lambda: is_free(client, name))
    loop.close()
    assert not task.done()
    client.close()  # before the lock is garbage, because collecting an unreleased lock warns


def test_the_client_does_not_leak_idle_event_loops(client: fencedlock.Client, name: str) -> None:
    async def visit() -> None:
        async with fencedlock.asyncio.FairLock(name, client=client):
            pass

    loops = [asyncio.new_event_loop() for _ in range(5)]
    for loop in loops * 2:
        loop.run_until_complete(visit())
        assert len(client._state.sessions) <= 2
    first = weakref.ref(loops[0])
    while loops:
        loops.pop().close()
    eventually(lambda: gc.collect() >= 0 and first() is None)
