"""Concurrent calls do not share a gRPC channel, and callers never delay a renewal."""

import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import psutil
import pytest
import trustme

import fencedlock
from fencedlock._backends.etcd.leasing import lease_calls
from fencedlock._backends.etcd.transport import channels, etcd3_clients
from fencedlock._backends.etcd.transport.attempts import Attempt
from fencedlock._backends.etcd.transport.channels import CALLER_CHANNELS, MAX_CHANNELS, Channel
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.etcd3_clients import CONCURRENT_CALLS, Etcd3Connections
from fencedlock._backends.etcd.transport.methods import LEASE_KEEP_ALIVE, RANGE, Method
from fencedlock._backends.etcd.transport.mutexes import SingleFlight
from fencedlock._backends.etcd.transport.settings import Settings
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._transport.failures import as_final, deadline_of, is_final
from tests.backends.etcd.calls import calls_in_progress, used_channel
from tests.backends.etcd.internals import grant_lease, session_of
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewContender, NewEtcd
from tests.support.proxy import Proxy
from tests.support.servers import free_port
from tests.support.tls_servers import TLSServers
from tests.support.waiting import eventually, queue_up

pytestmark = pytest.mark.usefixtures("no_probes")


@pytest.fixture
def connections(backend: EtcdServer) -> Iterator[Connections]:
    with closing(backend.connections()) as made:
        yield made


@pytest.fixture
def certificates(own_server: NewEtcd, tmp_path: Path) -> TLSServers:
    return TLSServers(own_server, tmp_path, ExitStack())


@pytest.fixture
def tls_server(start: NewEtcd, certificates: TLSServers) -> EtcdServer:
    return start(cert_file=str(certificates.own_file), key_file=str(certificates.own_file))


def over_tls(port: int, certificates: TLSServers) -> closing[Connections]:
    return closing(Connections(Settings((f"127.0.0.1:{port}",), True, str(certificates.ca_file))))


def count_sockets(port: int) -> int:
    return sum(each.raddr[1:] == (port,) for each in psutil.Process().net_connections())


def test_concurrent_calls_have_their_own_channels_on_one_connection(start: NewEtcd) -> None:
    server = start()
    with closing(server.connections()) as connections, closing(server.connections()) as other:
        with calls_in_progress(connections, CALLER_CHANNELS) as used:
            assert len({channel.raw for channel in used}) == CALLER_CHANNELS
            assert count_sockets(server.port) == 1
        other.run(used_channel, 60)
        assert count_sockets(server.port) == 2


def test_a_lone_caller_uses_one_channel(connections: Connections) -> None:
    assert len({connections.run(used_channel, 60).response for _ in range(5)}) == 1


def test_a_nested_call_does_not_give_back_the_outer_channel(connections: Connections) -> None:
    def with_finalizers(attempt: Attempt) -> None:
        for _ in range(2):
            assert connections.run(used_channel, 60).response is not attempt.channel

    connections.run(with_finalizers, 60)


