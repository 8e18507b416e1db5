"""The lock around a thread in ``docs/howto/asyncio.rst``."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from tests.docs.pages import DOCS, named_block
from tests.support.waiting import eventually, is_free

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.fixture
def client(name: str) -> Iterator[fencedlock.Client]:
    with fencedlock.configure("memory://", namespace=name) as client:
        yield client


def handler_of(block: str) -> Callable[[Callable[[], None]], Coroutine[Any, Any, None]]:
    example: dict[str, Any] = {
        "asyncio": asyncio,
        "fencedlock": fencedlock,
        "Lock": fencedlock.asyncio.Lock,
    }
    exec(named_block(DOCS / "howto" / "asyncio.rst", block), example)
    return example["handle_request"]  # type: ignore[no-any-return]


@pytest.mark.parametrize("at_shutdown", [False, True], ids=["cancelled", "shielded-at-shutdown"])
def test_the_lock_stays_held_after_the_task_is_cancelled(
    client: fencedlock.Client, at_shutdown: bool
) -> None:
    started = threading.Event()
    task_ended = threading.Event()
    locked_at_each_step = []

    def write_file() -> None:
        locked_at_each_step.append(client.inspect("export").locked)
        started.set()
        assert task_ended.wait(60)
        locked_at_each_step.append(client.inspect("export").locked)

    async def main() -> asyncio.Task[None]:
        task = asyncio.create_task(handler_of("lock-around-thread")(write_file))
        task.add_done_callback(lambda _: task_ended.set())
        assert await asyncio.to_thread(started.wait, 60)
        if at_shutdown:
            asyncio.shield(task).cancel()  # The task survives this, but not the end of run().
        else:
            task.cancel()
            await asyncio.wait([task])
        return task

    assert asyncio.run(main()).cancelled()  # run() also waits for the thread
    assert locked_at_each_step == [True, True]
    eventually(lambda: is_free(client, "export"))
