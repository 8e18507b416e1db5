"""The rows for asyncio. ``threads.py`` has the same rows for threads."""

import asyncio
from collections.abc import AsyncIterator

import fencedlock.asyncio
from fencedlock._core.capabilities import Feature
from tests.contract.loss_table.holder import (
    PATIENCE_SECONDS,
    TTL_SECONDS,
    DeposedError,
    End,
    Holder,
    Ways,
)

WAYS = Ways()


@WAYS.of("RLock", "ReadLock", "Permit", uses="__aenter__")
async def with_statement(holder: Holder) -> None:
    lock = holder.make()
    async with lock:
        await holder.work_in_task(lock)


@WAYS.of("FairLock", "Lock", "Permit", "ReadLock", "WriteLock", uses="acquire release")
async def acquire_and_release(holder: Holder) -> None:
    lock = holder.make()
    await lock.acquire()
    await holder.work_in_task(lock)
    await lock.release()


@WAYS.of("FairLock", uses="within")
async def within(holder: Holder) -> None:
    lock = holder.make()
    async with lock.within(PATIENCE_SECONDS):
        await holder.work_in_task(lock)


@WAYS.of("RLock", uses="cancelling", is_cancelled_by_loss=True)
async def cancelling(holder: Holder) -> None:
    lock = holder.make()
    async with lock.cancelling():
        await holder.work_in_task(lock)


@WAYS.of("RLock")
async def nested(holder: Holder) -> None:
    lock = holder.make()
    async with lock, lock:
        await holder.work_in_task(lock)


@WAYS.of("RLock", needs=Feature.BATCHES)
async def passed_on_in_a_batch(holder: Holder) -> None:
    async def hold_second() -> None:
        lock = holder.make(on_lost=holder.on_lost)
        async with lock:
            await holder.work_in_task(lock)

    holder.hears_client = False  # The first holder may be told as well.
    async with holder.make():
        heir = asyncio.create_task(hold_second())
        await asyncio.sleep(0)
        assert holder.client._state.queues.backlog_of(holder.name)
    await heir


@WAYS.of("Lock")
async def dropped_with_its_own_callback(holder: Holder) -> None:
    holder.hears_client = False
    async with holder.make(on_lost=holder.on_lost):
        await holder.work_in_task()


@WAYS.of("RLock", end=End.QUIET)
async def without_raise_on_release_error(holder: Holder) -> None:
    lock = holder.make(raise_on_release_error=False)
    async with lock:
        await holder.work_in_task(lock)


@WAYS.of("Lock", end=End.QUIET)
async def release_that_is_not_awaited(holder: Holder) -> None:
    lock = holder.make()
    await lock.acquire()
    await holder.work_in_task(lock)
    lock.release()


@WAYS.of("RLock", end=End.KEEPS, needs=Feature.KEEP)
async def release_with_keep(holder: Holder) -> None:
    lock = holder.make()
    await lock.acquire()
    await holder.work_in_task(lock)
    await lock.release(keep=TTL_SECONDS)


@WAYS.of("RLock", uses="detach", end=End.DETACHES, needs=Feature.DETACH)
async def detach(holder: Holder) -> None:
    lock = holder.make()
    async with lock:
        await holder.work_in_task(lock)
        try:
            await lock.detach()
        finally:
            assert not lock.owned()


@WAYS.of("Lock", uses="attach attaching", needs=Feature.DETACH)
async def attaching(holder: Holder) -> None:
    lock = holder.make()
    await lock.acquire()
    await lock.attach(await lock.detach())
    async with lock.attaching(await lock.detach()):
        await holder.work_in_task(lock)


@WAYS.of("Semaphore", uses="__aenter__ permit")
async def with_semaphore(holder: Holder) -> None:
    async with holder.make():
        await holder.work_in_task()


@WAYS.of("BoundedSemaphore", uses="acquire release")
async def acquire_and_release_semaphore(holder: Holder) -> None:
    semaphore = holder.make()
    await semaphore.acquire()
    await holder.work_in_task()
    await semaphore.release()


@WAYS.of("RWLock", uses="downgrade")
async def downgraded(holder: Holder) -> None:
    both = holder.make()
    async with both.write:
        await both.downgrade()
        await holder.work_in_task(both.read)


@WAYS.of("MultiLock", uses="__aenter__ within")
async def with_the_lost_lock_first(holder: Holder) -> None:
    lock = holder.make("RLock")
    async with holder.group(lock, holder.later_name).within(PATIENCE_SECONDS):
        await holder.work_in_task(lock)


@WAYS.of("MultiLock", uses="acquire release")
async def acquire_with_the_lost_lock_last(holder: Holder) -> None:
    lock = holder.make("RLock")
    group = holder.group(lock, holder.earlier_name)
    await group.acquire()
    await holder.work_in_task(lock)
    await group.release()


@WAYS.of("Term", uses="Election.campaign __aenter__ release")
async def campaign(holder: Holder) -> None:
    async with holder.make("Election").campaign() as term:
        await holder.work_in_task(term)


@WAYS.of("Election", uses="resign")
async def resign(holder: Holder) -> None:
    election = holder.make()
    await election.campaign()
    await holder.work_in_task()  # resign() always sets term.lost, so the event shows nothing.
    await election.resign()


@WAYS.of("Election", uses="run", end=End.DEPOSES, is_cancelled_by_loss=True)
async def run(holder: Holder) -> None:
    async def lead(term: fencedlock.asyncio.Term) -> str:
        if holder.is_working.is_set():
            raise DeposedError
        await holder.work_in_task(term)
        return "done"

    async def stop_campaigning(term: fencedlock.asyncio.Term, reason: str) -> None:
        holder.on_lost(term, reason)
        await election.resign()

    election = holder.make(on_lost=stop_campaigning)
    if await election.run(lead) != "done":
        raise DeposedError


@WAYS.of("exclusive", "limited")
async def function(holder: Holder) -> None:
    await holder.make()(holder.work_in_task)()


@WAYS.of("exclusive", "limited")
async def generator(holder: Holder) -> None:
    async def steps() -> AsyncIterator[None]:
        yield
        await holder.work_in_task()

    async for _ in holder.make()(steps)():
        pass
