"""Requests and coroutines that take turns in one thread do not enter each other's locks."""

from __future__ import annotations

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


def test_other_work_of_the_thread_does_not_hold_it(client: fencedlock.Client, name: str) -> None:
    lock, other = client.RLock(name), contextvars.copy_context()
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


def test_what_the_holder_starts_enters_one_at_a_time(client: fencedlock.Client, name: str) -> None:
    lock = client.RLock(name)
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


def test_a_hold_is_around_a_loop_that_was_made_before(client: fencedlock.Client, name: str) -> None:
    async def read() -> fencedlock.FencingToken:
        return client.RLock(name).token

    with asyncio.Runner() as runner, client.RLock(name) as token:
        assert runner.run(read()) == token


def test_many_names_leave_nothing_in_the_context(client: fencedlock.Client, name: str) -> None:
    before = len(contextvars.copy_context())
    for number in range(30):
        with client.RLock(f"{name}/{number}"):
            pass
    assert len(contextvars.copy_context()) < before + 5


def test_a_guard_keeps_other_work_out() -> None:
    fence, token = MonotonicFence(), fencedlock.FencingToken("x", 1)
    other = contextvars.copy_context()
    with fence.guard(token), fence.guard(token), pytest.raises(fencedlock.WouldDeadlockError):
        other.run(fence.guard(token).__enter__)


@pytest.mark.parametrize("is_group", [False, True])
def test_a_statement_that_ends_in_another_thread_is_released_while_its_thread_is_idle(
    is_group: bool, client: fencedlock.Client, name: str
) -> None:
    lock = client.RLock(name)

    def hold() -> Iterator[None]:
        with fencedlock.MultiLock([lock]) if is_group else lock:
            yield

    steps = hold()
    gc.disable()  # a collection would free the statement's objects in place of their thread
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
def test_requests_of_fastapi(cls: str, client: fencedlock.Client, name: str) -> None:
    fastapi, httpx = pytest.importorskip("fastapi"), pytest.importorskip("httpx")
    app, inside, kept = fastapi.FastAPI(), list[None](), client.RLock(name)

    def in_a_thread() -> Iterator[None]:
        with getattr(client, cls)(kept.name):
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


def test_a_task_that_would_end_at_once_is_refused(client: fencedlock.Client, name: str) -> None:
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


def test_the_end_of_a_task_is_told_at_once(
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
def test_a_task_that_never_goes_on_is_not_renewed(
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


def test_loops_that_nobody_closes_are_not_kept(client: fencedlock.Client, name: str) -> None:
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
