"""``Connections`` to etcd: requests, errors, endpoint failover, logins, TLS and forks."""

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

import fencedlock
from fencedlock import BackendError, BackendMisconfiguredError, BackendUnavailableError
from fencedlock._backends.etcd.leasing import lease_calls
from fencedlock._backends.etcd.transport import methods as wire
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.grpc_process import TASKS
from fencedlock._backends.etcd.transport.messages import CREATE, EQUAL, messages
from fencedlock._backends.etcd.transport.settings import Settings
from fencedlock._transport.failures import has_reason
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import NewContender, NewEtcd
from tests.support.servers import free_port
from tests.support.waiting import eventually

M = messages()


@pytest.fixture
def open_connection() -> Iterator[Callable[..., Connections]]:
    made: list[Connections] = []

    def make(*endpoints: str, **settings: str | bool) -> Connections:
        made.append(Connections(Settings(endpoints, **settings)))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for connection in made:
        connection.close()


def status(connection: Connections, seconds: float = 10) -> str:
    return str(connection.call(wire.STATUS, M.StatusRequest(), seconds).version)


class TestCalls:
    def test_transactions_and_leases(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        connection = open_connection(start().endpoint)
        lease = connection.call(wire.LEASE_GRANT, M.LeaseGrantRequest(TTL=60), 10)
        assert lease.TTL == 60
        create = M.TxnRequest(
            compare=[
                M.Compare(
                    result=EQUAL, target=CREATE, key=b"p/", range_end=b"p0", create_revision=0
                )
            ],
            success=[M.RequestOp(request_put=M.PutRequest(key=b"p/1", value=b"x", lease=lease.ID))],
            failure=[M.RequestOp(request_range=M.RangeRequest(key=b"p/", range_end=b"p0"))],
        )
        first, again = (connection.call(wire.TXN, create, 10) for _ in range(2))
        assert (first.succeeded, again.succeeded) == (True, False)
        (found,) = again.responses[0].response_range.kvs
        assert (found.key, found.create_revision, found.lease) == (
            b"p/1",
            first.header.revision,
            lease.ID,
        )
        assert lease_calls.keep_alive(connection, lease.ID, 0, b"p/", 10).seconds == 60
        assert lease_calls.keys_of(connection, lease.ID, b"p/", 10) == {b"p/1"}
        assert lease_calls.keep_alive(connection, 12345, 0, b"p/", 10).seconds == 0
        assert lease_calls.keys_of(connection, 12345, b"p/", 10) == set()
        connection.call(wire.LEASE_REVOKE, M.LeaseRevokeRequest(ID=lease.ID), 10)
        assert connection.call(wire.RANGE, M.RangeRequest(key=b"p/1"), 10).count == 0

    def test_grpc_errors_are_translated_to_backend_errors(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        connection = open_connection(start().endpoint)
        with pytest.raises(BackendError, match="requested lease not found") as gone:
            connection.call(wire.LEASE_REVOKE, M.LeaseRevokeRequest(ID=77), 10)
        assert has_reason(gone.value, "lease gone")
        with pytest.raises(BackendError, match="key is not provided"):
            connection.call(wire.PUT, M.PutRequest(key=b""), 10)
        connection.close()
        with pytest.raises(BackendUnavailableError, match="closed"):
            status(connection)

    def test_a_watch_receives_put_events(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        connection = open_connection(start().endpoint)
        done = threading.Event()

        def requests() -> Iterator[object]:
            yield M.WatchRequest(
                create_request=M.WatchCreateRequest(key=b"w/", range_end=b"w0", watch_id=5)
            )
            done.wait(20)

        with connection.stream(wire.WATCH, requests()) as stream:
            created = next(stream)
            assert (created.created, created.watch_id) == (True, 5)
            connection.call(wire.PUT, M.PutRequest(key=b"w/1", value=b"x"), 10)
            (event,) = next(stream).events
            assert (event.type, event.kv.key) == (0, b"w/1")
        done.set()


class TestEndpoints:
    def test_a_call_switches_from_a_dead_endpoint_to_the_next(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        connection = open_connection(f"127.0.0.1:{free_port()}", start().endpoint)
        assert status(connection).startswith("3.")
        assert connection._index == 1

    def test_a_frozen_endpoint_is_skipped_within_the_timeout(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        frozen, alive = start(), start()
        connection = open_connection(frozen.endpoint, alive.endpoint)
        assert status(connection)
        frozen.freeze()
        assert status(connection, 2)
        assert connection._index == 1

    def test_calls_time_out_while_all_endpoints_are_down_and_then_recover(
        self, start: NewEtcd, open_connection: Callable[..., Connections]
    ) -> None:
        server = start()
        connection = open_connection(server.endpoint, f"127.0.0.1:{free_port()}")
        assert status(connection)
        server.kill()
        began = time.monotonic()
        with pytest.raises(BackendUnavailableError, match="did not respond"):
            status(connection, 1)
        assert time.monotonic() - began < 10
        server.start()
        give_up_at = time.monotonic() + 60
        while True:
            try:
                assert status(connection, 1)
                break
            except BackendUnavailableError:
                assert time.monotonic() < give_up_at


class TestUsers:
    def test_login_succeeds_and_an_expired_auth_token_is_refreshed(
        self, guarded: EtcdServer, open_connection: Callable[..., Connections]
    ) -> None:
        connection = open_connection(guarded.endpoint, user="root", password="sesame")
        connection.call(wire.PUT, M.PutRequest(key=b"a", value=b"1"), 10)
        first = connection._login.token
        connection._login.token = "expired"
        connection.call(wire.PUT, M.PutRequest(key=b"a", value=b"2"), 10)
        assert connection._login.token not in (first, "expired", None)
        # Adding a user changes the revision of etcd's auth store.
        guarded.ctl("user", "add", "new:new", user="root:sesame")
        connection.call(wire.PUT, M.PutRequest(key=b"a", value=b"3"), 10)

    def test_missing_wrong_or_unprivileged_credentials_are_rejected(
        self, guarded: EtcdServer, open_connection: Callable[..., Connections]
    ) -> None:
        put = M.PutRequest(key=b"a", value=b"1")
        with pytest.raises(BackendMisconfiguredError, match=r"etcd://user:password@host"):
            open_connection(guarded.endpoint).call(wire.PUT, put, 10)
        with pytest.raises(BackendMisconfiguredError, match="authentication failed"):
            open_connection(guarded.endpoint, user="root", password="wrong").call(wire.PUT, put, 10)
        with pytest.raises(BackendMisconfiguredError, match="permission denied"):
            open_connection(guarded.endpoint, user="joe", password="secret").call(wire.PUT, put, 10)


def test_tls_and_mutual_tls(
    start: NewEtcd, open_connection: Callable[..., Connections], tmp_path: Path
) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    for name, certificate in (
        ("server", authority.issue_cert("127.0.0.1", "localhost")),
        ("client", authority.issue_cert("joe")),
    ):
        certificate.private_key_pem.write_to_path(str(tmp_path / f"{name}.key"))
        certificate.cert_chain_pems[0].write_to_path(str(tmp_path / f"{name}.pem"))
    ca, cert, key = (str(tmp_path / name) for name in ("ca.pem", "server.pem", "server.key"))
    server = start(cert_file=cert, key_file=key, trusted_ca_file=ca, client_cert_auth="true")
    ours = {"cert": str(tmp_path / "client.pem"), "key": str(tmp_path / "client.key")}
    assert status(open_connection(server.endpoint, tls=True, ca=ca, **ours))
    assert open_connection(server.endpoint, tls=True, ca=ca, **ours).read_clock(60) is not None
    assert open_connection(server.endpoint, tls=True, **ours).read_clock(60) is None
    with pytest.raises(BackendUnavailableError):
        status(open_connection(server.endpoint, tls=True, ca=ca), 1)
    with pytest.raises(BackendUnavailableError):
        status(open_connection(server.endpoint), 1)


@pytest.mark.parametrize("parent", ["idle", "calling"])
def test_child_and_parent_can_both_send_requests_after_a_fork(
    start: NewEtcd, open_connection: Callable[..., Connections], parent: str
) -> None:
    connection = open_connection(start().endpoint)
    assert status(connection)
    stop = threading.Event()

    def call() -> None:
        while not stop.is_set():
            status(connection)

    thread = threading.Thread(target=call)
    if parent == "calling":
        thread.start()
    try:
        child = os.fork()
        if child == 0:
            ended = 1
            try:
                connection.forget()
                status(connection)
                ended = 0
            finally:
                os._exit(ended)
        assert os.waitpid(child, 0)[1] == 0
        assert status(connection)
    finally:
        stop.set()
        if parent == "calling":
            thread.join()


def test_a_fork_closes_a_channel_that_was_opened_while_it_waited(
    start: NewEtcd, open_connection: Callable[..., Connections], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fork has to wait until gRPC's threads have exited.

    Otherwise the child may hang in its first call.
    """
    connection, inside, waits = (
        open_connection(start().endpoint),
        threading.Event(),
        threading.Event(),
    )
    wait_until_empty = connection._gate.wait_until_empty

    def notify_and_wait(timeout_seconds: float) -> None:
        waits.set()
        wait_until_empty(timeout_seconds)

    def call() -> None:
        visit = object()
        connection._gate.admit(visit)
        inside.set()
        assert waits.wait(20)
        connection._channels.first(0).open(connection._grpc, 10)
        connection._gate.leave(visit, None)

    monkeypatch.setattr(connection._gate, "wait_until_empty", notify_and_wait)
    thread = threading.Thread(target=call)
    thread.start()
    assert inside.wait(20)
    connection.before_fork()
    assert connection._channels.is_empty
    connection.after_fork_in_parent()
    thread.join()
    assert status(connection)


FORK_AT_ONCE = """
import os, sys, threading
import fencedlock
client = fencedlock.connect(sys.argv[1], ttl=5)
name = f"parent {os.getpid()}"
thread = threading.Thread(target=lambda: fencedlock.RLock(name, client=client).acquire(False))
thread.start()
child = os.fork()
if not child:
    os._exit(0 if fencedlock.RLock(f"child {os.getpid()}", client=client).acquire(timeout=8) else 1)
thread.join()
sys.exit(os.waitpid(child, 0)[1])
"""


def test_a_child_that_is_forked_during_the_first_call_is_not_stuck(start: NewEtcd) -> None:
    """The fork has to wait until gRPC has been imported, or else the child hangs."""
    server = start()
    for _ in range(3):
        subprocess.run(
            [sys.executable, "-W", "ignore", "-c", FORK_AT_ONCE, server.url], check=True, timeout=30
        )


FORK_WHILE_CONNECTING = """
import sys
import fencedlock
from fencedlock._backends.etcd.transport import grpc_process
client = fencedlock.connect(sys.argv[1], socket_timeout=0.3)
try:
    fencedlock.RLock("x", client=client).acquire(False)
except fencedlock.BackendUnavailableError:
    grpc_process.core.before_fork()
    sys.exit(grpc_process._grpc_is_alive())
"""


@pytest.mark.skipif(not TASKS.exists(), reason="only Linux lists the threads of gRPC")
def test_grpc_shuts_down_before_a_fork_despite_an_unresponsive_server() -> None:
    """Otherwise the child's gRPC calls would hang."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"etcd://127.0.0.1:{silent.getsockname()[1]}"
        subprocess.run(
            [sys.executable, "-W", "ignore", "-c", FORK_WHILE_CONNECTING, url],
            check=True,
            timeout=60,
        )


def test_a_call_times_out_during_a_slow_fork(
    open_connection: Callable[..., Connections],
) -> None:
    connection = open_connection(f"127.0.0.1:{free_port()}")
    connection.before_fork()
    with pytest.raises(BackendUnavailableError, match="being forked"):
        status(connection, 0.1)


@pytest.mark.parametrize("parent", ["idle", "waiting"])
def test_forked_children_can_lock_and_release(
    parent: str, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    other, waiter = contender("process", client), contender("thread", client)
    held = f"{name}/held"
    assert other.ask("acquire", held)
    with fencedlock.RLock(name, client=client):
        pass
    if parent == "waiting":
        waiter.tell("acquire", held)
        eventually(lambda: client.inspect(held).waiters)
    for number in range(10):
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                lock = fencedlock.FairLock(f"{name}/{number % 2}", client=client)
                for _ in range(3):
                    with lock as token, lock as nested:
                        status = 0 if token == nested else 2
                if fencedlock.FairLock(held, client=client).acquire(False) or fencedlock.FairLock(
                    held, client=client
                ).acquire(timeout=0.05):
                    status = 3
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        with fencedlock.RLock(name, client=client) as token:
            assert token
    other.ask("release", held)
    if parent == "waiting":
        assert waiter.answer() is True
