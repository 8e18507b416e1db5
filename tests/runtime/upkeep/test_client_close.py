"""``Client.close`` releases locks and cancels waiters, even during a concurrent call."""

import asyncio
import itertools
import math
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, FencedLockError
from fencedlock._core import claims
from fencedlock._runtime.claims import acquiring, withdrawing
from fencedlock._runtime.drivers import task_driver, thread_driver
from fencedlock._runtime.holds import holding, releasing
from fencedlock._runtime.state import local_queues
from fencedlock._runtime.state.scheduler import Scheduler
from fencedlock._runtime.upkeep import lifecycle
from tests.runtime import helpers
from tests.runtime.helpers import CLOSES, suppressed
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually

server = helpers.server  # runs a test once on each family of servers

FILES = {
    module.__file__
    for module in (
        acquiring,
        thread_driver,
        withdrawing,
        holding,
        local_queues,
        claims,
        task_driver,
    )
}


@pytest.fixture(params=["valkey", "quorum", "etcd35"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class Closer(threading.Thread):
    """Closes the client at the first traced line that no earlier run has tried."""

    def __init__(self, client: Client, tried: set[str]) -> None:
        super().__init__(target=client.close)
        self.place, self._tried, self._once = "", tried, threading.Lock()

    def trace(self, frame: FrameType, _event: str, _argument: object) -> Any:
        if frame.f_code.co_filename not in FILES:
            return None
        place = f"{frame.f_code.co_name}:{frame.f_lineno}"
        if place not in self._tried and self._once.acquire(blocking=False):
            self.place = place
            self._tried.add(place)
            self.start()
            self.join(0.05)  # close() may have to wait for this thread
        return self.trace


def in_threads(client: Client, name: str, users: int, timeout: float, closer: Closer) -> None:
    lock, turns = fencedlock.RLock(name, client=client), itertools.count(1)

    def use(_: int) -> None:
        sys.settrace(closer.trace)
        with suppress(FencedLockError), lock.within(timeout):
            turn = next(turns)
            if turn < users:
                eventually(lambda: client.closed or len(client._state.claims) >= users - turn)

    with ThreadPoolExecutor(users) as threads:
        list(threads.map(use, range(users)))


def in_tasks(client: Client, name: str, users: int, timeout: float, closer: Closer) -> None:
    lock = fencedlock.asyncio.RLock(name, client=client)

    async def use() -> None:
        with suppress(FencedLockError):
            async with lock.within(timeout):
                pass

    async def main() -> None:
        sys.settrace(closer.trace)
        await asyncio.gather(*(use() for _ in range(users)))

    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, main()).result()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("run", [in_threads, in_tasks])
@pytest.mark.expensive(cases=1)
def test_close_at_any_line_leaves_no_holder_or_waiter(
    run: Any, backend: LockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_queues, "BATCH_SECONDS", 1.0)
    other, left, numbers = connect(backend.url, ttl=20), [], itertools.count()
    # Of three concurrent users, two send requests, and the third gets a direct hand-off.
    for story, users, timeout in (("gives up", 1, 0.03), ("takes turns", 3, 60)):
        tried: set[str] = set()
        while True:
            client, theirs = (
                connect(backend.url, ttl=20),
                fencedlock.Lock(f"{name}/{next(numbers)}", client=other),
            )
            closer = Closer(client, tried)
            if users == 1:
                theirs.acquire()
            run(client, theirs.name, users, timeout, closer)
            closer.join() if closer.place else client.close()
            info = theirs.info()
            if info.waiters or info.locked != theirs.owned():
                left.append(f"{story} at {closer.place}")
            if users == 1:
                theirs.release()
            if not closer.place:
                break
        assert len(tried) > 50
    assert not left, " ".join(left)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("server_kind", ["postgresql18"])
def test_close_at_any_line_leaves_no_holder_or_waiter_on_postgresql(
    backend: LockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tasks are left out. They call the backend in threads, as they do on etcd."""
    test_close_at_any_line_leaves_no_holder_or_waiter(
        in_threads, backend, connect, name, monkeypatch
    )


def test_closing_waits_for_a_release_during_which_a_renewal_was_due(
    backend: LockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(backend.url, ttl=600)
    scheduler = client._state.scheduler
    closer = threading.Thread(target=client.close)
    round_has_ended, closer_waits = threading.Event(), threading.Event()
    send_release = releasing.send_release

    def send_after_closing_began(state: Any, hold: claims.Hold) -> Any:
        scheduler.add(hold, 0.0)
        scheduler.clean_up("a marker", lambda _: round_has_ended.set(), lambda: math.inf)
        assert round_has_ended.wait(60)
        closer.start()
        eventually(lambda: closer_waits.is_set() or not closer.is_alive())
        return send_release(state, hold)

    monkeypatch.setattr(lifecycle, "sleep", lambda _: closer_waits.set())
    monkeypatch.setattr(thread_driver, "send_release", send_after_closing_began)
    with fencedlock.RLock(name, client=client):
        pass
    closer.join()
    assert not connect(backend.url).inspect(name).locked


def test_close_cancels_waiters_and_refuses_new_work(
    server: LockServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    leaving = connect(server.url)
    held, awaited = (
        fencedlock.RLock(name, client=leaving),
        fencedlock.FairLock(f"{name}/awaited", client=leaving),
    )
    held.acquire()
    outcome: list[BaseException] = []

    def wait() -> None:
        try:
            awaited.acquire()
        except fencedlock.AcquireCancelledError as error:
            outcome.append(error)

    with fencedlock.RLock(awaited.name, client=client):
        thread = threading.Thread(target=wait)
        thread.start()
        eventually(lambda: client.inspect(awaited.name).waiters)
        leaving.close()
        thread.join(10)
        assert outcome
        assert client.inspect(awaited.name).waiters == ()
    leaving.close()
    held.release()
    assert server.leftovers(name) == set()
    eventually(lambda: leaving._state.has_ended)
    for use in (
        held.acquire,
        held.info,
        lambda: fencedlock.RLock("x", client=leaving),
        lambda: list(leaving.locks()),
    ):
        with pytest.raises(fencedlock.ConfigurationError, match="closed"):
            use()
    # The heartbeat records the end of its client just before its own.
    eventually(lambda: not set(threading.enumerate()) & set(_threads_of(leaving)))


def _threads_of(client: fencedlock.Client) -> list[threading.Thread | None]:
    return [client._state.scheduler._worker._thread]


@pytest.mark.parametrize("when", ["acquire", "begin"])
def test_close_cancels_an_acquire_that_was_just_granted(
    when: str,
    server: LockServer,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The grant has just been received, or has just been registered as a hold."""
    leaving = connect(server.url)
    leaving._state.listen(5)
    lock = fencedlock.RLock(name, client=leaving)
    bound = type(leaving._state.entry(name).bound)
    where = bound if when == "acquire" else Scheduler
    original, withdraw, believed = getattr(where, when), bound.withdraw, list[Any]()

    def overtaken(*arguments: Any, **options: Any) -> object:
        answer = original(*arguments, **options)
        leaving.close()
        return answer

    def withdrawing(*arguments: Any) -> None:
        believed.extend(each for each in leaving._state.scheduler.holds() if each.is_active())
        withdraw(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(bound, "withdraw", withdrawing)
        patch.setattr(where, when, overtaken)
        with pytest.raises(fencedlock.AcquireCancelledError, match="closed"):
            lock.acquire()
    assert not believed, "who closes has ended the claim while the hold was believed in"
    assert not lock._is_owned()
    with fencedlock.RLock(name, client=client):
        pass


def test_close_before_renewals_are_scheduled_leaves_the_lock_free(
    server: LockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(server.url)
    monkeypatch.setattr(client._state.scheduler, "begin", lambda *_: client.close())
    with pytest.raises(fencedlock.AcquireCancelledError):
        fencedlock.RLock(name, client=client).acquire()
    assert not connect(server.url).inspect(name).locked


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_close_during_the_first_request_leaves_the_lock_free(
    kind: str, server: LockServer, connect: Connect, name: str
) -> None:
    """A new client does not know the server's time, so it may need two requests."""
    other, random_ = connect(server.url), random.Random(1)

    def one(number: int) -> None:
        client = connect(server.url, ttl=20)
        lock = fencedlock.RLock(f"{name}/{number}", client=client)
        thread = threading.Thread(target=suppressed, args=(lock.acquire,))
        thread.start()
        time.sleep(random_.uniform(0, 0.004))
        client.close()
        thread.join(10)
        assert not thread.is_alive()

    async def task(number: int) -> None:
        client = connect(server.url, ttl=20)
        lock = fencedlock.asyncio.RLock(f"{name}/{number}", client=client)
        waiting = asyncio.create_task(lock.acquire())
        await asyncio.sleep(random_.uniform(0.001, 0.005))
        await client.aclose()
        done, _ = await asyncio.wait((waiting,), timeout=10)
        assert done
        waiting.exception()

    async def tasks() -> None:
        for number in range(CLOSES):
            await task(number)

    if kind == "task":
        asyncio.run(tasks())
    else:
        for number in range(CLOSES):
            one(number)
    assert [info.name for info in other.locks(f"{name}/")] == []


def test_async_with_closes_the_client_after_an_error(connect: Connect, name: str) -> None:
    client, other = connect("memory://"), connect("memory://")
    lock = fencedlock.asyncio.RLock(name, client=client)

    async def main() -> None:
        async with client as entered:
            assert entered is client
            await lock.acquire()
            assert other.inspect(name).locked
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        asyncio.run(main())
    assert client.closed
    eventually(lambda: not other.inspect(name).locked)  # The heartbeat releases for an ended task.


def test_aclose_neither_cancels_a_cancelling_block_nor_calls_on_lost(
    server: LockServer, connect: Connect, name: str
) -> None:
    told: list[str] = []
    client = connect(server.url, ttl=20, on_lost=lambda lock, reason: told.append(reason))

    async def main() -> None:
        entered = asyncio.Event()
        closed = asyncio.Event()

        async def body() -> None:
            async with fencedlock.asyncio.RLock(name, client=client).cancelling():
                entered.set()
                await closed.wait()

        task = asyncio.create_task(body())
        await entered.wait()
        await client.aclose()
        closed.set()
        await task

    asyncio.run(main())
    eventually(lambda: client._state.has_ended)
    assert told == []
