"""asyncio locks refuse a coroutine that no task runs, because they could not tell its owner."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

import fencedlock
from fencedlock import asyncio as aio
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer

NO_TASK = r"can't acquire lock '.*', because asyncio.current_task\(\) does not return"


@pytest.fixture
def client(server: RedisServer, connect: Connect) -> fencedlock.Client:
    """One kind of server is enough, because no request is sent."""
    return connect(server.url)


def assert_refused(function: Callable[[], Coroutine[Any, Any, object]]) -> None:
    """Start a coroutine in a callback of a loop, as Twisted does, and expect the error."""

    def start(ended: asyncio.Future[None]) -> None:
        try:
            with closing(function()) as coroutine, suppress(StopIteration):
                coroutine.send(None)
        except Exception as error:
            ended.set_exception(error)
        else:
            ended.set_result(None)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        loop.call_soon(start, ended)
        await ended

    with pytest.raises(fencedlock.ConfigurationError, match=NO_TASK):
        asyncio.run(main())


def test_every_primitive_is_refused(client: fencedlock.Client, name: str) -> None:
    async def enter(manager: Any) -> None:
        async with manager:
            pass

    rwlock = aio.RWLock(name, client=client)
    election = aio.Election(name, client=client)
    for manager in (
        aio.RLock(name, client=client),
        aio.FairLock(name, client=client).within(5),
        aio.Lock(name, client=client).cancelling(),
        aio.MultiLock([aio.RLock(name, client=client)]),
        aio.Semaphore(name, 2, client=client),
        rwlock.read,
        rwlock.write,
        election.campaign(),
    ):
        assert_refused(partial(enter, manager))
    assert_refused(lambda: election.run(enter))
    assert not client.inspect(name).locked


def test_a_coroutine_cannot_reenter_the_lock_of_its_thread(
    client: fencedlock.Client, name: str
) -> None:
    @fencedlock.exclusive(name, client=client)
    async def rows() -> AsyncIterator[int]:
        yield 1

    async def read() -> int:
        return await anext(rows())

    with fencedlock.RLock(name, client=client):
        assert_refused(aio.RLock(name, client=client).acquire)
        assert_refused(read)


def test_a_coroutine_cannot_share_the_permit_of_its_thread(
    client: fencedlock.Client, name: str
) -> None:
    @fencedlock.limited(name, 1, client=client)
    async def inner() -> None:
        pass

    @fencedlock.limited(name, 1, client=client)
    def outer() -> None:
        assert_refused(inner)

    outer()
