"""Waiters keep their order after a failover, and dead waiters are still skipped."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import pytest
import redis

import fencedlock
from tests.backends.redis.redis_helpers import master_of_slot, master_port_at, moving_away
from tests.support.fixture_types import Connect, NewProxy
from tests.support.servers import SentinelService, replicate_in_cluster, wait_for_replicas
from tests.support.waiting import eventually

RECONNECT_SECONDS = 1.0
"""How long a disconnected waiter keeps its turn: see queue.lua."""

WAITER = """
import sys, fencedlock
client = fencedlock.connect(sys.argv[1])
with eval(sys.argv[2]):
    sys.stdin.read()
"""

HOLDS = {
    "lock": "fencedlock.FairLock('x', client=client)",
    "permit": "fencedlock.Semaphore('x', 1, client=client).permit()",
    "writer": "fencedlock.RWLock('x', client=client).write",
}


class Service(NamedTuple):
    url: str
    fail_over: Callable[[], float | None]
    """Fails over. A slow failover returns the latest time at which no client could know of it."""


@pytest.fixture
def address(own_server: Callable[..., Any], proxy: NewProxy) -> Service:
    master = own_server(repl_diskless_sync_delay="0")
    replica = own_server()
    wire = proxy(master)
    with replica.client() as raw:
        raw.replicaof("127.0.0.1", master.port)
    wait_for_replicas(master)

    def fail_over() -> None:
        wait_for_replicas(master)
        with replica.client() as raw:
            raw.replicaof("NO", "ONE")
        wire.switch(replica.port)
        wire.cut()

    return Service(wire.url, fail_over)


@pytest.fixture
def sentinel(own_server: Callable[..., Any]) -> Iterator[Service]:
    service = SentinelService([own_server(repl_diskless_sync_delay="0") for _ in range(3)])
    master = service.master
    wait_for_replicas(master, 2)

    def fail_over() -> float:
        wait_for_replicas(master, 2)
        unnoticed_at = time.monotonic()
        service.fail_over()

        def names_another() -> bool:
            nonlocal unnoticed_at
            asked_at = time.monotonic()
            if raw.sentinel_get_master_addr_by_name(service.name)[1] != master.port:
                return True
            unnoticed_at = asked_at
            return False

        with redis.Redis(port=service.sentinels[0].port) as raw:
            eventually(names_another)
        master.kill()
        return unnoticed_at

    yield Service(service.url, fail_over)
    service.close()


@pytest.fixture
def cluster(own_server: Callable[..., Any]) -> Service:
    nodes = own_server("cluster", repl_diskless_sync_delay="0")
    master = master_of_slot(nodes)
    replica = own_server(cluster_enabled="yes")
    replicate_in_cluster(replica, master)
    wait_for_replicas(master)

    def fail_over() -> None:
        wait_for_replicas(master)
        with replica.node_client() as new, master.node_client() as old:
            new.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            eventually(lambda: master_port_at(old) == replica.port)

    return Service(nodes.url, fail_over)


@pytest.fixture
def slot(own_server: Callable[..., Any]) -> Service:
    nodes = own_server("cluster")

    def move() -> None:
        with moving_away(nodes):
            pass

    return Service(nodes.url, move)


NewWaiter = Callable[[fencedlock.Client, str, str], "subprocess.Popen[bytes]"]


@pytest.fixture
def waiter() -> Iterator[NewWaiter]:
    """Starts a process that joins the queue, and never releases the lock once it has it."""

    def start(client: fencedlock.Client, url: str, hold: str) -> subprocess.Popen[bytes]:
        before = len(client.inspect("x").waiters)
        command = [sys.executable, "-c", WAITER, url, HOLDS[hold]]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))
        stack.callback(process.kill)
        eventually(lambda: len(client.inspect("x").waiters) > before)
        return process

    with ExitStack() as stack:
        yield start


def next_holder(client: fencedlock.Client) -> str:
    """Wait until another process holds the lock, and return its host, process id and thread."""
    while True:
        with suppress(fencedlock.BackendUnavailableError):
            holder: str = eventually(lambda: client.inspect("x").holder)
            if f"/{os.getpid()}/" not in holder:
                return holder


@pytest.mark.parametrize("hold", HOLDS)
@pytest.mark.parametrize("topology", ["address", "sentinel", "cluster", "slot"])
@pytest.mark.expensive(cases=3)
def test_a_waiter_that_reconnects_late_keeps_its_turn(
    topology: str, hold: str, request: pytest.FixtureRequest, connect: Connect, waiter: NewWaiter
) -> None:
    service: Service = request.getfixturevalue(topology)
    client = connect(service.url)
    with eval(HOLDS[hold]):
        first = waiter(client, service.url, hold)
        waiter(client, service.url, hold)
        first.send_signal(signal.SIGSTOP)
        stopped_at = time.monotonic()
        switched_at = service.fail_over() or stopped_at
    first.send_signal(signal.SIGCONT)
    holder = next_holder(client)
    now = time.monotonic()
    # A machine that is this slow has made the first waiter miss its turn, or lose its place.
    is_too_late = now - switched_at > RECONNECT_SECONDS or now - stopped_at > 6
    assert f"/{first.pid}/" in holder or is_too_late


@pytest.mark.parametrize("hold", HOLDS)
@pytest.mark.parametrize("topology", ["address", "slot"])
def test_dead_waiters_are_skipped_before_their_places_expire(
    topology: str, hold: str, request: pytest.FixtureRequest, connect: Connect, waiter: NewWaiter
) -> None:
    service: Service = request.getfixturevalue(topology)
    client = connect(service.url)
    with eval(HOLDS[hold]):
        *dead, living = [waiter(client, service.url, hold) for _ in range(3)]
        for process in dead:
            process.kill()
        service.fail_over()
    assert f"/{living.pid}/" in next_holder(client)
    assert client.inspect("x").waiters, "the places of the dead had to expire"
