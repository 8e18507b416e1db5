"""Which of etcd's errors are refusals, which are outages, and which are retried at once."""

import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Condition, Event

import grpc
import pytest

import fencedlock
from fencedlock._backends.etcd.transport import connections as connections_module
from fencedlock._backends.etcd.transport.attempts import Attempt
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.first_connection import NOT_CONNECTED, advice_for
from fencedlock._backends.etcd.transport.methods import TXN
from fencedlock._backends.etcd.transport.settings import Settings
from tests.backends.etcd.elections import move_leadership
from tests.support.etcd_proxy import EtcdProxy
from tests.support.etcd_servers import EtcdCluster, EtcdServer
from tests.support.fixture_types import Connect, NewEtcd
from tests.support.servers import free_port
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("no_probes")

NOT_EXECUTED = [
    ("UNKNOWN", "raft proposal dropped"),
    ("UNKNOWN", "not a primary lessor"),
    ("UNAVAILABLE", "etcdserver: leader changed"),
]
OUTAGES = [
    ("UNKNOWN", "raft: stopped"),
    ("UNKNOWN", "lease: unknown error(etcdserver is stopping)"),
    ("UNKNOWN", "context deadline exceeded"),
    ("UNKNOWN", 'Post "http://etcd-auth:2380/leases": EOF'),  # Users choose the names of members.
    ("UNKNOWN", "dial tcp: lookup etcdserver: no such host"),
    ("UNKNOWN", "etcdserver: too many requests"),
    ("UNKNOWN", "etcdserver: request cancelled"),
    ("UNKNOWN", "etcdserver: no leader"),  # as the grpc-proxy passes it on
    ("UNKNOWN", "etcdserver: server stopped"),
    ("FAILED_PRECONDITION", "etcdserver: not leader"),
    ("FAILED_PRECONDITION", "etcdserver: not capable"),
    ("FAILED_PRECONDITION", "etcdserver: rpc not supported for learner"),
    ("UNIMPLEMENTED", "Received http2 header with status: 404"),  # from a proxy without a route
]
REFUSALS = [
    ("INVALID_ARGUMENT", "etcdserver: too many operations in txn request"),
    ("UNKNOWN", "etcdserver: too many operations in txn request"),
    ("UNKNOWN", "auth: permission denied"),
    ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded"),
    ("DATA_LOSS", "etcdserver: corrupt cluster"),
    ("UNIMPLEMENTED", "unknown service etcdserverpb.KV"),
]


@pytest.fixture
def wire(etcd_server: EtcdServer) -> Iterator[EtcdProxy]:
    with closing(etcd_server.proxy()) as proxy:
        yield proxy


@pytest.fixture
def connections(wire: EtcdProxy, etcd_server: EtcdServer) -> Iterator[Connections]:
    """Connections to the proxy, with the server itself as their second endpoint."""
    endpoints = (f"127.0.0.1:{wire.port}", etcd_server.endpoint)
    with closing(Connections(Settings(endpoints))) as made:
        yield made


@pytest.mark.parametrize(("code", "details"), NOT_EXECUTED)
def test_a_call_that_was_not_executed_is_repeated_at_the_same_member(
    code: str, details: str, wire: EtcdProxy, connections: Connections
) -> None:
    wire.errors = iter([(grpc.StatusCode[code], details)] * 3)
    assert connections.call_counted(TXN, TXN.request(), 60).sent == 1
    assert len(wire.requests) == 4


@pytest.mark.parametrize(("code", "details"), [*NOT_EXECUTED, *OUTAGES])
def test_a_member_that_keeps_failing_is_left(
    code: str,
    details: str,
    wire: EtcdProxy,
    connections: Connections,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections_module, "MAX_HAND_OVER_PAUSES", 3)
    wire.errors = itertools.repeat((grpc.StatusCode[code], details))
    assert connections.call(TXN, TXN.request(), 60).succeeded
    with (
        closing(connections.only_to(connections.endpoints[0])) as only,
        pytest.raises(fencedlock.BackendUnavailableError),
    ):
        only.call(TXN, TXN.request(), 60)


@pytest.mark.parametrize(("code", "details"), REFUSALS)
def test_a_refusal_is_not_repeated(
    code: str, details: str, wire: EtcdProxy, connections: Connections
) -> None:
    wire.errors = iter([(grpc.StatusCode[code], details)])
    with pytest.raises(fencedlock.BackendError, match=details) as caught:
        connections.call(TXN, TXN.request(), 60)
    assert not isinstance(caught.value, fencedlock.BackendUnavailableError)


