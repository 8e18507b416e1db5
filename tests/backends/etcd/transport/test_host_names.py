"""A host name may have several addresses, and they may change."""

import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import trustme

import fencedlock
from fencedlock._backends.etcd.transport.channels import STALE_SECONDS
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.settings import Settings
from fencedlock._platform.clock import now_seconds
from tests.backends.etcd.calls import calls_in_progress, used_channel
from tests.support.etcd_proxy import EtcdProxy
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewEtcd
from tests.support.proxy import LOSE
from tests.support.servers import free_port
from tests.support.waiting import eventually

NAME = "etcd.test"


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of ``NAME``. While there are none, its lookup fails."""
    addresses: list[str] = []
    getaddrinfo = socket.getaddrinfo

    def look_up(host: Any, *arguments: Any, **options: Any) -> Any:
        if host not in (NAME, NAME.encode()):
            return getaddrinfo(host, *arguments, **options)
        if not addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [found for each in addresses for found in getaddrinfo(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(
        "fencedlock._backends.etcd.transport.routes.REFRESH_SECONDS", 2
    )  # a busy machine
    return addresses


@pytest.fixture
def members(backend: EtcdServer, dns: list[str]) -> Iterator[list[EtcdProxy]]:
    """Three ways to one server, which have the same port and different addresses."""
    if sys.platform == "darwin":
        pytest.skip("macOS has only one loopback address")
    port = free_port()
    dns += ["127.0.0.4", "127.0.0.5", "127.0.0.6"]
    with ExitStack() as stack:
        yield [
            stack.enter_context(closing(EtcdProxy(backend.endpoint, f"{each}:{port}")))
            for each in dns
        ]


def wait_until_replaceable(connections: Connections) -> None:
    until = now_seconds() + connections.round_trips.connect_seconds
    eventually(lambda: now_seconds() > until)


@pytest.mark.parametrize("unreachable", [[], ["::1"]], ids=["IPv4", "also IPv6"])
def test_a_lock_is_renewed_at_another_address_if_members_stop_responding(
    unreachable: list[str], members: list[EtcdProxy], dns: list[str], connect: Connect, name: str
) -> None:
    dns[:0] = unreachable
    lock = fencedlock.Lock(
        name, client=connect(f"etcd://{NAME}:{members[0].port}", ttl=18, socket_timeout=1)
    )
    with lock:
        for member in members[:2]:
            member.rule = lambda _: LOSE
        eventually(lambda: members[2].requests or lock.lost.is_set())
        eventually(lambda: lock.remaining() > 15)


def test_all_channels_of_a_pool_go_to_one_member(
    members: list[EtcdProxy], dns: list[str], no_probes: None
) -> None:
    with closing(Connections(Settings((f"{NAME}:{members[0].port}",)))) as connections:
        connections.run(used_channel, 60)
        dns.reverse()
        with calls_in_progress(connections, 8):
            assert sorted(len(member.requests) for member in members) == [0, 0, 9]


def test_a_call_follows_a_server_to_its_new_address(
    members: list[EtcdProxy], dns: list[str]
) -> None:
    old, new, _ = dns
    dns[:] = [old]
    with closing(Connections(Settings((f"{NAME}:{members[0].port}",)))) as connections:
        connections.run(used_channel, 60)
        members[0].close()
        dns[:] = [new]
        eventually(connections.was_disconnected)
        wait_until_replaceable(connections)
        connections.run(used_channel, 60)
    assert members[1].requests


def test_an_idle_client_does_not_reconnect_to_an_address_that_another_etcd_has_taken(
    backend: EtcdServer, members: list[EtcdProxy], dns: list[str]
) -> None:
    old, new, _ = dns
    dns[:] = [old]
    port = members[0].port
    with closing(Connections(Settings((f"{NAME}:{port}",)))) as connections:
        channel = connections.run(used_channel, 60).response
        members[0].close()
        dns[:] = [new]
        with closing(EtcdProxy(backend.endpoint, f"{old}:{port}")) as stranger:
            eventually(
                lambda: now_seconds() > channel.lent_at + STALE_SECONDS and not channel.is_connected
            )
            connections.run(used_channel, 60)
    assert members[1].requests
    assert not stranger.requests


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_a_client_that_has_connected_does_not_need_dns(
    fault: str, backend: EtcdServer, dns: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    dns.append("127.0.0.1")
    is_over = threading.Event()
    with closing(Connections(Settings((f"{NAME}:{backend.port}",)))) as connections:
        pool = connections.run(used_channel, 60).response.pool
        dns.clear()
        if fault == "hangs":
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: is_over.wait(120) and [])
        with calls_in_progress(connections, 4) as used:
            assert len(set(used)) == 4
        connections._channels.retire(pool, 0)
        assert connections.run(used_channel, 60).response.pool is not pool
        is_over.set()


@pytest.mark.parametrize("certified", [NAME, "127.0.0.1"])
def test_tls_verifies_the_host_name_and_not_its_address(
    certified: str, start: NewEtcd, dns: list[str], connect: Connect, tmp_path: Path
) -> None:
    dns.append("127.0.0.1")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    own = str(tmp_path / "own.pem")
    authority.issue_cert(certified).private_key_and_cert_chain_pem.write_to_path(own)
    server = start(cert_file=own, key_file=own)
    client = connect(f"etcds://{NAME}:{server.port}?ca={tmp_path / 'ca.pem'}", socket_timeout=60)
    if certified == NAME:
        assert not client.inspect("x").locked
    else:
        with pytest.raises(fencedlock.BackendUnavailableError, match="not trusted"):
            client.inspect("x")
