"""Blocking locks in asyncio tasks: each task is an owner, and deadlocks raise an error."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from tests.support.contenders import Contender
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually


async def in_task(action: Callable[[], Any]) -> Any:
    """Call the action in a new task, and return its result."""

    async def run() -> Any:
        return action()

    return await asyncio.create_task(run(), name="the other task")


def test_an_rlock_held_across_an_await_excludes_other_tasks(
    client: fencedlock.Client, name: str
) -> None:
    lock, inside, most = fencedlock.RLock(name, client=client), 0, 0

    async def work() -> str:
        nonlocal inside, most
        try:
            with lock, lock:
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(0.02)
                inside -= 1
        except fencedlock.WouldDeadlockError:
            return "would deadlock"
        return "done"

    async def main() -> list[str]:
        return await asyncio.gather(*(work() for _ in range(5)))

    assert asyncio.run(main()) == ["done", *["would deadlock"] * 4]
    assert most == 1


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(main)


def test_another_task_cannot_acquire_wait_for_or_release_a_held_lock(
    client: fencedlock.Client, other: Contender, name: str
) -> None:
    lock = fencedlock.FairLock(name, client=client)

    async def main() -> None:
        with lock as token:
            assert await in_task(lambda: lock.acquire(False)) is False
            assert await in_task(lambda: lock.acquire(timeout=0)) is False
            with pytest.raises(fencedlock.WouldDeadlockError, match=r"held by task 'Task-\d+'"):
                await in_task(lambda: lock.acquire(timeout=5))
            with pytest.raises(fencedlock.NotOwnedError, match="only that task may release it"):
                await in_task(lock.release)
            assert lock.token == token
            assert lock.info().waiters == ()

    run(main())
    assert other.ask("acquire", name) is True


def test_the_advice_for_a_deadlock_depends_on_the_holder(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)

    async def wait(advice: str) -> None:
        with pytest.raises(fencedlock.WouldDeadlockError, match=advice):
            lock.acquire()

    async def main() -> None:
        with lock:
            await asyncio.create_task(wait(r"import the class from fencedlock\.asyncio"))
        async with fencedlock.asyncio.Lock(name, client=client):
            await wait("release the lock first")

    run(main())
    with lock:  # an asyncio lock could not wait for this holder either
        run(wait("release the lock before you run the event loop"))


def test_a_thread_and_its_task_are_different_owners(client: fencedlock.Client, name: str) -> None:
    lock = fencedlock.RLock(name, client=client)

    async def main() -> None:
        assert not lock.acquire(False)
        with pytest.raises(fencedlock.WouldDeadlockError, match="held by thread 'MainThread'"):
            lock.acquire()
        with pytest.raises(fencedlock.NotOwnedError, match="only that thread may release it"):
            lock.release()
        assert not lock.owned()
        # The thread's hold still protects everything that runs in its event loop.
        assert lock.token == token
        lock.ensure_held()
        fencedlock.assert_held(name)
        assert lock.remaining() > 0

    with lock as token:
        run(main())


def test_another_thread_waits_for_a_lock_held_by_a_task(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)

    async def main() -> None:
        def visit() -> bool:
            with lock:
                return True

        with lock:
            visitor = asyncio.create_task(asyncio.to_thread(visit))
            await asyncio.to_thread(eventually, lambda: lock.info().waiters)
        assert await visitor

    run(main())


@pytest.mark.parametrize("cls", ["RLock", "Lock"])
def test_blocking_on_a_task_of_the_same_loop_raises_would_deadlock(
    cls: str, client: fencedlock.Client, name: str
) -> None:
    """Any caller may release a ``Lock``, but the wait would block the task that holds it."""

    async def main() -> None:
        held, may_end = asyncio.Event(), asyncio.Event()

        async def hold() -> None:
            async with fencedlock.asyncio.Lock(name, client=client):
                held.set()
                await may_end.wait()

        task = asyncio.create_task(hold())
        await held.wait()
        with pytest.raises(fencedlock.WouldDeadlockError, match="in the calling thread"):
            getattr(fencedlock, cls)(name, client=client).acquire()
        may_end.set()
        await task

    run(main())


def test_a_task_that_ends_without_releasing_loses_the_lock(
    client: fencedlock.Client, connect: Connect, backend: LockServer, name: str
) -> None:
    reasons: list[str] = []
    short = connect(backend.url, ttl=1, on_lost=lambda _, reason: reasons.append(reason))

    async def main() -> None:
        await in_task(fencedlock.RLock(name, client=short).acquire)

    kept = fencedlock.RLock(name, client=short)
    run(main())
    eventually(
        lambda: (
            [each.partition(" (")[0] for each in reasons] == ["its task ended without a release"]
        )
    )
    with fencedlock.RLock(name, client=client):
        assert kept.locked()