@pytest.mark.parametrize("host", ["db", "refused", "unreachable", "http1", "ALPN"])
def test_the_host_name_does_not_change_the_advice_for_a_certificate(host: str) -> None:
    details = f"{NOT_CONNECTED}; last error: Peer name {host} is not in peer certificate"
    assert "certificate is not trusted" in advice_for(details, uses_tls=True)


def test_no_call_with_a_timeout_fails_while_the_leadership_moves(
    cluster: EtcdCluster, connect: Connect
) -> None:
    turns: list[str] = []

    def work(client: fencedlock.Client, name: str, is_over: Event) -> None:
        while not is_over.is_set():
            with fencedlock.Lock(name, client=client).within(60):
                turns.append(name)

    for _ in range(3):
        leader = cluster.leader()
        members = sorted(cluster.members, key=lambda each: each is not leader)
        client = connect("etcd://" + ",".join(each.endpoint for each in members), ttl=60)
        is_over = Event()
        turns.clear()
        with ThreadPoolExecutor() as threads:
            workers = [threads.submit(work, client, f"x{each}", is_over) for each in range(4)]
            try:
                eventually(lambda: turns)
                move_leadership(cluster)
            finally:
                is_over.set()
        for worker in workers:
            worker.result()


def test_a_learner_in_the_url_is_skipped(
    server_kind: str, own_server: NewEtcd, connect: Connect, tmp_path: Path
) -> None:
    """A new member is added as a learner, which serves no transactions until it is promoted."""
    voter = own_server(server_kind)
    peer_port = free_port()
    peers = [f"http://127.0.0.1:{port}" for port in (voter.peer_port, peer_port)]
    voter.ctl("member", "add", "new", "--learner", f"--peer-urls={peers[1]}")
    both = f"default={peers[0]},new={peers[1]}"
    learner = EtcdServer(
        tmp_path, server_kind, name="new", initial_cluster=both, initial_cluster_state="existing"
    )
    learner.peer_port = peer_port
    learner.start()
    try:
        eventually(lambda: b"ready to serve client requests" in (tmp_path / "log").read_bytes())
        client = connect(f"etcd://{learner.endpoint},{voter.endpoint}")
        with fencedlock.Lock("x", client=client).within(60):
            assert client.inspect("x").locked
    finally:
        learner.kill()


def test_a_404_from_a_server_that_has_never_worked_points_to_the_address(
    wire: EtcdProxy, connect: Connect
) -> None:
    no_route = (grpc.StatusCode.UNIMPLEMENTED, "Received http2 header with status: 404")
    wire.errors = itertools.repeat(no_route)
    lock = fencedlock.Lock("x", client=connect(wire.url, outage_timeout=600))
    with pytest.raises(fencedlock.BackendUnavailableError, match="check the address"):
        lock.acquire()


def test_a_member_that_has_just_failed_is_not_called_untried(
    wire: EtcdProxy, connect: Connect
) -> None:
    dead = f"127.0.0.1:{free_port()}"
    client = connect(f"etcd://{dead},127.0.0.1:{wire.port}")
    client.ping()
    wire.errors = itertools.repeat((grpc.StatusCode.UNAVAILABLE, "gone"))
    with pytest.raises(fencedlock.BackendUnavailableError, match=f"{dead} last failed"):
        client._state.backend.ping(0.0)  # There is no time to try the other member.


def test_a_memory_error_in_grpc_abandons_the_channel(
    etcd_server: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC may have kept the mutex of the channel, which would block the heartbeat forever."""
    channels = []

    class FailingCondition(Condition):
        def __exit__(self, *_: object) -> None:
            raise MemoryError

    mutex = FailingCondition()

    def fail(attempt: Attempt) -> None:
        channels.append(attempt.channel)
        with mutex:
            pass

    with closing(etcd_server.connections()) as connections:
        with pytest.raises(MemoryError):
            connections.run(fail, 60)
        assert mutex.acquire(blocking=False)
        with closing(channels[0].raw):
            monkeypatch.setattr(channels[0], "_opened", None)  # Any further use of it fails.
            assert connections.was_disconnected()
            assert connections.run(lambda attempt: attempt.channel, 60).response is not channels[0]
            connections.close()
