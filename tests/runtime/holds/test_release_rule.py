"""The rule for a release in groups of locks, on a quorum, after interrupts and when closing."""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._backends.redis.quorum.nodes import Node
from fencedlock._core.responses import RELEASED, NotOurs, ReleaseResponse, confirms_release
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.drivers import thread_driver
from fencedlock._runtime.drivers.loop_session import session_of
from fencedlock._runtime.state.cleanups import Cleanups
from fencedlock._runtime.upkeep.lifecycle import release_at_exit
from tests.support.fixture_types import Connect, NewRedis, ServerOf
from tests.support.interrupts import Interrupt, TimeLimit
from tests.support.proxy import HOLD, LOSE, LOSE_REPLY
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually, is_free, wait_for_heartbeat

NewProxy = Callable[[LockServer], Any]


def lost_count(client: fencedlock.Client) -> float:
    """Return how many losses the client has reported since its statistics were enabled."""
    return sum(each.value for each in client.statistics().samples() if each.name == "lost")


@pytest.mark.parametrize(
    ("response", "is_repeated", "is_confirmed"),
    [
        (RELEASED, False, True),
        (NotOurs(), False, False),
        (NotOurs(replayed=True), True, False),
        (NotOurs(was_released=True), False, False),
        (NotOurs(was_released=True), True, True),
        (NotOurs(was_released=True, replayed=True), False, True),
    ],
)
def test_only_a_repeated_release_is_confirmed_by_the_servers_record(
    response: ReleaseResponse, is_repeated: bool, is_confirmed: bool
) -> None:
    assert confirms_release(response, is_repeated=is_repeated) is is_confirmed


def hold_together(
    world: str, locks: dict[str, fencedlock.Client], body: Callable[[], object]
) -> None:
    """Call ``body`` under a MultiLock of these names, each with its own client."""

    async def in_task() -> None:
        each = [fencedlock.asyncio.Lock(name, client=client) for name, client in locks.items()]
        async with fencedlock.asyncio.MultiLock(each):
            await asyncio.to_thread(body)

    if world == "task":
        asyncio.run(in_task())
    else:
        with fencedlock.MultiLock(
            [fencedlock.Lock(name, client=client) for name, client in locks.items()]
        ):
            body()


