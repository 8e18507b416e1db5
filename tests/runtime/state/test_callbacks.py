"""``on_lost`` and ``on_at_risk`` callbacks: ordering, failures and coroutine functions."""

import _thread
import asyncio
import gc
import logging
import threading
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._base.handle import handle_of
from fencedlock._core.leases import LeaseEvent, LeaseState
from fencedlock._runtime.holds.loss import report_lost
from fencedlock._runtime.state.callbacks import CallbackThreads
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer
from tests.support.waiting import collect_garbage, eventually


def test_a_slow_callback_delays_only_callbacks_of_the_same_lock() -> None:
    calls, go, told = CallbackThreads(), threading.Event(), list[str]()

    def fail_slowly() -> None:
        go.wait(100)
        raise RuntimeError("a callback that fails")

    calls.add("on_at_risk", "slow", "", fail_slowly)
    for name in ("slow", *map(str, range(200))):
        calls.add("on_lost", name, "", partial(told.append, name))
    eventually(lambda: len(told) >= 200)
    assert "slow" not in told
    go.set()
    eventually(lambda: told[-1] == "slow")


def test_a_loss_is_logged_if_the_callback_thread_cannot_start(
    client: fencedlock.Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    name: str,
) -> None:
    calls, told = CallbackThreads(), threading.Event()

    def start_no_thread(*_: Any) -> int:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched, caplog.at_level(logging.ERROR, "fencedlock"):
        patched.setattr(_thread, "start_new_thread", start_no_thread)
        calls.add("on_lost", name, "somebody else has it", told.set)
    assert name in caplog.text
    assert "somebody else has it" in caplog.text


def test_a_loss_is_recorded_for_a_collected_lock_of_a_closed_client(
    server: RedisServer, connect: Connect, name: str
) -> None:
    client = connect(server.url, ttl=10, on_lost=lambda lock, reason: None)
    kept, lock = fencedlock.RLock(name, client=client), fencedlock.RLock(name, client=client)
    lock.acquire()
    (hold,) = handle_of(kept).record.entry.holds.values()
    del lock
    collect_garbage()
    state = handle_of(kept).record.state
    state.closed = True
    report_lost(state, hold, LeaseEvent.NOT_OURS, "it was taken")
    state.closed = False
    assert hold.state is LeaseState.LOST


@pytest.mark.parametrize("kind", ["read", "write", "RLock", "FairLock"])
def test_on_lost_gets_only_the_name_of_a_garbage_collected_lock(
    kind: str, server: RedisServer, connect: Connect, name: str
) -> None:
    told: list[Any] = []
    client = connect(server.url, on_lost=lambda lock, _reason: told.append(lock))

    def make() -> Any:
        if kind in ("read", "write"):
            return getattr(fencedlock.RWLock(name, client=client), kind)
        return getattr(fencedlock, kind)(name, client=client)

    keeps_the_hold_alive = make()
    make().acquire()
    gc.collect()
    client.force_release(name)
    with pytest.raises(fencedlock.LockLostError):
        keeps_the_hold_alive.release()
    eventually(lambda: told)
    assert [lock.name for lock in told] == [name]
    assert not hasattr(told[0], "acquire")


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("owner", ["thread", "task", "task whose handle is gone"])
def test_an_async_on_lost_callback_of_a_client_is_awaited(
    owner: str,
    fails: bool,
    server: RedisServer,
    connect: Connect,
    name: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    told: list[tuple[str, Any]] = []

    async def on_lost(lock: Any, reason: str) -> None:
        await asyncio.sleep(0)
        told.append((lock.name, asyncio.get_running_loop()))
        if fails:
            raise ZeroDivisionError

    client = connect(server.url, ttl=1, on_lost=on_lost)
    other = connect(server.url)

    async def main() -> None:
        handle = fencedlock.asyncio.RLock(name, client=client)
        keeps_the_lock_alive = fencedlock.asyncio.RLock(name, client=client)
        await handle.acquire()
        if owner == "task whose handle is gone":
            del handle
        await asyncio.to_thread(other.force_release, name)
        await asyncio.to_thread(eventually, lambda: told)
        assert told == [(name, asyncio.get_running_loop())]
        with pytest.raises(fencedlock.LockLostError):
            await keeps_the_lock_alive.release()

    if owner == "thread":
        lock = fencedlock.RLock(name, client=client)
        lock.acquire()
        other.force_release(name)
        eventually(lambda: told)
        with pytest.raises(fencedlock.LockLostError):
            lock.release()
    else:
        asyncio.run(main())
    if fails:
        eventually(lambda: "ZeroDivisionError" in caplog.text)
