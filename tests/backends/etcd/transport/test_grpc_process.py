"""``grpc_process``: adapters for gRPC's private API, and the wait for its threads before a fork."""

import socket
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import grpc
import pytest

from fencedlock._backends.etcd.transport import grpc_process
from fencedlock._backends.etcd.transport.etcd3_clients import endpoint_of
from fencedlock._backends.etcd.transport.methods import STATUS
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import NewEtcd
from tests.support.programs import ROOT


class TestInstalledGrpc:
    """If one of these tests fails, a release of gRPC has dropped a name, and a fallback is used."""

    def test_a_channel_reports_whether_it_is_connected(self, etcd_server: EtcdServer) -> None:
        with grpc.insecure_channel(
            etcd_server.endpoint, [("grpc.use_local_subchannel_pool", 1)]
        ) as channel:
            assert grpc_process.is_disconnected(channel)
            status: grpc.UnaryUnaryMultiCallable[bytes, bytes]
            status = channel.unary_unary(STATUS.path, None, None)
            status(b"", timeout=30)
            assert not grpc_process.is_disconnected(channel)

    def test_the_lazy_modules_and_the_flag_for_gevent_exist(self) -> None:
        grpc_process.load_grpc()
        assert set(grpc_process._LAZY_MODULES) <= set(sys.modules)
        assert sys.modules["grpc._cython.cygrpc"].g_gevent_activated is False


class TestFallbacks:
    def test_a_channel_of_an_unknown_class_counts_as_connected(self) -> None:
        assert not grpc_process.is_disconnected(object())

    def test_grpc_is_loaded_without_its_private_modules(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for name in grpc_process._LAZY_MODULES:
            monkeypatch.setitem(sys.modules, name, None)
        assert grpc_process.load_grpc() is grpc

    def test_gevent_is_initialized_without_the_flag(self, monkeypatch: pytest.MonkeyPatch) -> None:
        integration = mock.Mock()
        monkeypatch.setitem(sys.modules, "grpc._cython.cygrpc", None)
        monkeypatch.setitem(sys.modules, "grpc.experimental.gevent", integration)
        grpc_process._init_gevent()
        integration.init_gevent.assert_called_once_with()

    def test_an_etcd3_client_needs_no_private_url(self) -> None:
        assert endpoint_of(SimpleNamespace(_url="h:2379")) == "h:2379"
        assert endpoint_of(object()) == "etcd3's endpoint"


def run_in_new_process(program: str, *arguments: str) -> None:
    """Run a program in a process in which no other test has left gRPC running."""
    subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program, *arguments],
        cwd=ROOT,
        check=True,
        timeout=60,
    )


INTERRUPTED_CALL = """
import os, signal, sys, time
import fencedlock
from fencedlock._backends.etcd.transport import grpc_process

grpc_process.core._shutdown_seconds = 600  # the test times out if the fork waits in vain
client = fencedlock.connect(sys.argv[1], socket_timeout=30)
client.ping()
signal.signal(signal.SIGALRM, signal.default_int_handler)
server_pid = int(sys.argv[2])
os.kill(server_pid, signal.SIGSTOP)
time.sleep(0.2)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    while True:
        client.ping()
except KeyboardInterrupt:
    os.kill(server_pid, signal.SIGCONT)
"""

FORK = """
child = os.fork()
if not child:
    os._exit(0 if fencedlock.RLock("child", client=client).acquire(timeout=20) else 1)
assert os.waitpid(child, 0)[1] == 0
assert fencedlock.RLock("parent", client=client).acquire(timeout=20)
"""

OTHER_USES_OF_GRPC = {
    "channel": "other = grpc.insecure_channel(sys.argv[1].removeprefix('etcd://'))",
    "server": "other = grpc.server(ThreadPoolExecutor())",
    "asyncio channel": "other = grpc.aio.insecure_channel(sys.argv[1].removeprefix('etcd://'))",
    "asyncio server": "other = grpc.aio.server()",
}

