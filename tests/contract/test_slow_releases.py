"""A hold is renewed until its release has ended, and no longer than that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._core.capabilities import Feature
from fencedlock._core.claims import Hold
from fencedlock._core.responses import NotOurs, Renewed
from fencedlock._platform.clock import now_seconds
from tests.support.any_server import contract_kinds_and
from tests.support.fixture_types import Connect, NewProxy, NewRedis
from tests.support.proxy import LOSE, LOSE_REPLY
from tests.support.releases import paused_release
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually, is_free, wait_for_heartbeat

WAYS = [
    "release",
    pytest.param("permit", marks=pytest.mark.needs(Feature.SHARED_LOCKS)),
    pytest.param("keep", marks=pytest.mark.needs(Feature.KEEP)),
    pytest.param("detach", marks=pytest.mark.needs(Feature.DETACH)),
]


@pytest.fixture(params=contract_kinds_and("sentinel", "cluster", "quorum"))
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def acquire(way: str, client: fencedlock.Client, name: str) -> tuple[Hold, Callable[[], object]]:
    """Return a new hold, and the call that ends it in this way."""
    if way == "permit":
        permit = fencedlock.Semaphore(name, 2, client=client).permit()
        permit.acquire()
        return permit._handle.own_hold(), permit.release
    lock = fencedlock.Lock(name, client=client)
    lock.acquire()
    ends: dict[str, Callable[[], object]] = {
        "release": lock.release,
        "keep": partial(lock.release, keep=100),
        "detach": partial(lock.detach, ttl=100),
    }
    return lock._handle.own_hold(), ends[way]


def record_renewals(client: fencedlock.Client) -> list[object]:
    """Return a list that collects the responses to the client's renewals."""
    backend: Any = client._state.backend
    renew = backend.renew
    recorded: list[object] = []

    def record(*arguments: Any, **options: Any) -> Any:
        responses = renew(*arguments, **options)
        recorded.extend(responses)
        return responses

    backend.renew = record
    return recorded


@pytest.mark.on_each_server("way")
@pytest.mark.parametrize("way", WAYS)
def test_a_hold_is_renewed_while_its_release_waits(
    way: str, backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=600)
    hold, end = acquire(way, client, name)
    with paused_release(hold, end, is_sent=False):
        renewals = record_renewals(client)
        eventually(lambda: renewals or client._state.scheduler.add(hold, 0.0))
        assert isinstance(renewals[0], Renewed)
    assert not client._state.scheduler.has(hold)
    assert client.inspect(name).remaining <= 101


@pytest.mark.on_each_server("way")
@pytest.mark.parametrize("way", WAYS)
def test_a_renewal_that_arrives_after_the_release_has_no_effect(
    way: str, backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=600)
    hold, end = acquire(way, client, name)
    with paused_release(hold, end, is_sent=True):
        renewals = record_renewals(client)
        eventually(lambda: renewals or client._state.scheduler.add(hold, 0.0))
        assert not isinstance(renewals[0], Exception)
        eventually(lambda: client._state.scheduler.next_due() > now_seconds() + 100)
    info = client.inspect(name)
    assert info.locked is (way in ("keep", "detach"))
    assert info.remaining <= 101


@pytest.mark.slow
def test_a_release_can_wait_for_longer_than_the_lease(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=4)
    hold, release = acquire("release", client, name)
    with paused_release(hold, release, is_sent=False):
        first_deadline = hold.deadline
        eventually(lambda: now_seconds() > first_deadline + 1)
        assert client.inspect(name).locked
    assert is_free(client, name)


def test_a_loss_during_the_wait_is_raised_by_the_release(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=600)
    hold, release = acquire("release", client, name)
    with pytest.raises(fencedlock.LockLostError), paused_release(hold, release, is_sent=False):
        connect(backend.url).force_release(name)
        renewals = record_renewals(client)
        eventually(lambda: NotOurs() in renewals or client._state.scheduler.add(hold, 0.0))


def test_a_depth_that_changes_just_before_the_release_is_not_sent_afterwards(
    server: RedisServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(server.url, ttl=600)
    scheduler = client._state.scheduler
    lock = fencedlock.RLock(name, client=client)
    with lock, lock:
        eventually(lambda: client.inspect(name).depth == 2)
        monkeypatch.setattr("fencedlock._runtime.scheduler.SYNC_SECONDS", 100)
    assert scheduler.take_due(now_seconds() + 101) == []


def test_a_lease_expires_if_its_release_is_stuck_in_a_stopped_event_loop(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    wire = proxy(server)
    lock = fencedlock.asyncio.Lock(name, client=connect(wire.url, ttl=1.5))
    observer = connect(server.url)

    async def release_without_waiting() -> None:
        await lock.acquire()
        wire.rule = lambda request: LOSE if wire.is_call(request, "release") else None
        lock.release()

    with closing(asyncio.Runner()) as runner:
        runner.run(release_without_waiting())
        eventually(lambda: is_free(observer, name))
        wire.rule = lambda _request: None


def test_a_quorum_reports_no_loss_if_a_renewal_comes_between_two_attempts_to_release(
    own_server: NewRedis, proxy: NewProxy, connect: Connect
) -> None:
    servers = [own_server() for _ in range(3)]
    wires = [proxy(server) for server in servers]
    hosts = ",".join([f"127.0.0.1:{wire.port}" for wire in wires])
    client = connect(f"redis+quorum://{hosts}?quarantine=0", ttl=600, socket_timeout=2)
    observers = [connect(server.url) for server in servers]
    for observer in observers:
        with fencedlock.Lock("loads the scripts", client=observer):
            pass
    hold, release = acquire("release", client, "x")
    wait_for_heartbeat(client)
    eventually(lambda: all(vote.counts for vote in hold.claim.backend_state.votes))
    for wire in wires:
        wire.rule = lambda request: LOSE_REPLY if wires[0].is_call(request, "release") else None
    with ThreadPoolExecutor(1) as thread:
        released = thread.submit(release)
        eventually(lambda: all(is_free(observer, "x") for observer in observers))
        assert client._state.backend.renew([hold], 60) == [NotOurs()]
        for wire in wires:
            wire.rule = lambda _request: None
        released.result(120)
