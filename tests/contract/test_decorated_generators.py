"""Generators decorated with ``exclusive`` or ``limited`` hold the lock until they finish."""

import asyncio
import contextlib
import contextvars
import gc
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, LockLostError, NotOwnedError, assert_held, exclusive, limited
from fencedlock._core.capabilities import Feature
from fencedlock.testing import lose
from tests.support.logs import messages_except_pauses
from tests.support.waiting import eventually, is_free

Decorator = Callable[..., Callable[[Any], Any]]
Steps = Generator[Any, Any, Any]
needs_shared_locks = pytest.mark.needs(Feature.SHARED_LOCKS)

on_one_server = pytest.mark.parametrize("server_kind", ["memory"])
"""For behaviour in which the server plays no part."""


@pytest.fixture(params=["exclusive", pytest.param("limited", marks=needs_shared_locks)])
def alone(request: pytest.FixtureRequest, client: Client, name: str) -> Decorator:
    """Makes a decorator that admits one caller, and by default does not wait."""

    def make(timeout: float | None = 0, **options: Any) -> Any:
        if request.param == "limited":
            return limited(name, 1, client=client, timeout=timeout, **options)
        return exclusive(name, client=client, timeout=timeout, **options)

    return make


def in_new_thread(function: Callable[..., Any], *arguments: object) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.Context().run, function, *arguments).result()


@pytest.mark.parametrize("ending", ["exhausted", "closed", "error", "dropped", "cycle"])
def test_a_generator_holds_from_its_first_item_to_the_end_of_its_cleanup(
    ending: str, alone: Decorator, client: Client, name: str
) -> None:
    cleanups = []

    @alone(timeout=None)
    def tokens(_cycle: list[object]) -> Steps:
        try:
            yield assert_held(name)
            yield assert_held(name)
        finally:
            cleanups.append((assert_held(name), client.inspect(name).locked))

    cycle: list[object] = []
    stream = tokens(cycle)
    assert is_free(client, name)
    gc.collect(0)  # with the wrapper in an older generation, the collector finalizes it last
    token = in_new_thread(next, stream)
    assert in_new_thread(next, stream) == token
    assert client.inspect(name).label == "tokens"
    if ending == "exhausted":
        assert in_new_thread(list, stream) == []
    elif ending == "closed":
        in_new_thread(stream.close)
    elif ending == "error":
        with pytest.raises(KeyError):
            stream.throw(KeyError())
    elif ending == "dropped":
        del stream
    else:
        cycle.append(stream)
        del stream, cycle
        gc.collect()
    eventually(lambda: is_free(client, name))
    assert cleanups == [(token, True)]


@pytest.mark.parametrize(
    "ending", ["exhausted", "closed", "cancelled", "dropped", "cycle", "end of loop"]
)
def test_an_async_generator_holds_from_its_first_item_to_the_end_of_its_cleanup(
    ending: str, alone: Decorator, client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    cleanups = []
    survivors = []

    @alone(timeout=None)
    async def tokens(_cycle: list[object]) -> AsyncGenerator[Any]:
        try:
            yield assert_held(name)
            yield assert_held(name)
            if ending == "cancelled":
                await asyncio.Event().wait()
        finally:
            info = await asyncio.to_thread(client.inspect, name)
            cleanups.append((assert_held(name), info.locked))

    async def main() -> Any:
        cycle: list[object] = []
        stream = tokens(cycle)
        assert is_free(client, name)
        token = await asyncio.ensure_future(anext(stream))
        assert await asyncio.ensure_future(anext(stream)) == token
        if ending == "end of loop":
            survivors.append(stream)
            return token
        if ending == "exhausted":
            assert await anext(stream, None) is None
        elif ending == "closed":
            await stream.aclose()
        elif ending == "cancelled":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(stream), 0.01)
        elif ending == "dropped":
            del stream
        else:
            cycle.append(stream)
            del stream, cycle
            await asyncio.sleep(0)  # the loop still refers to the task of the last step
            gc.collect()
        await asyncio.to_thread(eventually, lambda: is_free(client, name))
        return token

    token = asyncio.run(main())
    eventually(lambda: is_free(client, name), timeout=5)  # before the lease could expire
    assert cleanups == [(token, True)]
    assert not messages_except_pauses(caplog)