def test_callers_do_not_join_the_channel_of_an_urgent_call(connections: Connections) -> None:
    with (
        calls_in_progress(connections, 1, is_urgent=True) as [urgent],
        calls_in_progress(connections, 50) as used,
    ):
        assert urgent not in used


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_renewals_and_keepalives_share_no_channel_with_callers(
    kind: str,
    backend: EtcdServer,
    connect: Connect,
    contender: NewContender,
    name: str,
    long_waiter_leases: None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = connect(backend.url, ttl=9)
    connections = session_of(client).connections
    waiter = contender(kind, client)
    seen: list[tuple[str, Channel]] = []
    call = Attempt.call

    def record(attempt: Attempt, method: Method, request: Any) -> Any:
        if attempt.round_trips is connections.round_trips:
            seen.append((method.name, attempt.channel))
        return call(attempt, method, request)

    with ExitStack() as stack:
        for each in (name, f"{name}/2", f"{name}/3"):
            stack.enter_context(fencedlock.FairLock(each, client=client))
        queue_up(client, name, waiter)
        with calls_in_progress(connections, 50) as used, monkeypatch.context() as patch:
            patch.setattr(Attempt, "call", record)
            eventually(
                lambda: {"Range", "LeaseKeepAlive", "LeaseTimeToLive", "Txn"} <= {*dict(seen)}
            )
    assert waiter.answer()
    assert not {channel for _, channel in seen} & set(used)


def test_tls_connections_are_bounded_and_the_heartbeat_closes_idle_ones(
    tls_server: EtcdServer,
    certificates: TLSServers,
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = connect(f"etcds://{tls_server.endpoint}?ca={certificates.ca_file}")
    connections = session_of(client).connections
    with calls_in_progress(connections, 50):
        assert count_sockets(tls_server.port) == CALLER_CHANNELS
        with calls_in_progress(connections, 10, is_urgent=True):
            assert count_sockets(tls_server.port) == MAX_CHANNELS
    monkeypatch.setattr(channels, "IDLE_SECONDS", 1.0)
    with fencedlock.Lock("x", client=client):
        pass
    eventually(lambda: count_sockets(tls_server.port) == 1)
    client.close()
    eventually(lambda: count_sockets(tls_server.port) == 0)


def test_a_pool_with_slow_calls_is_not_checked_like_an_idle_one(
    connections: Connections, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check gives up the GIL, which a renewal in a process at full CPU can't afford."""
    connections.run(used_channel, 60)
    with calls_in_progress(connections, 1) as [channel]:
        monkeypatch.setattr(channels, "STALE_SECONDS", 0)
        monkeypatch.setattr(channels, "is_disconnected", lambda _: True)
        assert not channel.pool.was_cut_while_idle()
    assert channel.pool.was_cut_while_idle()


def test_a_retired_channel_is_closed_only_after_its_call(connections: Connections) -> None:
    with calls_in_progress(connections, 1) as [channel]:
        assert connections._channels.retire(channel.pool, 0)
        assert connections.maintain(now_seconds() + 3600) is not None
        assert channel.is_connected
    assert connections.maintain(now_seconds()) is None
    assert not channel.is_connected


def test_retired_channels_do_not_pile_up_without_a_heartbeat(connections: Connections) -> None:
    used = []
    for _ in range(2 * MAX_CHANNELS):
        used.append(connections.run(used_channel, 60).response)
        assert connections._channels.retire(used[-1].pool, 0)
    assert sum(channel.is_connected for channel in used) == MAX_CHANNELS


def test_a_new_tls_channel_gets_time_for_its_handshakes(
    tls_server: EtcdServer, certificates: TLSServers
) -> None:
    with closing(Proxy(tls_server.port)) as link, over_tls(link.port, certificates) as connections:
        link.round_trip_seconds = 0.3
        for _ in range(2):
            connections.run(used_channel, 60)
        with calls_in_progress(connections, 1):
            assert connections.run(used_channel, 0.1).sent == 1


def test_one_silent_tls_connection_does_not_replace_those_that_work(
    tls_server: EtcdServer, certificates: TLSServers
) -> None:
    """Behind a load balancer, each new pool would include the failed member again."""
    with (
        closing(Proxy(tls_server.port)) as link,
        over_tls(link.port, certificates) as connections,
        ThreadPoolExecutor() as threads,
    ):
        silent = connections.run(used_channel, 60).response
        link.forget()
        stuck = threads.submit(connections.run, used_channel, 4)
        eventually(lambda: silent.load)
        working = set()
        while not stuck.done():
            working.add(connections.run(used_channel, 60).response)
        assert isinstance(stuck.exception(), fencedlock.BackendUnavailableError)
        assert working == {connections.run(used_channel, 60).response}


def test_a_spare_tls_connection_is_probed_only_if_its_pool_was_idle(
    tls_server: EtcdServer, certificates: TLSServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        over_tls(tls_server.port, certificates) as connections,
        calls_in_progress(connections, 2) as [busy, spare],
    ):
        pass
    monkeypatch.setattr(channels, "STALE_SECONDS", 1)
    later = spare.activity.used_at + 20
    assert spare.may_be_stale(later)
    busy.used(later)
    assert not spare.may_be_stale(later)


def test_a_growing_pool_finds_renewed_certificates(
    tls_server: EtcdServer, certificates: TLSServers
) -> None:
    with over_tls(tls_server.port, certificates) as connections:
        connections.run(used_channel, 60)
        with calls_in_progress(connections, 1) as [old]:
            certificates.issue_certificates()  # etcd reads its files for each handshake
            new = connections.run(used_channel, 60).response
            assert new is not old
            assert new.pool is old.pool


def test_a_pool_grows_while_its_certificate_files_are_missing(
    tls_server: EtcdServer, certificates: TLSServers
) -> None:
    with (
        over_tls(tls_server.port, certificates) as connections,
        calls_in_progress(connections, 1) as [old],
    ):
        certificates.ca_file.unlink()
        assert connections.run(used_channel, 60).response is not old


@pytest.mark.parametrize("fault", ["refused", "no response", "untrusted"])
def test_a_tls_channel_that_cannot_connect_does_not_replace_those_that_work(
    fault: str, tls_server: EtcdServer, certificates: TLSServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "FULL_SECONDS", 600)
    with (
        closing(Proxy(tls_server.port)) as link,
        over_tls(link.port, certificates) as connections,
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        working = connections.run(used_channel, 60).response
        old_enough_at = working.pool.created_at + connections.round_trips.connect_seconds
        eventually(lambda: now_seconds() > old_enough_at)
        if fault == "untrusted":
            trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
                certificates.own_file
            )
        else:
            link.switch(silent.getsockname()[1] if fault == "no response" else free_port())
        with calls_in_progress(connections, 1), calls_in_progress(connections, 4) as used:
            assert used == [working] * 4
        assert working.pool.channels == [working]


def test_a_fork_closes_all_channels_and_both_processes_open_new_ones(
    connections: Connections,
) -> None:
    with calls_in_progress(connections, 8) as used:
        pass
    child = os.fork()
    if child == 0:
        status = 1
        try:
            connections.forget()
            with calls_in_progress(connections, 8) as own:
                status = len(set(own)) != 8
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert not any(channel.is_connected for channel in used)
    with calls_in_progress(connections, 8) as own:
        assert len(set(own)) == 8


@pytest.mark.parametrize("event", ["replaced pool", "fork"])
def test_a_renewal_is_sent_on_the_channel_of_its_read(
    event: str, backend: EtcdServer, connections: Connections, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease_id = grant_lease(backend, 600)
    answered: list[tuple[Method, Channel]] = []
    call = Attempt.call

    def disturb(attempt: Attempt, method: Method, request: Any) -> Any:
        response = call(attempt, method, request)
        if attempt.round_trips is connections.round_trips:
            answered.append((method, attempt.channel))
            if len(answered) == 1 and event == "fork":
                connections.before_fork()
                connections.after_fork_in_parent()
            elif len(answered) == 1:
                assert connections._channels.retire(attempt.channel.pool, 0)
        return response

    monkeypatch.setattr(Attempt, "call", disturb)
    assert lease_calls.keep_alive(connections, lease_id, 0, b"x", 60).seconds == 600
    channel = answered[-1][1]
    assert answered[-3:] == [
        (each, channel) for each in (LEASE_KEEP_ALIVE, RANGE, LEASE_KEEP_ALIVE)
    ]
    assert len(answered) == (5 if event == "fork" else 3)


def test_renewals_go_first_on_the_only_channel_of_an_etcd3_client(
    backend: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd3_clients, "CALLS_PER_SECOND", 0)  # A busy machine is like a slow link.
    monkeypatch.setattr(etcd3_clients, "SLOW_WAKEUP_SECONDS", 600)
    lease_id = grant_lease(backend, 600)
    with grpc.insecure_channel(backend.endpoint) as channel, ThreadPoolExecutor() as threads:
        etcd = SimpleNamespace(channel=channel, timeout=None, metadata=None)
        connections = Etcd3Connections(etcd, os.getpid())
        with calls_in_progress(connections, CONCURRENT_CALLS):
            patient = threads.submit(connections.run, used_channel, 60)
            with pytest.raises(fencedlock.BackendUnavailableError, match="was not sent"):
                connections.run(used_channel, 0.1)
            assert lease_calls.keep_alive(connections, lease_id, 0, b"x", 60).seconds == 600
            assert not patient.done()
        assert patient.result().response.raw is channel
        monkeypatch.setattr(etcd3_clients, "SLOW_WAKEUP_SECONDS", -1)  # as in a saturated process
        monkeypatch.setattr(etcd3_clients, "SATURATED_SECONDS", 600)
        with (
            calls_in_progress(connections, 1),
            pytest.raises(fencedlock.BackendUnavailableError, match="was not sent"),
        ):
            connections.run(used_channel, 0.1)
        connections.close()


def test_a_distant_etcd3_client_has_more_calls_in_progress(backend: EtcdServer) -> None:
    with (
        closing(Proxy(backend.port)) as link,
        grpc.insecure_channel(f"127.0.0.1:{link.port}") as channel,
    ):
        link.round_trip_seconds = 0.2
        etcd = SimpleNamespace(channel=channel, timeout=None, metadata=None)
        with closing(Etcd3Connections(etcd, os.getpid())) as connections:
            connections.run(used_channel, 60)
            with calls_in_progress(connections, 30) as used:
                assert len(used) == 30


def test_threads_that_wait_for_one_request_do_not_pass_one_at_a_time() -> None:
    flight = SingleFlight(make_mutex(), "the test")
    results: list[str] = []
    all_find_it = threading.Barrier(7)
    have_looked = set()

    def find() -> str | None:
        have_looked.add(threading.get_ident())
        if not results:
            return None
        all_find_it.wait(60)
        return results[0]

    def request() -> str:
        eventually(lambda: len(have_looked) == 8)
        results.append("lease")
        return results[0]

    with ThreadPoolExecutor(8) as threads:
        assert (
            list(threads.map(lambda _: flight.obtain(find, request, 60), range(8))) == ["lease"] * 8
        )
    assert len(results) == 1


def test_a_caller_whose_earlier_steps_have_used_its_time_has_not_woken_late() -> None:
    flight = SingleFlight(make_mutex(), "the test")
    began_at = now_seconds()

    def ask_in_another_thread() -> BaseException | None:
        with ThreadPoolExecutor() as threads:
            return threads.submit(flight.obtain, lambda: None, lambda: None, -60).exception()

    error = flight.obtain(lambda: None, ask_in_another_thread, 60)
    assert isinstance(error, fencedlock.BackendUnavailableError)
    assert deadline_of(error) >= began_at


@pytest.mark.parametrize("failure", ["refused", "timed out"])
def test_waiting_threads_share_a_failure_unless_it_is_a_timeout(
    failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In an outage, each of many threads would otherwise try in turn, and wake all the others."""
    monkeypatch.setattr("fencedlock._backends.etcd.transport.mutexes.SLICE_SECONDS", 60)
    flight = SingleFlight(make_mutex(), "the test")
    others: list[Future[str]] = []

    def fail() -> str:
        others.append(threads.submit(flight.obtain, lambda: None, lambda: "lease", 60))
        eventually(lambda: any(each.ended._sleepers for each in flight._waiters))
        raise as_final(fencedlock.BackendUnavailableError(failure))

    with ThreadPoolExecutor() as threads, pytest.raises(fencedlock.BackendUnavailableError):
        flight.obtain(lambda: None, fail, 600 if failure == "refused" else 0)
    if failure == "refused":
        assert str(others[0].exception()) == failure
        assert is_final(others[0].exception())
    else:
        assert others[0].result() == "lease"
