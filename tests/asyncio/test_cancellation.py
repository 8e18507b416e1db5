"""Cancelling acquire() and release(), and cancelling(), which cancels a task that loses its lock.

``FENCEDLOCK_EXAMPLES=1000 pytest -s tests/asyncio/test_cancellation.py`` runs more rounds, and
shows how long the next waiter waited.
"""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import fencedlock
from fencedlock.asyncio import FairLock, Lock, RLock
from tests.support.async_waiting import eventually, waiting
from tests.support.fixture_types import Connect
from tests.support.generated_inputs import examples
from tests.support.servers import LockServer

TIMES = int(os.environ.get("FENCEDLOCK_EXAMPLES", examples(200)))
LATEST_SECONDS = 5.0
"""The next waiter's timeout. A leaked hold would block that waiter for the TTL of 10 s."""


class Scene:
    """Two objects for one lock, and a count of its holders. The task of ``victim`` is cancelled."""

    def __init__(self, victim: Any, other: Any) -> None:
        self.victim = victim
        self.other = other
        self.inside = 0
        self.most = 0

    async def body(self) -> None:
        async with self.victim:
            self.inside += 1
            self.most = max(self.most, self.inside)
            try:
                await asyncio.sleep(0)
            finally:
                self.inside -= 1

    def start(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.body())


async def before_the_first_packet(scene: Scene) -> None:
    task = scene.start()
    for _ in range(random.randrange(3)):
        await asyncio.sleep(0)
    await cancelled(task)


async def between_packet_and_answer(scene: Scene) -> None:
    task = scene.start()
    await asyncio.sleep(random.uniform(0, 0.002))
    await cancelled(task)


async def between_answer_and_notification(scene: Scene) -> None:
    async with scene.other:
        task = scene.start()
        await waiting(scene.other, 1)
        await cancelled(task)


async def notification_and_then_cancellation(scene: Scene) -> None:
    await scene.other.acquire()
    task = scene.start()
    await waiting(scene.other, 1)
    scene.other.release()
    await asyncio.sleep(random.uniform(0, 0.001))
    await cancelled(task)


async def cancellation_and_then_notification(scene: Scene) -> None:
    await scene.other.acquire()
    task = scene.start()
    await waiting(scene.other, 1)
    task.cancel()
    scene.other.release()
    await cancelled(task)


async def in_a_nested_acquire(scene: Scene) -> None:
    if isinstance(scene.victim, Lock):
        pytest.skip("it is not reentrant")
    begun = asyncio.Event()

    async def nest() -> None:
        async with scene.victim:
            begun.set()
            async with scene.victim:
                assert scene.victim.depth == 2
            assert scene.victim.depth == 1

    task = asyncio.create_task(nest())
    await begun.wait()
    await asyncio.sleep(random.uniform(0, 0.001))
    await cancelled(task)


async def in_the_release(scene: Scene) -> None:
    leaving = asyncio.Event()

    async def leave() -> None:
        async with scene.victim:
            leaving.set()

    task = asyncio.create_task(leave())
    await leaving.wait()
    await asyncio.sleep(random.choice((0, random.uniform(0, 0.001))))
    await cancelled(task)


async def by_a_timeout(scene: Scene) -> None:
    async with scene.other:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(random.uniform(0, 0.005)):
                await scene.body()


async def cancelled(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait((task,))
    if not task.cancelled():
        task.result()


CASES: list[Callable[[Scene], Awaitable[None]]] = [
    before_the_first_packet,
    between_packet_and_answer,
    between_answer_and_notification,
    notification_and_then_cancellation,
    cancellation_and_then_notification,
    in_a_nested_acquire,
    in_the_release,
    by_a_timeout,
]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("cls", [Lock, FairLock, RLock])
def test_cancellation_leaves_no_holder_or_waiter_behind(
    cls: type,
    case: Callable[[Scene], Awaitable[None]],
    client: fencedlock.Client,
    connect: Connect,
    backend: LockServer,
    server_kind: str,
    name: str,
) -> None:
    second, waits = connect(backend.url, ttl=10), []

    async def main() -> None:
        scene = Scene(cls(name, client=client), cls(name, client=second))
        for _ in range(TIMES):
            await case(scene)
            begun = time.monotonic()
            assert await scene.other.acquire(timeout=LATEST_SECONDS)
            waits.append(time.monotonic() - begun)
            assert scene.inside == 0
            await scene.other.release()
        assert scene.most <= 1

        async def is_tidy() -> bool:
            return backend.leftovers(name) <= {":withdrawn"}

        await eventually(is_tidy)

    asyncio.run(main())
    assert client._state.claims == {}
    assert client._state.scheduler.holds() == []
    print(
        f"{server_kind} {cls.__name__} {case.__name__}: {TIMES} times, the next waiter waited "
        f"{1000 * sorted(waits)[len(waits) // 2]:.2f} ms, at most {1000 * max(waits):.1f} ms"
    )


def test_a_cancelling_context_manager_can_be_used_only_once(
    client: fencedlock.Client, name: str
) -> None:
    """After a loss, a second use would turn an ordinary cancellation into LockLostError."""

    async def main() -> None:
        lock = RLock(name, client=client)
        statement = lock.cancelling()

        async def use() -> None:
            async with statement:
                pass

        first, concurrent = await asyncio.gather(use(), use(), return_exceptions=True)
        assert first is None
        assert isinstance(concurrent, RuntimeError)
        with pytest.raises(RuntimeError, match="call cancelling"):
            await use()
        assert not await lock.locked()

    asyncio.run(main())


def test_cancelling_cancels_the_block_when_the_lock_is_lost(
    client: fencedlock.Client, name: str
) -> None:
    async def main() -> None:
        lock = RLock(name, client=client)
        task = asyncio.current_task()
        assert task is not None
        with pytest.raises(fencedlock.LockLostError, match="was lost while held"):
            async with lock.cancelling() as token:
                assert lock.token == token
                await asyncio.to_thread(client.force_release, name)
                renewal = lock.renew()
                await asyncio.wait((asyncio.ensure_future(_swallow(renewal)),))
                await asyncio.sleep(60)
        assert task.cancelling() == 0
        async with lock.cancelling():  # the earlier loss does not affect a new block
            await asyncio.sleep(0)
        assert not await lock.locked()

    asyncio.run(main())


async def _swallow(answer: Any) -> None:
    with pytest.raises(fencedlock.LockLostError):
        await answer


def test_cancelling_propagates_an_external_cancellation(
    client: fencedlock.Client, name: str
) -> None:
    async def main() -> None:
        lock = RLock(name, client=client)
        inside = asyncio.Event()

        async def body() -> None:
            async with lock.cancelling():
                inside.set()
                await asyncio.sleep(60)

        task = asyncio.create_task(body())
        await inside.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert task.cancelled()
        assert await lock.acquire(timeout=5)
        lock.release()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5), lock.cancelling():
                await asyncio.sleep(60)

    asyncio.run(main())
