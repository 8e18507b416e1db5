"""The etcd servers of this test suite: what happens if one crashes or its port is taken."""

from __future__ import annotations

import signal
import socket
import subprocess

import pytest

from tests.support.fixture_types import NewEtcd
from tests.support.servers import describe_server

pytestmark = pytest.mark.slow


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
