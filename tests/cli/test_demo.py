"""``fencedlock demo``: its output, its errors and the cleanup of its workers."""

import re
import signal
import subprocess
import sys
from contextlib import closing
from multiprocessing.context import SpawnProcess
from typing import Any

import psutil
import pytest

import fencedlock
from fencedlock._cli.demo import UPDATES, Account
from fencedlock._cli.main import main
from tests.support.fixture_types import NewRedis
from tests.support.servers import LockServer, RedisServer, free_port
from tests.support.waiting import eventually


def demo(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "fencedlock", "demo", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=110)


def status(process: psutil.Process) -> str:
    try:
        return str(process.status())
    except psutil.NoSuchProcess:
        return "gone"


def counts(output: str) -> tuple[int, int]:
    """Return how many updates were written, and how many the account has."""
    found = re.search(r"(?m)^(\d+) updates were written, and the balance is (\d+)", output)
    assert found, output
    return int(found[1]), int(found[2])


def test_with_tokens_no_update_is_lost_and_the_stale_write_is_refused(backend: LockServer) -> None:
    done = demo("--url", backend.url)
    assert done.returncode == 0, done.stdout + done.stderr
    written, balance = counts(done.stdout)
    assert written == balance >= 3 * UPDATES
    assert "the account refuses its old token" in done.stdout
    assert "No update was lost" in done.stdout
    with fencedlock.connect(backend.url) as client:
        assert list(client.locks("demo/")) == []


def test_the_unsafe_option_reports_lost_updates(server: RedisServer) -> None:
    done = demo("--url", server.url, "--unsafe")
    assert done.returncode == 0, done.stdout + done.stderr
    written, balance = counts(done.stdout)
    assert written - balance >= 2 * UPDATES, "all that was written since a holder was frozen"
    assert f"{written - balance} updates were lost" in done.stdout


def test_the_demo_succeeds_if_workers_start_late(
    server: RedisServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each worker starts when the earlier ones have made many updates."""
    start = SpawnProcess.start

    def start_late(process: Any) -> None:
        path = process._args[3]
        start(process)
        with closing(Account(path, check_tokens=False)) as account:
            before = account.balance()
            eventually(lambda: account.balance() > before + 2 * UPDATES, timeout=60)

    monkeypatch.setattr(SpawnProcess, "start", start_late)
    assert main(["demo", "--url", server.url]) == 0
    assert "the account refuses its old token" in capsys.readouterr().out


def test_an_unreachable_server_or_invalid_url_exits_with_status_2(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._cli.demo.OUTAGE_SECONDS", 0.3)
    assert main(["demo", "--url", f"redis://127.0.0.1:{free_port()}/0"]) == 2
    assert "can't connect" in capsys.readouterr().err
    assert main(["demo", "--url", "nonsense://x"]) == 2
    assert "unknown URL scheme" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGINT])
def test_no_worker_is_left_after_a_signal_ends_the_demo(server: RedisServer, number: int) -> None:
    if number == signal.SIGKILL and not sys.platform.startswith("linux"):
        pytest.skip("needs Linux's parent-death signal")
    command = [sys.executable, "-m", "fencedlock", "demo", "--url", server.url]
    # If this process ignored the signal, the child would ignore it too.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        signal.signal(signal.SIGINT, before)
        assert process.stdout is not None
        eventually(lambda: "is frozen" in (process.stdout or sys.stdin).readline())
        workers = psutil.Process(process.pid).children()
        eventually(lambda: any(status(worker) == psutil.STATUS_STOPPED for worker in workers))
        process.send_signal(number)
        _, errors = process.communicate(timeout=60)
    eventually(lambda: all(status(worker) in ("gone", psutil.STATUS_ZOMBIE) for worker in workers))
    assert "Traceback" not in errors


def test_a_killed_server_is_reported_without_a_traceback(own_server: NewRedis) -> None:
    server = own_server()
    command = [sys.executable, "-m", "fencedlock", "demo", "--url", server.url]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        eventually(lambda: "is frozen" in (process.stdout or sys.stdin).readline())
        server.kill()
        _, errors = process.communicate(timeout=60)
    assert process.returncode == 2
    assert "Traceback" not in errors
    assert "the lock server at" in errors
