"""``fencedlock run``: exit statuses, signals, child processes and lost locks.

Set ``FENCEDLOCK_RUNS=100`` for more iterations of the test with concurrent shells.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.support.fixture_types import Connect, NewRedis, ServerOf
from tests.support.run_command import RUN, RUN_WITHOUT_PROC, Shell, needs_linux
from tests.support.servers import KEEPS_DATA, RedisServer
from tests.support.waiting import eventually

RUNS = int(os.environ.get("FENCEDLOCK_RUNS", "2"))


@pytest.fixture
def server(own_server: NewRedis) -> RedisServer:
    return own_server(**KEEPS_DATA)


@pytest.fixture
def shell(server: RedisServer, tmp_path: Path) -> Iterator[Shell]:
    started: list[subprocess.Popen[str]] = []

    def start(script: str) -> Any:
        environment = os.environ | {"FENCEDLOCK_URL": server.url}
        started.append(
            subprocess.Popen(
                script,
                shell=True,
                cwd=tmp_path,
                env=environment,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        )
        return started[-1]

    yield start
    for each in started:
        with each, suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
            os.killpg(each.pid, signal.SIGKILL)


def test_run_passes_token_and_stdin_and_returns_the_exit_status(
    shell: Shell, client: fencedlock.Client
) -> None:
    script = "cat; echo $FENCEDLOCK_TOKEN $FENCEDLOCK_TOKEN_NUMBER; exit 3"
    run = shell(f"echo in | {RUN} x --at-least 600 -- sh -c '{script}'")
    words = run.stdout.read().split()
    number = client.inspect("x").token_number
    assert words == ["in", f"{number}@x", str(number)]
    assert (run.wait(), shell(f"{RUN} -n x -- true").wait()) == (3, 75)


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("x -- sh -c 'kill -9 $$'", 137),
        ("x -- nowhere", 127),
        ("x -- /", 126),
        ("x true", 2),
        ("x --url memory:// -- true", 125),
        ("x --ttl 0.2 -- true", 125),
        ("x -- $(echo exit 7 > script; chmod +x script; echo ./script)", 7),
        ("x --permits 0 -- true", 2),
        ("x -E 256 -- true", 2),
        ("x --permits 1 -- RUN x --permits 2 -- true", 0),
        ("x -- sh -c '(sleep 0.2; : >log) &' && test -e log", 0),
        ("x -- RUN x -- true", 0),
        ("x --grace 0.1 -- sh -c 'sleep 0.5 &' 2</dev/null", 0),  # the message can't be written
        ("x --permits 1 -- RUN x --permits 1 -- true", 0),
        ("x -n --url redis://127.0.0.1:1 -- true", 125),
        ("x --read --at-least 1 -- true", 125),
        ("x y --grace 0.1 -- sh -c 'sleep 0.5 &'", 0),
        ("x --permits 2 -- RUN x --permits 2 -- sh -c 'exit $FENCEDLOCK_SLOT'", 1),
    ],
)
def test_exit_statuses(words: str, status: int, shell: Shell, client: fencedlock.Client) -> None:
    assert shell(f"{RUN} {words.replace('RUN', RUN)}").wait() == status
    assert not list(client.locks())


@pytest.mark.parametrize(
    ("setting", "bad", "good"), [("maxmemory", "1", "0"), ("requirepass", "other", "")]
)
def test_a_candidate_retries_while_the_server_rejects_requests(
    setting: str, bad: str, good: str, shell: Shell, server: RedisServer
) -> None:
    with server.client() as admin:
        admin.config_set(setting, bad)
        run = shell(f"{RUN} x --candidate a -- echo leads 2>&1")
        assert "retrying" in run.stdout.readline()
        admin.config_set(setting, good)
    assert run.stdout.read().splitlines()[-1] == "leads"
    assert run.wait() == 0


@pytest.mark.timeout(300 + 8 * RUNS)
def test_concurrent_runs_exclude_each_other(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "n").write_text("0")
    count = f"{RUN} x -- sh -c 'n=$(cat n); : >n; sleep 0.05; echo $((n + 1)) >n'"
    shells = [shell(" && ".join([count] * RUNS)) for _ in range(8)]
    assert [each.wait() for each in shells] == [0] * 8
    assert int((tmp_path / "n").read_text()) == 8 * RUNS


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a command has started")
@pytest.mark.parametrize(
    ("fault", "status"),
    [
        ("kill", -9),
        ("term", 143),
        ("stop", 74),
        ("child", 137),
        ("server", 74),
    ],
)
def test_child_processes_are_gone_before_the_next_holder_acquires(
    fault: str, status: int, shell: Shell, server: RedisServer, client: fencedlock.Client
) -> None:
    ttl = 3 if fault in ("kill", "stop", "server") else 600
    run = shell(f"exec {RUN} x --ttl {ttl} -- sh -c 'setsid sleep 600 & echo $$ $!; wait'")
    family = list(map(int, run.stdout.readline().split()))
    if fault == "server":
        server.kill()
        eventually(lambda: not psutil.pid_exists(family[1]))
        server.start()
    elif fault == "child":
        os.kill(family[0], signal.SIGKILL)
    else:
        run.send_signal(getattr(signal, f"SIG{fault.upper()}"))
    with fencedlock.Lock("x", client=client):
        assert list(map(psutil.pid_exists, family)) == [False, False]
    run.send_signal(signal.SIGCONT)
    assert run.wait() == status


def test_a_command_that_ignores_sigterm_is_killed_when_the_lock_is_lost(
    shell: Shell, client: fencedlock.Client
) -> None:
    script = 'trap "" TERM; echo $$; exec sleep 600'
    run = shell(f"exec {RUN} x --ttl 6 --grace 0.5 -- sh -c '{script}'")
    pid = int(run.stdout.readline())
    client.force_release("x")
    assert run.wait(60) == 74
    assert not psutil.pid_exists(pid)


def test_the_other_locks_are_released_if_one_is_lost(
    shell: Shell, client: fencedlock.Client
) -> None:
    program = "import os; from fencedlock._cli.main import main; os._exit(main())"
    run = shell(f"{sys.executable} -c '{program}' run x y --ttl 6 -- sh -c 'echo; exec sleep 600'")
    run.stdout.readline()
    client.force_release("x")
    assert run.wait() == 74
    assert not client.inspect("y").locked


def test_sigterm_is_forwarded_to_the_command_but_not_its_children(shell: Shell) -> None:
    script = 'sleep 600 & trap "sleep 0.2; kill -USR2 $!; wait $!; exit \\$?" TERM; echo; wait'
    run = shell(f"exec {RUN} x -- sh -c '{script}'")
    run.stdout.readline()
    run.terminate()
    assert run.wait() == 128 + signal.SIGUSR2


COUNTER = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
if sys.argv[1:]:
    os.setpgrp()
print(flush=True)
while True:
    number = signal.sigwait([signal.SIGINT, signal.SIGTERM, signal.SIGUSR1])
    if number == signal.SIGUSR1:
        break
    print(number, flush=True)
print(*map(int, signal.sigpending()))
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("to", ["group", "holder", "holder and watchdog", "group without command"])
def test_the_command_receives_a_signal_exactly_once(
    to: str, number: int, server: RedisServer
) -> None:
    program = [sys.executable, "-c", COUNTER, *["own group"] * (to == "group without command")]
    with subprocess.Popen(
        [*shlex.split(RUN), "x", "--url", server.url, "--", *program],
        stdout=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as run:
        assert run.stdout is not None
        run.stdout.readline()
        if to.startswith("group"):
            os.killpg(run.pid, number)
        else:
            run.send_signal(number)
        if to == "holder and watchdog":  # as pkill -f does
            children = psutil.Process(run.pid).children()
            next(each for each in children if each.children()).send_signal(number)
        assert int(run.stdout.readline()) == number
        run.send_signal(signal.SIGUSR1)  # signals are forwarded in order
        assert run.stdout.read() == b"\n"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a command has started")
@pytest.mark.parametrize(
    ("start", "options", "lives"),
    [
        ("setsid", "--grace 600", True),
        ("nohup", "--grace 0.1 --kill-leftovers", False),
        ("setsid", "--grace 0.1 --kill-leftovers", False),
    ],
)
def test_a_daemon_outlives_run_unless_kill_leftovers_is_set(
    start: str, options: str, lives: bool, shell: Shell, client: fencedlock.Client
) -> None:
    run = shell(f"{RUN} x {options} -- sh -c '{start} sleep 600 >/dev/null 2>&1 & echo $!'")
    daemon = int(run.stdout.readline())
    assert run.wait() == 0
    assert not client.inspect("x").locked
    assert psutil.pid_exists(daemon) == lives
    if lives:
        os.kill(daemon, signal.SIGKILL)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a command has started")
def test_a_signal_ends_the_wait_for_background_jobs(shell: Shell) -> None:
    run = shell(f"exec {RUN} x --grace 600 -- sh -c 'sleep 600 & echo $$ $!'")
    command, job = map(int, run.stdout.readline().split())
    eventually(lambda: not psutil.pid_exists(command))
    run.terminate()
    assert (run.wait(), psutil.pid_exists(job)) == (0, False)


@needs_linux
@pytest.mark.parametrize(
    ("program", "script"),
    [
        (RUN, "cat gate &"),
        (RUN, "nohup cat gate >/dev/null 2>&1 &"),
        (RUN, "( (cat gate &) & wait ) & wait;"),
        (RUN, "timeout 600 cat gate &"),
        (RUN, "setsid sleep 5 >&- 2>&- & cat gate &"),
        (RUN_WITHOUT_PROC, "exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; cat gate &"),
    ],
    ids=["job", "nohup", "double fork", "own process group", "beside a daemon", "without proc"],
)
def test_the_lock_is_held_until_the_background_jobs_end(
    program: str, script: str, shell: Shell, client: fencedlock.Client, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "gate")
    run = shell(f"exec {program} x --grace 0.1 -- sh -c '{script} exit 3' 2>&1")
    said = run.stdout.readline()
    assert "keeping the lock until its background jobs end" in said
    if program == RUN:
        # A job may still be the shell that is about to become cat.
        assert re.search(r"such as '(cat|timeout|sh)' \(pid \d+\).*--kill-leftovers", said)
    assert client.inspect("x").locked
    (tmp_path / "gate").write_text("")
    assert run.wait() == 3
    assert not client.inspect("x").locked


@needs_linux
def test_a_job_may_pass_its_work_on_to_another_job(shell: Shell, tmp_path: Path) -> None:
    relay = 'if [ "$1" = 0 ]; then : >done; else sleep 0.01; sh relay $(($1 - 1)) & fi'
    (tmp_path / "relay").write_text(relay)
    assert shell(f"{RUN} x --grace 0 -- sh relay 50 && test -e done").wait() == 0


@needs_linux
@pytest.mark.parametrize("program", [RUN, RUN_WITHOUT_PROC], ids=["with proc", "without proc"])
def test_a_lock_that_is_lost_during_the_wait_for_jobs_is_reported(
    program: str, shell: Shell, server: RedisServer
) -> None:
    run = shell(f"exec {program} x --ttl 6 --grace 0.1 -- sh -c 'sleep 600 & echo $!' 2>&1")
    job = int(run.stdout.readline())
    assert "keeping the lock" in run.stdout.readline()
    server.kill()
    assert "the command was stopped" in run.stdout.readline()
    assert psutil.pid_exists(job) == (program != RUN)
    server.start()
    assert run.wait() == 74


@needs_linux
def test_a_job_that_cannot_be_stopped_keeps_the_lock(
    shell: Shell, client: fencedlock.Client
) -> None:
    script = "sleep 600 & echo $!; wait"
    run = shell(f"exec {RUN_WITHOUT_PROC} x --grace 0.1 --kill-leftovers -- sh -c '{script}' 2>&1")
    job = int(run.stdout.readline())
    run.terminate()
    assert "keeping the lock" in run.stdout.readline()
    assert client.inspect("x").locked
    os.kill(job, signal.SIGKILL)
    assert run.wait() == 128 + signal.SIGTERM


@pytest.mark.skipif(sys.platform != "linux", reason="needs setsid(1)")
def test_a_daemon_waits_for_the_lock_of_its_script(shell: Shell, client: fencedlock.Client) -> None:
    run = shell(f"exec {RUN} x -- sh -c 'setsid {RUN} x -- echo daemon & exec sleep 600'")
    eventually(lambda: client.inspect("x").waiters)
    run.terminate()
    assert run.wait() == 128 + signal.SIGTERM


def test_fencedlock_held_from_a_finished_run_is_ignored(shell: Shell) -> None:
    held = f"FENCEDLOCK_HELD=$({RUN} x -- sh -c 'echo \"$FENCEDLOCK_HELD\"')"
    assert shell(f"{held} {RUN} x -- true").wait() == 0


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("break", "was lost"),
        ("server away", "not renewed in time"),
        ("holder killed", ""),
    ],
)
def test_the_command_has_its_grace_period_however_the_lock_is_lost(
    fault: str, cause: str, shell: Shell, own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    script = 'trap "sleep 0.5; echo clean; exit" TERM; echo; sleep 600 & wait'
    run = shell(f"exec {RUN} x --url {server.url} --ttl 1 --grace 3 -- sh -c '{script}' 2>&1")
    run.stdout.readline()
    if fault == "break":
        connect(server.url).force_release("x")
    elif fault == "holder killed":
        run.kill()
    else:
        server.kill()
    said = run.stdout.read()
    assert said.startswith("clean\n")
    assert cause in said


class TestPostgreSQL:
    @pytest.fixture
    def server(self, server_of: ServerOf) -> Any:
        """The shared server, with an empty database for this test."""
        shared: Any = server_of("postgresql")
        return SimpleNamespace(url=shared.new_database())

    def test_run_passes_the_token_and_honours_at_least(
        self, shell: Shell, client: fencedlock.Client
    ) -> None:
        test_run_passes_token_and_stdin_and_returns_the_exit_status(shell, client)

    @pytest.mark.parametrize(
        ("words", "status"),
        [
            ("x y -- false", 1),
            ("x --candidate a -- true", 0),
            ("x -- RUN x -- true", 0),
            ("x --permits 2 -- RUN x --permits 2 -- sh -c 'exit $FENCEDLOCK_SLOT'", 1),
            ("x --read -- true", 0),
        ],
    )
    def test_exit_statuses(
        self, words: str, status: int, shell: Shell, client: fencedlock.Client
    ) -> None:
        test_exit_statuses(words, status, shell, client)

    @pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
    def test_a_killed_run_stops_its_command_and_frees_the_lock(
        self, shell: Shell, server: Any, client: fencedlock.Client
    ) -> None:
        test_child_processes_are_gone_before_the_next_holder_acquires(
            "kill", -9, shell, server, client
        )
        test_the_wait_command_returns_after_run_is_killed(shell, server)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_wait_command_returns_after_run_is_killed(shell: Shell, server: RedisServer) -> None:
    run = shell(f"exec {RUN} x --ttl 3 -- sh -c 'echo; sleep 600'")
    run.stdout.readline()
    run.kill()
    assert main(["wait", "x", "--timeout", "60", "--url", server.url]) == 0


@needs_linux
def test_the_embedded_server_frees_the_lock_of_a_killed_run_when_its_jobs_are_gone(
    shell: Shell, connect: Connect, short_folder: Path
) -> None:
    url = f"embedded://{short_folder}/server"
    client = connect(url)
    client.ping()
    script = 'trap "" TERM; sleep 600 & echo $!'
    run = shell(f"exec {RUN} x --url {url} --ttl 600 --grace 1 -- sh -c '{script}'")
    job = int(run.stdout.readline())
    run.kill()
    with fencedlock.Lock("x", client=client).within(60):
        assert not psutil.pid_exists(job)


@pytest.mark.parametrize(("options", "warns"), [("", True), ("-n", False), ("-w 1h", False)])
def test_at_least_warns_if_every_host_would_wait(options: str, warns: bool, shell: Shell) -> None:
    run = shell(f"{RUN} x --at-least 5m {options} -- true 2>&1")
    assert ("every host runs the command in turn" in run.stdout.read()) == warns
    assert run.wait() == 0


@pytest.mark.parametrize(("option", "label"), [("", "sh"), ("--label 'für Zoë'", "für Zoë")])
def test_the_default_label_has_no_arguments(option, label, shell, client):
    run = shell(f"{RUN} x {option} -- /bin/sh -c 'echo started; sleep 600' S3cret")
    run.stdout.readline()
    info = client.inspect("x")
    assert info.label == label
    assert "S3cret" not in repr(info)


def test_at_least_says_if_its_release_was_not_confirmed(shell, server):
    run = shell(f"{RUN} x --at-least 1h -n -- kill -STOP {server.process.pid} 2>&1")
    assert "another host may run the command before --at-least" in run.stdout.read()
    server.thaw()
    assert shell(f"{RUN} y --at-least 1h -n -- true 2>&1").stdout.read() == ""
