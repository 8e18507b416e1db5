"""MultiLock with many locks of one client: ordering, timeouts and interrupted releases."""

import asyncio
import itertools
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import (
    BackendUnavailableError,
    Client,
    LockLostError,
    MultiLock,
)
from fencedlock._platform.clock import Deadline
from fencedlock.testing import lose
from tests.support.fixture_types import Connect, NewServer
from tests.support.interrupts import TimeLimit
from tests.support.proxy import HOLD
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually


def names_in(client: Client, name: str) -> list[str]:
    return sorted(info.name for info in client.locks(name))


Use = Callable[[list[str], float, Callable[[Any], object]], bool]


@pytest.fixture(params=["thread", "task"])
def use(request: pytest.FixtureRequest, client: Client) -> Use:
    """Runs a body inside a MultiLock of each class of lock. Returns False after the timeout."""

    def run(names: list[str], timeout: float, body: Callable[[Any], object]) -> bool:
        package: Any = fencedlock if request.param == "thread" else fencedlock.asyncio
        classes = itertools.cycle([package.RLock, package.FairLock, package.Lock])
        pairs = zip(classes, names, strict=False)
        # A busy machine can't renew 10,000 leases of the client's 10 s in time.
        locks = [cls(each, client=client, ttl=60) for cls, each in pairs]
        multi = package.MultiLock(locks).within(timeout)

        async def in_task() -> None:
            async with multi:
                body(multi)

        try:
            if request.param == "task":
                asyncio.run(in_task())
            else:
                with multi:
                    body(multi)
        except fencedlock.AcquireTimeoutError:
            return False
        return True

    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "count",
    [
        200,
        1_000,
        # This takes a minute on etcd, where each of the 20,000 requests waits for the disk.
        10_000,
    ],
)
def test_a_multilock_acquires_and_releases_many_locks(
    count: int, use: Use, backend: LockServer, connect: Connect, name: str
) -> None:
    names, observer = [f"{name}/{number}" for number in range(count)], connect(backend.url)

    def body(multi: Any) -> None:
        assert [token.lock for token in multi.tokens] == names
        assert not fencedlock.Lock(names[-1], client=observer).acquire(blocking=False)

    assert use(names, 600, body)
    assert not names_in(observer, name)


def test_a_multilock_keeps_its_timeout_on_a_frozen_server(
    new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    client = connect(server.url, ttl=600, socket_timeout=100)
    multi = MultiLock([fencedlock.RLock(each, client=client) for each in "abc"])
    with multi:
        pass
    server.freeze()
    began_at = time.monotonic()
    with pytest.raises(BackendUnavailableError):
        multi.acquire(timeout=0.2)
    assert time.monotonic() - began_at < 50
    server.thaw()
    eventually(lambda: not list(client.locks()))


def test_a_waiting_multilock_holds_only_the_locks_that_sort_earlier(
    use: Use, backend: LockServer, connect: Connect, name: str
) -> None:
    names, other = [f"{name}/{number}" for number in range(10)], connect(backend.url)
    crashed, busy = fencedlock.Lock(names[8], client=other), fencedlock.Lock(names[5], client=other)
    crashed.acquire()
    lose(crashed)
    busy.acquire()
    assert not use(names, 0, lambda _: None)
    eventually(lambda: names_in(other, name) == [names[5]])

    def body(multi: Any) -> None:
        assert [lock.name for lock in multi.locks if lock.abandoned] == [names[8]]

    with ThreadPoolExecutor() as pool:
        call = pool.submit(use, names, 60, body)
        eventually(lambda: other.inspect(names[5]).waiters)
        assert names_in(other, name) == names[:6]
        busy.release()
        assert call.result()
    with pytest.raises(LockLostError):
        crashed.release()


@pytest.mark.parametrize("caller", ["thread", "task"])
def test_the_releases_of_a_multilock_share_one_timeout(
    caller: str, server: RedisServer, proxy: Callable[[LockServer], Any], connect: Connect
) -> None:
    link = proxy(server)
    client = connect(link.url, ttl=600, socket_timeout=1, namespace=f"silent-{caller}")
    names = [str(number) for number in range(100)]

    def silence() -> Deadline:
        link.rule = lambda _: HOLD
        return Deadline(len(names))

    async def in_task() -> Deadline:
        locks = [fencedlock.asyncio.RLock(each, client=client) for each in names]
        async with fencedlock.asyncio.MultiLock(locks):
            return silence()

    if caller == "task":
        one_timeout_each = asyncio.run(in_task())
    else:
        with MultiLock([fencedlock.RLock(each, client=client) for each in names]):
            one_timeout_each = silence()
    assert one_timeout_each.left()
    link.rule = lambda _: None
    eventually(lambda: not names_in(client, ""))


def test_cancelling_an_async_release_still_releases_all_locks(client: Client, name: str) -> None:
    """Locks that are waiting for their release stay owned, so that they are still renewed."""

    async def main() -> None:
        locks = [fencedlock.asyncio.Lock(f"{name}/{each}", client=client) for each in "abc"]
        multi = fencedlock.asyncio.MultiLock(locks)
        await multi.acquire()
        releasing = asyncio.create_task(multi.release())
        await asyncio.sleep(0)
        assert releasing.done() or locks[0].owned()
        releasing.cancel()
        await asyncio.wait([releasing])
        assert not any(lock.owned() for lock in locks)

    asyncio.run(main())
    eventually(lambda: not names_in(client, name))


def test_an_interrupt_of_a_multilock_release_does_not_leave_the_others_held(
    client: Client, name: str
) -> None:
    class Interrupted(fencedlock.RLock):
        def release(self, **options: Any) -> None:
            super().release(**options)
            raise TimeLimit

    multi = MultiLock(
        [fencedlock.RLock(f"{name}/a", client=client), Interrupted(f"{name}/b", client=client)]
    )
    multi.acquire()
    with pytest.raises(TimeLimit):
        multi.release()
    assert not names_in(client, name)
