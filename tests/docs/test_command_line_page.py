"""The documented ``fencedlock run`` recipes that need more than one host."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.docs.pages import DOCS, named_block
from tests.support.servers import LockServer
from tests.support.waiting import eventually

PAGE = DOCS / "howto" / "command-line.rst"
PYTHON = shlex.quote(sys.executable)
StartHost = Callable[[str], Any]

pytestmark = [
    pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here"),
    pytest.mark.skipif(sys.platform == "win32", reason="fencedlock run needs POSIX signals"),
]


@pytest.fixture
def server(own_server: Callable[..., LockServer]) -> LockServer:
    return own_server()


@pytest.fixture
def start_host(server: LockServer, tmp_path: Path) -> Iterator[StartHost]:
    """Return a function that starts a ``fencedlock`` command of the page."""
    started: list[subprocess.Popen[str]] = []

    def start(command: str) -> Any:
        started.append(
            subprocess.Popen(
                f"exec {PYTHON} -m {command}",
                shell=True,
                cwd=tmp_path,
                env=os.environ | {"FENCEDLOCK_URL": server.url},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )
        )
        return started[-1]

    yield start
    for each in started:
        with each, suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
            os.killpg(each.pid, signal.SIGKILL)


def crontab_line() -> str:
    return named_block(DOCS / "howto" / "scheduled-jobs.rst", "crontab")


def starts_celery_beat(host: Any) -> bool:
    return any("celery beat" in line for line in host.stdout)


def test_a_later_host_skips_the_cron_job_silently(server: LockServer) -> None:
    command = crontab_line().split(maxsplit=5)[5]
    command = command.replace("/srv/venv/bin/", f"{PYTHON} -m ")
    command = command.replace("redis://host:6379/0", server.url)
    command = command.replace("/srv/backup.sh", "echo backing up")
    like_cron = {"PATH": "/usr/bin:/bin"}
    for output in ("backing up\n", ""):
        done = subprocess.run(command, shell=True, env=like_cron, capture_output=True, text=True)
        assert (done.stdout, done.stderr, done.returncode) == (output, "", 0)


@pytest.mark.parametrize("words", ["--help", "run --help"])
def test_the_help_shows_the_crontab_line(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(words.split())
    assert crontab_line() in capsys.readouterr().out


def test_a_second_host_takes_over_the_scheduler(
    start_host: StartHost, client: fencedlock.Client, tmp_path: Path
) -> None:
    pytest.importorskip("celery")
    (tmp_path / "shop.py").write_text("import celery\napp = celery.Celery(broker='memory://')")
    command = named_block(PAGE, "standby-scheduler").replace("celery", f"{PYTHON} -um celery")
    first = start_host(command)
    assert starts_celery_beat(first)
    second = start_host(command)
    eventually(lambda: client.inspect("beat").waiters)
    first.kill()
    assert starts_celery_beat(second)
