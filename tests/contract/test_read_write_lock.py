"""RWLock: the order of readers and writers, downgrade() and abandoned writes."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, LockLostError
from tests.contract.contract_helpers import SHARED_LOCK_SERVER_KINDS, Queue
from tests.support import contenders
from tests.support.waiting import is_free


@pytest.fixture(params=SHARED_LOCK_SERVER_KINDS)
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def test_readers_enter_together_up_to_the_next_writer(
    client: Client, name: str, queued: Queue
) -> None:
    rw, together = fencedlock.RWLock(name, client=client), threading.Barrier(2)

    def visit(lock: Any, meet: Callable[[float], object] = bool) -> Any:
        with lock as token:
            meet(60)
            return token

    with rw.read:
        order = [queued(visit, rw.write), *[queued(visit, rw.read, together.wait) for _ in "12"]]
        order += [queued(visit, rw.write), queued(visit, rw.read)]
        with rw.read, pytest.raises(fencedlock.WouldDeadlockError):
            rw.write.acquire()
    writer, one, two, last_writer, last = (each.result(60) for each in order)
    assert writer < one == two < last_writer < last


@pytest.mark.parametrize("side", ["read", "write"])
def test_each_side_is_locked_only_while_it_is_held(side, client, connect, backend, name):
    other = connect(backend.url)

    async def ask_as_task(rw):
        return await rw.read.locked(), await rw.write.locked()

    held = side == "read", side == "write"
    with getattr(fencedlock.RWLock(name, client=client), side):
        for each in (client, other):
            rw = fencedlock.RWLock(name, client=each)
            assert (rw.read.locked(), rw.write.locked()) == held
            assert asyncio.run(ask_as_task(fencedlock.asyncio.RWLock(name, client=each))) == held


def test_downgrade_goes_ahead_of_a_waiting_writer(client: Client, name: str, queued: Queue) -> None:
    rw = fencedlock.RWLock(name, client=client)
    with rw.write as token:
        other = queued(contenders.visit, rw.write)
        assert rw.downgrade() > token
        assert [each.permits for each in client.inspect(name).holders] == [0]
    other.result(60)
    assert is_free(client, name)


@pytest.mark.parametrize("server_kind", ["memory"])
def test_a_nested_writer_cannot_downgrade(client: Client, name: str) -> None:
    rw = fencedlock.RWLock(name, client=client)
    with rw.write as token:
        with rw.write, pytest.raises(fencedlock.ConfigurationError, match="more than once"):
            rw.downgrade()
        assert rw.write.token == token
        assert not rw.read.owned()
    assert is_free(client, name)


def test_downgrade_through_another_object_returns_a_greater_token(
    client: Client, name: str
) -> None:
    async def main() -> None:
        async with fencedlock.asyncio.RWLock(name, client=client).write as token:
            downgrade = fencedlock.asyncio.RWLock(name, client=client).downgrade()
            assert (await asyncio.wait_for(downgrade, 60)) > token

    with fencedlock.RWLock(name, client=client).write as token:
        assert fencedlock.RWLock(name, client=client).downgrade() > token
    asyncio.run(main())
    assert is_free(client, name)


def test_abandoned_stays_true_until_the_next_writer_releases(client: Client, name: str) -> None:
    rw = fencedlock.RWLock(name, client=client)
    with pytest.raises(LockLostError), rw.write:
        client.force_release(name)
    for lock, abandoned in ((rw.read, True), (rw.write, True), (rw.read, False), (rw.write, False)):
        with lock:
            assert lock.abandoned is abandoned


def test_another_context_in_the_writers_thread_cannot_read(client: Client, name: str) -> None:
    rw = fencedlock.RWLock(name, client=client)
    with rw.write:
        assert not contextvars.Context().run(rw.read.acquire, False)
