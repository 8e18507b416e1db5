"""Locks in the workers of a real uWSGI.

By default, uWSGI forks its workers from C after it has imported the application, and runs none of
Python's fork hooks.
"""

import json
import signal
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.programs import ROOT, Program
from tests.support.server_programs import find_uwsgi
from tests.support.servers import LockServer, free_port
from tests.support.waiting import eventually

WORKERS = 3
TIMES = 40


def ask(port: int, path: str) -> Any:
    """Return the application's response, retrying until uWSGI has started."""

    def answer() -> Any:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
                return [json.loads(response.read())]
        except ConnectionError, urllib.error.URLError:
            return None  # it is still starting

    (said,) = eventually(answer, 60)
    return said


def count_in_each_worker(port: int) -> list[Any]:
    """Return one response from each worker. The workers wait for each other before they count."""
    with ThreadPoolExecutor(WORKERS) as threads:
        return list(threads.map(partial(ask, port), [f"count/{TIMES}"] * WORKERS))


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def counter(tmp_path: Path) -> Path:
    path = tmp_path / "counter"
    path.write_text("0")
    return path


@pytest.fixture
def uwsgi(
    lock_server: LockServer, command: Callable[..., Program], name: str, counter: Path, port: int
) -> Callable[..., Program]:
    """A function that starts uWSGI with further options."""
    meeting = counter.with_name("meeting")
    meeting.mkdir()

    def start(*options: str, use_at_import: bool) -> Program:
        return command(
            find_uwsgi(),
            *("--http-socket", f"127.0.0.1:{port}", "--die-on-term"),
            *("--master", "--processes", str(WORKERS)),
            *("--wsgi-file", str(Path(__file__).with_name("wsgi_application.py"))),
            *("--virtualenv", sys.prefix, "--pythonpath", str(ROOT)),
            *options,
            LOCK_URL=lock_server.url,
            LOCK_NAME=name,
            COUNTER=str(counter),
            MEETING=str(meeting),
            WORKERS=str(WORKERS),
            USE_AT_IMPORT="yes" if use_at_import else "",
        )

    return start


def test_an_unsafe_fork_gives_an_error_that_names_both_remedies(
    lock_server: LockServer, uwsgi: Callable[..., Program], port: int
) -> None:
    running = uwsgi(use_at_import=True)
    for response in count_in_each_worker(port):
        assert "lazy-apps = true or py-call-uwsgi-fork-hooks = true" in response["error"]
    running.process.send_signal(signal.SIGTERM)
    running.process.wait(60)


@pytest.mark.parametrize("remedy", [None, "--lazy-apps", "--py-call-uwsgi-fork-hooks"])
def test_uwsgi_workers_exclude_each_other_and_release_at_exit(
    remedy: str | None,
    lock_server: LockServer,
    uwsgi: Callable[..., Program],
    name: str,
    counter: Path,
    port: int,
) -> None:
    running = uwsgi(remedy, use_at_import=True) if remedy else uwsgi(use_at_import=False)
    said = count_in_each_worker(port)
    assert {each.get("error") for each in said} == {None}, said
    assert len({each["pid"] for each in said}) == WORKERS
    assert len({each["client"] for each in said}) == WORKERS, (
        "each worker has a client id of its own"
    )
    tokens = [token for each in said for token in each["tokens"]]
    assert len(set(tokens)) == WORKERS * TIMES
    assert counter.read_text() == str(WORKERS * TIMES)

    holder = ask(port, "hold")
    assert holder["held"]
    running.process.send_signal(signal.SIGTERM)
    running.process.wait(60)
    # A worker releases its locks when it exits, long before the lease expires.
    eventually(lambda: lock_server.leftovers(name) == set())