def test_a_lost_lease_ends_the_generator_at_its_next_item(
    alone: Decorator, client: Client, name: str
) -> None:
    events = []

    @alone()
    def stubborn() -> Steps:
        try:
            with contextlib.suppress(Exception):
                yield
            events.append("ran without the lock")
        finally:
            events.append("closed")

    @alone()
    async def async_stubborn() -> AsyncGenerator[None]:
        for _ in stubborn():
            yield

    async def main() -> None:
        async for _ in async_stubborn():
            await asyncio.to_thread(lose, name)

    stream = stubborn()
    next(stream)
    lose(name)
    with pytest.raises(LockLostError):
        next(stream)
    with pytest.raises(LockLostError):
        asyncio.run(main())
    assert events == ["closed", "closed"]
    assert is_free(client, name)


@on_one_server
def test_the_consumer_does_not_share_the_hold(alone: Decorator, name: str) -> None:
    """Between two steps, a thread of a pool serves other requests."""

    def numbers() -> Steps:
        yield from range(2)

    with contextlib.closing(alone()(numbers)()) as stream:
        next(stream)
        with pytest.raises(fencedlock.AcquireTimeoutError, match="label 'numbers'"):
            next(alone()(numbers)())
        assert list(alone(busy="skip")(numbers)()) == []
        assert alone(busy="skip")(lambda: "ran")() is None
        with pytest.raises(NotOwnedError):
            assert_held(name)


@on_one_server
def test_the_consuming_task_does_not_share_the_hold(alone: Decorator) -> None:
    @alone(busy="skip")
    async def numbers() -> AsyncGenerator[int]:
        yield 1

    async def main() -> list[list[int]]:
        return [[inner async for inner in numbers()] async for _ in numbers()]

    assert asyncio.run(main()) == [[]]


@on_one_server
def test_calls_inside_a_generator_reuse_its_hold_in_any_thread(
    alone: Decorator, client: Client, name: str
) -> None:
    token = alone()(lambda: assert_held(name))

    @alone()
    def walk(depth: int) -> Steps:
        yield token()
        if depth:
            yield from walk(depth - 1)
        yield token()

    stream = walk(2)
    assert len({in_new_thread(next, stream) for _ in range(6)}) == 1
    assert list(stream) == []
    assert is_free(client, name)


@on_one_server
def test_calls_inside_an_async_generator_reuse_its_hold_in_any_task(
    alone: Decorator, name: str
) -> None:
    @alone()
    async def token() -> Any:
        return assert_held(name)

    @alone()
    async def walk(depth: int) -> AsyncGenerator[Any]:
        if depth:
            async for each in walk(depth - 1):
                yield each
        yield await token()

    async def main() -> set[Any]:
        async with contextlib.aclosing(walk(2)) as stream:
            return {await asyncio.ensure_future(anext(stream)) for _ in range(3)}

    assert len(asyncio.run(main())) == 1


def test_a_generator_reenters_its_own_lock_and_those_of_its_consumer(
    client: Client, name: str
) -> None:
    own, consumers = (
        fencedlock.RLock(name, client=client),
        fencedlock.RLock(f"{name}/other", client=client),
    )

    @exclusive(name, client=client)
    def depths() -> Steps:
        with consumers.within(0):
            pass
        with own.within(0):
            yield own.depth
            with pytest.raises(fencedlock.ConfigurationError, match="decorated generator"):
                threading.Condition(own).wait(0)  # type: ignore[arg-type]
        yield own.depth

    stream = depths()
    with consumers:
        assert next(stream) == 2
    assert not own.owned()
    assert in_new_thread(list, stream) == [1]
    assert is_free(client, name)


@on_one_server
def test_a_generator_cannot_outlive_a_hold_shared_with_its_consumer(
    alone: Decorator, client: Client, name: str
) -> None:
    @alone()
    def tokens() -> Steps:
        while True:
            yield assert_held(name)

    escaped, moved = tokens(), tokens()

    @alone()
    def consume() -> None:
        assert next(escaped) == next(escaped) == next(moved) == assert_held(name)
        with pytest.raises(NotOwnedError, match="finish the generator there"):
            in_new_thread(next, moved)

    consume()
    assert is_free(client, name)
    with pytest.raises(NotOwnedError, match="finish the generator there"):
        next(escaped)


