"""The servers of the test suite: the ports that they get, and the report after a crash."""

import signal
import socket
import subprocess
import sys

import pytest

from tests.support.fixture_types import NewEtcd
from tests.support.programs import ROOT
from tests.support.servers import describe_server, free_port


@pytest.fixture(params=["etcd", "etcd35"])
def start(request: pytest.FixtureRequest, own_server: NewEtcd) -> NewEtcd:
    return lambda: own_server(request.param)


def test_two_processes_never_get_the_same_port() -> None:
    ours = {free_port() for _ in range(2000)}
    code = "from tests.support.servers import *; print(*{free_port() for _ in range(2000)})"
    theirs = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT).split()
    assert ours.isdisjoint(map(int, theirs))


def test_a_port_that_is_in_use_is_not_handed_out_again() -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        assert port not in {free_port() for _ in range(2000)}


def test_a_restart_keeps_a_port_that_is_taken_for_a_moment(
    start: NewEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the server moved to another port, its clients would be refused from then on."""
    server = start()
    port = server.port
    server.kill()
    with socket.create_server(("127.0.0.1", port)) as intruder:
        kill = server.kill

        def kill_and_free_the_port() -> None:
            kill()
            intruder.close()

        monkeypatch.setattr(server, "kill", kill_and_free_the_port)
        server.start()
    assert server.port == port


def test_the_report_of_a_failed_test_shows_why_a_server_crashed(start: NewEtcd) -> None:
    """Go prints the reason first, and then hundreds of lines of stack traces."""
    server = start()
    log = server.folder / "log"
    assert "is still running" in describe_server(log)
    assert isinstance(server.process, subprocess.Popen)
    server.process.send_signal(signal.SIGABRT)
    server.process.wait()
    report = describe_server(log)
    assert f"has exited with status {server.process.returncode}" in report
    assert "SIGABRT: abort" in report
