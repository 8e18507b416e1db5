"""Other threads wake an event loop once for a group of tasks, and no interrupt loses a wake-up."""

import asyncio
import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pytest

from fencedlock._platform.loop_wakeups import finish_soon, waking_once
from tests.support.interrupts import Interrupt, TimeLimit


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with closing(asyncio.new_event_loop()) as made:
        yield made


def finish_group(futures: list[asyncio.Future[None]]) -> None:
    def finish_all() -> None:
        with waking_once():
            for future in futures:
                finish_soon(future)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(finish_all).result()


def run_one_round(loop: asyncio.AbstractEventLoop) -> None:
    loop.stop()
    loop.run_forever()


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeLimit])
def test_an_interrupt_of_the_loop_leaves_no_task_of_a_group_asleep(
    kind: type[BaseException], loop: asyncio.AbstractEventLoop
) -> None:
    reported = []
    loop.set_exception_handler(lambda _loop, context: reported.append(context["exception"]))
    for number in itertools.count(1):
        futures = [loop.create_future() for _ in range(3)]
        finish_group(futures)
        interrupt = Interrupt(number, kind)
        try:
            interrupt.run(partial(run_one_round, loop))
        except KeyboardInterrupt as error:
            reported.append(error)
        assert all(future.done() for future in futures), interrupt.where
        if not interrupt.came:
            break
    assert len(reported) == number - 1 > 3


def test_an_interrupt_of_one_wake_up_does_not_affect_the_next(
    loop: asyncio.AbstractEventLoop,
) -> None:
    for number in itertools.count(1):
        interrupt = Interrupt(number, KeyboardInterrupt)
        with suppress(KeyboardInterrupt):
            interrupt.run(partial(finish_soon, loop.create_future()))
        later = loop.create_future()
        finish_soon(later)
        run_one_round(loop)
        assert later.done(), interrupt.where
        if not interrupt.came:
            break
    assert number > 3


def test_a_cancelled_future_or_a_closed_loop_does_not_affect_the_others_of_a_group(
    loop: asyncio.AbstractEventLoop,
) -> None:
    with closing(asyncio.new_event_loop()) as closed:
        orphan = closed.create_future()
    cancelled = loop.create_future()
    cancelled.cancel()
    waiting = loop.create_future()
    finish_group([orphan, cancelled, waiting])
    run_one_round(loop)
    assert waiting.done()
    assert not orphan.done()