@on_one_server
def test_interleaved_generators_get_the_tokens_of_their_own_permits(
    client: Client, name: str
) -> None:
    @limited(name, 2, client=client)
    def tokens() -> Steps:
        yield assert_held(name)
        yield assert_held(name)

    first, second = zip(tokens(), tokens(), strict=True)
    assert first == second
    assert first[0] != first[1]


@on_one_server
def test_values_and_errors_pass_through(alone: Decorator, client: Client, name: str) -> None:
    class Echo:
        def __call__(self) -> Steps:
            try:
                yield (yield)
            except KeyError:
                yield "caught"
            return "result"

    stream = exclusive(f"{name}/outer", client=client)(alone()(Echo()))()
    assert [next(stream), stream.send(1), stream.throw(KeyError())] == [None, 1, "caught"]
    with pytest.raises(StopIteration, match="result"):
        next(stream)

    @alone(busy="skip")
    async def echo() -> AsyncGenerator[Any, Any]:
        try:
            yield (yield)
        except KeyError:
            yield "caught"
        raise fencedlock.AcquireTimeoutError("of another lock")

    async def main() -> None:
        stream = echo()
        await anext(stream)
        assert [await stream.asend(1), await stream.athrow(KeyError())] == [1, "caught"]
        await anext(stream)

    with pytest.raises(fencedlock.AcquireTimeoutError, match="of another lock"):
        asyncio.run(main())


@on_one_server
def test_at_least_applies_to_a_generator(client: Client, name: str) -> None:
    @exclusive(name, client=client, busy="skip", at_least=600)
    def numbers() -> Iterator[int]:
        yield 1

    assert [list(numbers()), list(numbers())] == [[1], []]


@on_one_server
def test_an_async_generator_that_is_dropped_after_its_loop_frees_the_lock(
    alone: Decorator, client: Client, name: str
) -> None:
    @alone()
    async def numbers() -> AsyncGenerator[int]:
        yield 1

    async def begin() -> Any:
        stream = numbers()
        await anext(stream)
        return stream

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        streams = [loop.run_until_complete(begin())]
    assert not is_free(client, name)
    streams.clear()
    eventually(lambda: is_free(client, name))


@on_one_server
def test_another_greenlet_does_not_share_the_hold_during_a_step(alone: Decorator) -> None:
    greenlet = pytest.importorskip("greenlet").greenlet
    call = alone(busy="skip")(lambda: "ran")

    @alone()
    def results() -> Steps:
        yield greenlet(call).switch()
        yield call()

    assert list(results()) == [None, "ran"]


@on_one_server
@pytest.mark.parametrize("then", ["next", "close"])
def test_an_item_that_was_produced_after_a_loss_is_delivered_before_the_error(
    then: str, alone: Decorator, name: str
) -> None:
    @alone()
    def numbers() -> Steps:
        lose(name)
        yield 1
        pytest.fail("the generator has continued without its lock")

    @alone()
    async def async_numbers() -> AsyncGenerator[int]:
        lose(name)
        yield 1
        pytest.fail("the generator has continued without its lock")

    async def main() -> None:
        stream = async_numbers()
        assert await anext(stream) == 1
        with pytest.raises(LockLostError):
            await (anext(stream) if then == "next" else stream.aclose())

    stream = numbers()
    assert next(stream) == 1
    with pytest.raises(LockLostError):
        next(stream) if then == "next" else stream.close()
    asyncio.run(main())


@on_one_server
def test_raise_on_release_error_silences_a_close_but_not_a_request_for_an_item(
    alone: Decorator, name: str
) -> None:
    @alone(raise_on_release_error=False)
    def numbers() -> Steps:
        lose(name)
        yield from (1, 2)

    with contextlib.closing(numbers()) as stream:
        assert next(stream) == 1
    with pytest.raises(LockLostError):
        list(numbers())


@on_one_server
def test_a_cleanup_after_the_release_of_a_shared_hold_is_logged(
    alone: Decorator, caplog: pytest.LogCaptureFixture
) -> None:
    @alone()
    def numbers() -> Steps:
        yield 1

    assert alone()(lambda: list(numbers()))() == [1]
    assert not messages_except_pauses(caplog)
    stream = numbers()
    alone()(lambda: next(stream))()
    stream.close()
    assert "has run after the release" in caplog.text
