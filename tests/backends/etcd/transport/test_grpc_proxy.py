"""Locks through etcd's ``grpc-proxy``, which holds back each renewal for up to half a second."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.etcd.leasing import lease_calls
from fencedlock._backends.etcd.leasing.waiter_leases import JOIN_SECONDS, RECENT_SECONDS
from fencedlock._platform.clock import now_seconds
from tests.backends.etcd.internals import session_of
from tests.support.contenders import visit
from tests.support.etcd_servers import EtcdServer, find_etcd
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import free_port, start_server
from tests.support.waiting import eventually, queue_up, reaches


@pytest.fixture
def proxy_url(etcd_server: EtcdServer, connect: Connect, tmp_path: Path) -> Iterator[str]:
    address = f"127.0.0.1:{free_port()}"
    command = [find_etcd(etcd_server.kind), "grpc-proxy", "start", f"--data-dir={tmp_path}"]
    command += [f"--endpoints={etcd_server.endpoint}", f"--listen-addr={address}"]
    command.append(f"--advertise-client-url={address}")  # Otherwise it may exit after some seconds.
    with start_server(command, tmp_path / "log") as process:
        try:
            eventually(partial(reaches, connect(f"etcd://{address}")), 60)
            yield f"etcd://{address}"
        finally:
            process.kill()


def test_locks_are_renewed_and_handed_off(
    proxy_url: str, connect: Connect, contender: NewContender, name: str
) -> None:
    with connect(proxy_url) as client, connect(proxy_url) as remote:
        other = contender("thread", remote)
        for lock in (fencedlock.FairLock(f"{name}/{number}", client=client) for number in range(2)):
            with lock:
                lock.renew()
                queue_up(client, lock.name, other)
                eventually(lambda: session_of(remote).inbox.is_open, 20)
            assert other.answer(20)
            other.ask("release", lock.name)


@pytest.mark.parametrize("age_seconds", [RECENT_SECONDS, JOIN_SECONDS], ids=["aging", "old"])
def test_a_waiter_leaves_the_renewal_of_its_lease_to_the_background(
    proxy_url: str, connect: Connect, name: str, age_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A waiter that renewed the lease itself could not take the lock during that time."""
    client, remote = connect(proxy_url), connect(proxy_url, ttl=600, socket_timeout=60)
    session = session_of(remote)
    keep_alive_once = lease_calls.keep_alive_once
    renewing_threads = set()

    def record(*arguments: Any) -> bool:
        renewing_threads.add(threading.current_thread().name)
        return keep_alive_once(*arguments)

    def wait_until_renewed() -> None:
        renewing_threads.clear()
        with ThreadPoolExecutor(1) as thread:
            with fencedlock.FairLock(name, client=client):
                waiter = thread.submit(visit, fencedlock.FairLock(name, client=remote))
                eventually(lambda: renewing_threads and session.connections._proxies)
                eventually(lambda: session.inbox.is_open)
            waiter.result(60)

    monkeypatch.setattr(lease_calls, "keep_alive_once", record)
    with client, remote:
        wait_until_renewed()
        (lease,) = session.waiter_leases._by_sender.values()
        eventually(lambda: now_seconds() > lease.renewed_at + age_seconds)
        wait_until_renewed()
    assert renewing_threads == {"fencedlock-heartbeat"}
