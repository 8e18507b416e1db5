"""A password in the arguments does not stay in the process list."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.support.fixture_types import Connect, NewRedis
from tests.support.programs import ROOT, kill_group
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no exec")

SECRET = "open-sesame"
MODULE = [sys.executable, "-m", "fencedlock"]
JOB = ["sh", "-c", "echo running; exec cat"]
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def url(own_server: NewRedis) -> str:
    server = own_server(appendonly="yes")
    with server.client() as admin:
        admin.execute_command(f"ACL SETUSER shop on >{SECRET} ~* &* +@all")
    return server.url.replace("//", f"//shop:{SECRET}@")


@pytest.fixture
def start() -> Iterator[Start]:
    started: list[subprocess.Popen[str]] = []

    def start_process(*words: str, **variables: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": str(ROOT)} | variables,
            start_new_session=True,
        )
        started.append(process)
        return process

    yield start_process
    for each in started:
        with each:
            kill_group(each.pid)


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def listing(process: subprocess.Popen[str]) -> str:
    """Return what ``ps`` shows of a process and its descendants."""
    first = psutil.Process(process.pid)
    return str([each.cmdline() for each in (first, *first.children(recursive=True))])


@pytest.mark.parametrize(
    "words",
    [
        "--url URL run x",
        "--u=URL run x",
        "run --url=URL x",
        "run x --ur URL",
        "--url URL run x --url URL",
        "run x --url URL?ttl=5 --url URL",
        f"run x --url URL -- {' '.join(MODULE)} run y --url URL",
    ],
    ids=["before", "short", "joined", "after", "twice", "replaced", "nested"],
)
def test_run_hides_the_password_in_each_spelling(words: str, url: str, start: Start) -> None:
    run = start(*MODULE, *words.replace("URL", url).split(), "--", *JOB)
    assert first_line(run) == "running\n"
    assert SECRET not in listing(run)
    run.communicate("")
    assert run.returncode == 0


@pytest.mark.parametrize(
    "other",
    [
        f"postgresql://localhost/shop?password={SECRET}",
        f"postgresql://localhost/shop?pass%77ord={SECRET}",
        f"postgresql://localhost/shop?sslpassword={SECRET}",
        f"postgresql://localhost/shop?oauth_client_secret={SECRET}",
        f"postgresql://localhost/shop?scram_client_key={SECRET}",
        f"postgresql://localhost/shop?listen_url={quote(f'postgresql://a:{SECRET}@b', safe='')}",
        f"redis+sentinel://localhost/service?sentinel_password={SECRET}",
    ],
)
def test_a_password_in_the_query_is_hidden(
    other: str, server: RedisServer, name: str, start: Start
) -> None:
    run = start(*MODULE, "run", name, "--url", other, "--url", server.url, "--", *JOB)
    assert first_line(run) == "running\n"
    assert SECRET not in listing(run)


def test_top_hides_the_password(url: str, start: Start) -> None:
    top = start(*MODULE, "top", "--json", "--url", url)
    assert first_line(top) == "[]\n"
    assert SECRET not in listing(top)


def test_wait_hides_the_password(url: str, start: Start, connect: Connect) -> None:
    with fencedlock.Lock("x", client=connect(url)):
        wait = start(*MODULE, "wait", "x", "--url", url)
        eventually(lambda: "***" in listing(wait))
        assert SECRET not in listing(wait)
    assert wait.wait() == 0


def test_a_console_script_hides_the_password_and_keeps_its_name(
    url: str, start: Start, tmp_path: Path
) -> None:
    script = tmp_path / "fencedlock"
    script.write_text(
        f"#!{sys.executable}\nfrom fencedlock._cli.main import main\nraise SystemExit(main())"
    )
    script.chmod(0o700)
    run = start(str(script), "run", "x", "--url", url, "--", *JOB)
    assert first_line(run) == "running\n"
    assert SECRET not in listing(run)
    assert psutil.Process(run.pid).name() == "fencedlock" or sys.platform != "linux"


def test_thousands_of_arguments_that_look_secret_reach_the_command(url, start):
    urls = [f"https://example.org/secret/logo-{number}@2x.png" for number in range(5000)]
    script = 'echo $#; echo "${5000}"; cat /proc/$PPID/cmdline; env'
    run = start(
        *MODULE,
        "run",
        "x",
        "--url",
        url,
        "--",
        "sh",
        "-c",
        script,
        "sh",
        *urls,
        url,
        FENCEDLOCK_URL="memory://",
    )
    output = run.communicate()[0]
    assert output.splitlines()[:2] == ["5001", urls[-1]]
    assert SECRET not in output


def test_the_command_gets_its_real_arguments_and_no_other_password(url: str, start: Start) -> None:
    command = ["sh", "-c", 'echo "$0"; env', "https://joe@example.org/é"]
    run = start(*MODULE, "run", "x", "--url", url, "--", *command, FENCEDLOCK_URL="memory://")
    output = run.communicate()[0]
    assert output.splitlines()[0] == command[-1]
    assert SECRET not in output


def test_a_caller_with_its_own_arguments_is_not_executed_again(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "execve")
    monkeypatch.setattr(sys, "argv", ["fencedlock", "ls", "--url", url])
    assert (main(sys.argv[1:]), main()) == (0, 0)
