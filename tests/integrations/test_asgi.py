"""The blocking parts of one ASGI request share its ``RLock``, as a middleware and a view do."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async

import fencedlock
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.covered_work import ask, run  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported


def test_a_view_reenters_the_lock_of_its_middleware(run, client, name):
    lock = fencedlock.RLock(name, client=client)

    def view():
        with lock as token:
            return token, lock.depth, ask(name)

    async def request():
        async with ThreadSensitiveContext():  # Django's handler gives each request a thread.
            token = await sync_to_async(lambda: lock.acquire() and lock.token)()
            assert await sync_to_async(view)() == (token, 2, token)
            await sync_to_async(lock.release)()
            return token

    async def main():
        assert len(set(await asyncio.gather(request(), request(), request()))) == 3

    run(main())


def test_another_request_in_the_same_thread_does_not_enter(run, client, name):
    lock = fencedlock.RLock(name, client=client)

    async def other_request():
        return await sync_to_async(lambda: (ask(name), lock.acquire(blocking=False)))()

    async def main():
        await sync_to_async(lock.acquire)()
        other = asyncio.create_task(other_request(), context=contextvars.Context())
        assert await other == (fencedlock.NotOwnedError, False)
        await sync_to_async(lock.release)()

    run(main())


def test_the_jobs_of_a_pool_stay_apart_if_they_call_through_asgiref(client, name):
    lock = fencedlock.RLock(name, client=client)
    acquire = sync_to_async(lambda: lock.acquire(blocking=False))

    async def job():
        return await acquire()

    with ThreadPoolExecutor(1) as pool:
        assert [pool.submit(async_to_sync(job)).result() for _ in range(2)] == [True, False]