@pytest.mark.parametrize("world", ["thread", "task"])
def test_a_silent_server_delays_a_multi_lock_once_and_hides_no_loss_on_another_server(
    world: str,
    server: RedisServer,
    proxy: NewProxy,
    connect: Connect,
    name: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    wire = proxy(server)
    healthy = connect(server.url, ttl=600)
    silent = connect(wire.url, ttl=600, outage_timeout=2)
    locks = {f"{name}/a": healthy} | {f"{name}/b{number}": silent for number in range(5)}

    def fail() -> None:
        healthy.force_release(f"{name}/a")  # This lock is released last.
        wire.rule = lambda _request: LOSE

    with pytest.raises(fencedlock.LockLostError, match="/a' was lost"):
        hold_together(world, locks, fail)
    assert caplog.text.count(f"the release of lock '{name}/b") == 1
    wire.rule = lambda _request: None
    eventually(lambda: not list(healthy.locks(name)))


@pytest.mark.parametrize("world", ["thread", "task"])
def test_a_lease_that_expires_while_a_multi_lock_is_being_released_raises_no_error(
    world: str, server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    wire = proxy(server)
    client = connect(wire.url, ttl=600, outage_timeout=1)
    client.statistics()
    wait_for_heartbeat(client)  # Its check of the settings would take the only connection.
    backend: Any = client._state.backend
    eventually(lambda: backend.connections._trim_at)

    def expire_last_lock(request: bytes) -> str:
        if wire.is_call(request, "release"):
            for hold in client._state.active_holds():
                hold.deadline = now_seconds()
        return LOSE

    locks = {f"{name}/a": client, f"{name}/b": client}
    hold_together(world, locks, lambda: setattr(wire, "rule", expire_last_lock))
    wire.rule = lambda _request: None
    assert lost_count(client) == 1  # The expiry is still logged and counted.


def test_a_cancelled_detach_reports_no_loss(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    """The heartbeat ends the hold, while a thread is still sending the request to detach it."""
    wire = proxy(server)
    client = connect(wire.url, ttl=600, socket_timeout=60)
    client.statistics()

    async def cancel_detach() -> None:
        lock = fencedlock.asyncio.Lock(name, client=client)
        await lock.acquire()
        wire.rule = lambda request: HOLD if wire.is_call(request, "leave") else None
        detaching = asyncio.ensure_future(lock.detach())
        await asyncio.to_thread(wire.wait_for, lambda: wire.held)
        wire.rule = lambda _request: None
        detaching.cancel()
        await asyncio.to_thread(eventually, lambda: is_free(client, name))
        wire.cut()
        threads = session_of(client._state).calls.threads_of(client._state.entry(name).bound)
        await asyncio.to_thread(threads.shutdown)

    asyncio.run(cancel_detach())
    assert lost_count(client) == 0


def test_the_second_attempt_does_not_use_another_silent_connection(
    server: RedisServer,
    proxy: NewProxy,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("fencedlock._backends.redis.transport.connections.IDLE_SECONDS", 600)
    monkeypatch.setattr("fencedlock._backends.redis.transport.connections.STALE_SECONDS", 600)
    wire = proxy(server)
    holder = connect(wire.url, ttl=600, outage_timeout=3)
    connections = holder._state.backend.connections  # type: ignore[attr-defined]
    with pytest.raises(fencedlock.LockLostError), fencedlock.RLock(name, client=holder):
        for opened in [connections._take(60) for _ in range(4)]:
            connections._add_idle(opened)
        client.force_release(name)
        wire.forget()


@pytest.mark.parametrize("fate", [LOSE, LOSE_REPLY])
def test_a_quorum_reports_no_loss_if_its_next_acquisition_has_completed_the_release(
    fate: str,
    own_server: NewRedis,
    proxy: NewProxy,
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One server responds to the release, and the others get it again before the next request."""
    wires = [proxy(own_server()) for _ in range(3)]
    hosts = ",".join([f"127.0.0.1:{wire.port}" for wire in wires])
    client = connect(f"redis+quorum://{hosts}?quarantine=0", ttl=600, outage_timeout=2)
    client.statistics()
    nodes: list[Node] = client._state.backend._nodes  # type: ignore[attr-defined]
    lock = fencedlock.Lock("x", client=client)
    lock.acquire()
    lock.renew()
    with monkeypatch.context() as paused:
        paused.setattr(Cleanups, "due", float("inf"))  # The heartbeat does not retry yet.
        for wire in wires[1:]:
            wire.rule = lambda request, wire=wire: fate if wire.is_operation(request) else None
        lock.release()
        eventually(lambda: all(node._withdrawals for node in nodes[1:]))
        for wire in wires:
            wire.rule = lambda _request: None
        with fencedlock.Lock("y", client=client):
            pass
    wait_for_heartbeat(client)
    eventually(lambda: not len(client._state.scheduler.cleanups) and is_free(client, "x"))
    assert lost_count(client) == 0


@pytest.mark.parametrize("kind", ["memory", "redis", "etcd", "postgresql"])
def test_a_release_that_the_heartbeat_repeats_after_an_interrupt_is_not_reported_as_a_loss(
    kind: str, server_of: ServerOf, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect("memory://" if kind == "memory" else server_of(kind).url, ttl=600)
    client.statistics()
    lock = fencedlock.Lock(name, client=client)
    lock.acquire()
    with monkeypatch.context() as paused:
        paused.setattr(Cleanups, "due", float("inf"))  # The heartbeat does not retry yet.
        with monkeypatch.context() as interrupted, pytest.raises(TimeLimit):
            interrupted.setattr(thread_driver, "finish_release", raise_time_limit)
            lock.release()
        with lock:  # On etcd, this overwrites the receipt of the first release.
            pass
        eventually(lambda: len(client._state.scheduler.cleanups))
    wait_for_heartbeat(client)
    assert lost_count(client) == 0


def raise_time_limit(*_: object) -> None:
    raise TimeLimit


def test_an_interrupt_at_any_point_of_a_release_reports_no_loss(
    connect: Connect, name: str
) -> None:
    client = connect("memory://")
    client.statistics()
    for number in itertools.count(1):
        lock = fencedlock.Lock(f"{name}/{number}", client=client)
        lock.acquire()
        interrupt = Interrupt(number, TimeLimit)
        with suppress(TimeLimit):
            interrupt.run(lock.release)
        wait_for_heartbeat(client)
        assert lost_count(client) == 0, number
        if lock.owned():
            lock.release()
        if not interrupt.came:
            break
    assert number > 10


def test_an_exit_with_many_locks_reports_exactly_the_lost_ones(
    family: str, server_of: ServerOf, connect: Connect, name: str
) -> None:
    """There are enough locks for the requests that release many at once."""
    url = server_of(family).url
    lost: list[str] = []
    client = connect(url, ttl=600, on_lost=lambda lock, _reason: lost.append(lock.name))
    statistics = client.statistics()
    locks = [fencedlock.RLock(f"{name}/{number}", client=client) for number in range(105)]
    for lock in locks:
        lock.acquire()
    broken = [locks[50].name, locks[104].name]
    operator = connect(url)
    for each in broken:
        operator.force_release(each)
    release_at_exit([client._state])
    assert sum(each.value for each in statistics.samples() if each.name == "lost") == 2
    eventually(lambda: sorted(lost) == sorted(broken))
    assert not list(operator.locks(name))