FORK_BESIDE_OTHER_CODE = """
import asyncio, os, sys
from concurrent.futures import ThreadPoolExecutor
import grpc
import fencedlock
from fencedlock._backends.etcd.transport import grpc_process

asyncio.set_event_loop(asyncio.new_event_loop())
grpc_process.core._shutdown_seconds = 600  # the test times out if the fork waits in vain
client = fencedlock.connect(sys.argv[1], socket_timeout=30)
client.ping()
{use}
grpc_process.core.before_fork()
assert grpc_process._grpc_is_alive()
grpc_process.core.after_fork_in_parent()
assert fencedlock.RLock("parent", client=client).acquire(timeout=20)
"""

CLOSED_CHANNEL = """
import grpc
from fencedlock._backends.etcd.transport import grpc_process

channel = grpc.insecure_channel("127.0.0.1:1")
assert grpc_process._is_used_by_other_code()
channel.close()
assert not grpc_process._is_used_by_other_code()
"""

CONNECT_TO_A_SILENT_SERVER = """
other = fencedlock.connect(sys.argv[3], socket_timeout=0.1)
try:
    fencedlock.RLock("x", client=other).acquire(False)
except fencedlock.BackendUnavailableError:
    pass
grpc_process.core._shutdown_seconds = 1
began_at = time.monotonic()
grpc_process.core.before_fork()
assert time.monotonic() - began_at >= 1
"""

CLOSED_PROXY = """
import gc, sys, time
import fencedlock
from fencedlock._backends.etcd.transport import grpc_process
from tests.support.etcd_proxy import EtcdProxy

gc.disable()
proxy = EtcdProxy(sys.argv[1])
with fencedlock.connect(proxy.url) as client, fencedlock.RLock("closed proxy", client=client):
    assert not fencedlock.Lock("closed proxy", client=client).acquire(timeout=0.1)
proxy.close()
give_up_at = time.monotonic() + 20
while grpc_process._grpc_is_alive():
    assert time.monotonic() < give_up_at
    time.sleep(0.01)
"""


@pytest.mark.skipif(not grpc_process.TASKS.exists(), reason="only Linux lists the threads of gRPC")
class TestWaitBeforeFork:
    def test_a_fork_does_not_stall_after_an_interrupted_call(self, start: NewEtcd) -> None:
        """The call must not leak, because gRPC's threads would then never exit."""
        server = start()
        assert server.process is not None
        run_in_new_process(INTERRUPTED_CALL + FORK, server.url, str(server.process.pid))

    @pytest.mark.parametrize("use", OTHER_USES_OF_GRPC)
    def test_a_fork_does_not_stall_if_other_code_uses_grpc(
        self, etcd_server: EtcdServer, use: str
    ) -> None:
        program = FORK_BESIDE_OTHER_CODE.format(use=OTHER_USES_OF_GRPC[use])
        run_in_new_process(program, etcd_server.url)

    def test_a_closed_channel_does_not_shorten_the_wait(self) -> None:
        run_in_new_process(CLOSED_CHANNEL)

    def test_a_fork_still_waits_for_an_attempt_to_connect(self, start: NewEtcd) -> None:
        server = start()
        assert server.process is not None
        with socket.create_server(("127.0.0.1", 0)) as silent:
            run_in_new_process(
                INTERRUPTED_CALL + CONNECT_TO_A_SILENT_SERVER,
                server.url,
                str(server.process.pid),
                f"etcd://127.0.0.1:{silent.getsockname()[1]}",
            )

    def test_a_closed_proxy_does_not_keep_grpc_running(self, etcd_server: EtcdServer) -> None:
        """Otherwise it would stall a fork in a later test of the same worker."""
        run_in_new_process(CLOSED_PROXY, etcd_server.endpoint)


def test_a_fork_waits_for_grpc_even_if_no_channel_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Further forks do not wait again, because each wait holds back the renewals of leases."""
    core = grpc_process.Core()
    waits = []
    monkeypatch.setattr(core, "_wait_for_shutdown", lambda: waits.append(True))
    core.before_fork()
    assert not waits
    core.use()
    core.before_fork()
    core.before_fork()
    assert len(waits) == 1
