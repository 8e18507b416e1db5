"""``fencedlock run`` inside another run of the same lock."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

import fencedlock
from fencedlock._core.validation import MAX_NAME_BYTES
from tests.support.fixture_types import Connect
from tests.support.programs import kill_group
from tests.support.run_command import RUN, RUN_WITHOUT_PROC, Shell, needs_linux
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="run needs POSIX signals")

on_each_system = pytest.mark.parametrize(
    "run",
    [
        pytest.param(RUN, id="this system"),
        pytest.param(RUN_WITHOUT_PROC, id="without proc", marks=needs_linux),
    ],
)
SERVERS = ["embedded", "valkey", "etcd35", "postgresql18"]
SHOW = "echo $FENCEDLOCK_TOKEN $FENCEDLOCK_TOKEN_NUMBER $FENCEDLOCK_NAME $FENCEDLOCK_SLOT"
UNAWARE = "--ttl 600 --url $FENCEDLOCK_URL?quarantine=0"
"""Options with which no renewal tells a run of a loss. A pause would shorten their interval."""


@pytest.fixture
def shell(server: RedisServer, tmp_path: Path) -> Iterator[Shell]:
    """Starts scripts, which use a namespace of this test and read the test's input."""
    started: list[subprocess.Popen[str]] = []

    def start(script: str) -> Any:
        variables = {"FENCEDLOCK_URL": server.url, "FENCEDLOCK_NAMESPACE": tmp_path.name}
        started.append(
            subprocess.Popen(
                script,
                shell=True,
                cwd=tmp_path,
                env=os.environ | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        )
        return started[-1]

    yield start
    for each in started:
        with each:
            kill_group(each.pid)


@pytest.fixture
def client(server: RedisServer, connect: Connect, tmp_path: Path) -> fencedlock.Client:
    return connect(server.url, namespace=tmp_path.name)


def under(run: str, script: str) -> str:
    return f"{run} -- sh -c {shlex.quote(script)}"


def lines_of(process: Any) -> list[str]:
    output: str = process.stdout.read()
    assert process.wait() == 0, output
    return output.splitlines()


def has_ended(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("x", "x"),
        ("x y", "x y"),
        ("x --permits 1", "x --permits 1"),
        ("x --write", "x --write"),
        ("x --write", "x --read"),
        ("x --read", "x --read"),
        ("x --candidate a", "x --candidate b"),
        ("x --at-least 1m", "x --at-least 1m"),
        ("x", "x --url $FENCEDLOCK_URL?ttl=9"),
        ("x", "x --url $(echo $FENCEDLOCK_URL | sed s/127.0.0.1/localhost/)"),
        pytest.param(*["é" * (MAX_NAME_BYTES // 2)] * 2, id="longest name"),
    ],
)
def test_an_inner_run_has_the_token_of_the_outer_run(outer: str, inner: str, shell: Shell) -> None:
    script = f"{SHOW}; {under(f'{RUN} {inner} -n', SHOW)}"
    outside, inside = lines_of(shell(under(f"{RUN} {outer} -n", script)))
    assert inside == outside


@pytest.mark.parametrize(
    ("server_kind", "options"),
    [
        *[(kind, "") for kind in SERVERS],
        ("quorum", ""),
        *[
            (kind, options)
            for kind in ("etcd35", "postgresql18")
            for options in ("--permits 1", "--read", "--write")
        ],
    ],
)
def test_each_server_lets_an_inner_run_enter(
    options: str, backend: LockServer, shell: Shell
) -> None:
    run = f"{RUN} x {options} --url {shlex.quote(backend.url)} -w 50"
    outside, inside = lines_of(shell(under(run, f"{SHOW}; {under(run, SHOW)}")))
    assert inside == outside


def test_an_inner_run_acquires_the_locks_that_no_outer_run_holds(
    shell: Shell, client: fencedlock.Client
) -> None:
    run = shell(f"{RUN} x -- {under(f'{RUN} y x', 'echo $FENCEDLOCK_TOKEN; cat')}")
    tokens = run.stdout.readline().split()
    assert tokens == [f"{client.inspect(name).token_number}@{name}" for name in "yx"]


def test_a_lock_in_another_namespace_is_not_entered(
    shell: Shell, server: RedisServer, connect: Connect, tmp_path: Path
) -> None:
    other = f"{tmp_path.name}-other"
    with fencedlock.Lock("x", client=connect(server.url, namespace=other)):
        assert shell(f"{RUN} x -- env FENCEDLOCK_NAMESPACE={other} {RUN} x -n -- true").wait() == 75


@pytest.mark.parametrize(
    ("around", "first", "second", "status"),
    [
        (["x"], "x", "x -n", 75),
        (["x"], "x", "x -w 2 -E 9", 9),
        (["x", "y", "x"], "x", "x -n", 75),
        (["x"], "y -- RUN x", "x -n", 75),
        (["x y"], "x", "y -n", 0),
        (["x --permits 1"], "x --permits 1", "x --permits 1 -n", 75),
        (["x --write"], "x --read", "x --write -n", 75),
        (["x --write"], "x --write", "x --read -n", 75),
        (["x --write"], "x --read", "x --read -n", 0),
    ],
)
def test_inner_runs_exclude_each_other_as_outside_runs_do(
    around: list[str], first: str, second: str, status: int, shell: Shell
) -> None:
    holding = under(f"{RUN} {first.replace('RUN', RUN)}", "echo; cat gate")
    trying = f"read line && {RUN} {second} -- true; echo $?; : >gate"
    script = f"mkfifo gate; {holding} | {{ {trying}; }}"
    run = shell(under(" -- ".join(f"{RUN} {words}" for words in around), script))
    assert run.stdout.readline() == f"{status}\n"


def test_an_inner_run_shares_a_slot_only_if_no_permit_is_free(
    shell: Shell, client: fencedlock.Client
) -> None:
    run = f"{RUN} x --permits 2 -n"
    nested = f"{run} -- {run} -- printenv FENCEDLOCK_SLOT"
    assert lines_of(shell(nested)) == ["1"]
    with fencedlock.Semaphore("x", 2, client=client).permit() as permit:
        assert lines_of(shell(nested)) == [str(1 - permit.slot)]


def test_an_inner_reader_does_not_wait_behind_an_outside_writer(
    shell: Shell, client: fencedlock.Client
) -> None:
    outer = shell(under(f"{RUN} x --read", f"echo; read line; {RUN} x --read -n -- echo inner"))
    outer.stdout.readline()
    writer = shell(f"{RUN} x --write -- true")
    eventually(lambda: client.inspect("x").waiters)
    assert outer.communicate("\n")[0] == "inner\n"
    assert writer.wait() == 0


@pytest.mark.parametrize(
    ("runs", "advice"),
    [
        (["--read", "--write"], "pass --write to all runs"),
        (["--write", "--read", "--write"], "pass --write to all runs"),
        (["--write", ""], "to both runs, or to neither"),
        (["", "--read"], "to both runs, or to neither"),
        (["--permits 2", "--permits 1"], "the same --permits"),
        (["", "--at-least 1m"], "the same --at-least"),
    ],
)
def test_an_inner_run_that_needs_more_than_the_outer_run_holds_is_refused(
    runs: list[str], advice: str, shell: Shell
) -> None:
    run = shell(" ".join(f"{RUN} x -n {options} --" for options in runs) + " true 2>&1")
    assert advice in run.stdout.read()
    assert run.wait() == 125


@on_each_system
def test_a_copied_environment_gives_no_entry(run: str, shell: Shell) -> None:
    outer = under(f"{run} x", "export -p >copy; echo; cat gate")
    copier = f"read line && . ./copy && {run} x -n -- true; echo $?; : >gate"
    assert lines_of(shell(f"mkfifo gate; {outer} | {{ {copier}; }}")) == ["75"]


@pytest.mark.parametrize("run", [f"{RUN} x", f"{RUN} x --permits 2"], ids=["lock", "permit"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_an_inner_run_does_not_take_anew_a_lock_that_the_outer_run_has_lost(
    run: str, host: str, shell: Shell, client: fencedlock.Client, server: RedisServer
) -> None:
    """Its new token would get what was read under the old one past a fence."""
    inner = f"{run} --url redis://{host}:{server.port}/0 -- echo started"
    outer = shell(under(f"{run} {UNAWARE}", f"echo; read line; {inner}; echo $?"))
    outer.stdout.readline()
    client.force_release("x")
    assert outer.communicate("\n")[0] == "74\n"


@on_each_system
def test_an_inner_run_acquires_the_same_name_on_another_server(
    run: str, shell: Shell, own_server: Callable[..., RedisServer]
) -> None:
    inner = f"{run} x --url {own_server().url}"
    outside, inside = lines_of(shell(under(f"{run} x", f"{SHOW}; {under(inner, SHOW)}")))
    assert inside != outside


def test_a_run_that_waits_for_its_ancestor_says_so(shell: Shell) -> None:
    inner = f"env -u FENCEDLOCK_HELD {RUN} x -- true"
    outer = shell(under(f"{RUN} x", f"{inner} 2>&1"))
    assert any("that process has started this one" in line for line in outer.stdout)


def test_a_loss_that_only_the_release_reveals_gets_no_advice_for_python(
    shell: Shell, client: fencedlock.Client
) -> None:
    outer = shell(under(f"{RUN} x {UNAWARE}", "echo; read line") + " 2>&1")
    outer.stdout.readline()
    client.force_release("x")
    output = outer.communicate("\n")[0]
    assert outer.returncode == 74
    assert "lock 'x' was lost while the command ran" in output
    assert "raise_on_release_error" not in output


def test_an_inner_run_does_not_start_if_the_lock_is_lost_while_it_waits_for_its_turn(
    shell: Shell, client: fencedlock.Client, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "gate")
    first = under(f"{RUN} x", "echo; cat gate")
    script = f"{first} | {{ read line && {RUN} x -- echo started; echo $?; }}"
    outer = shell(under(f"{RUN} x {UNAWARE}", script))
    eventually(lambda: outer.poll() is not None or any(info.waiters for info in client.locks()))
    assert outer.poll() is None
    client.force_release("x")
    (tmp_path / "gate").write_text("")
    assert outer.stdout.read() == "74\n"


@on_each_system
def test_an_inner_run_enters_after_its_parent_has_ended(run: str, shell: Shell) -> None:
    orphan = f"while kill -0 $$ 2>&-; do sleep 0.01; done; exec {run} x -n -- echo inner"
    assert lines_of(shell(under(f"{run} x", f"({orphan}) &"))) == ["inner"]


@on_each_system
def test_the_outer_run_waits_for_an_inner_run_that_has_no_inherited_descriptors(
    run: str, shell: Shell, client: fencedlock.Client, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "gate")
    inner = shlex.split(under(f"{run} x", "echo; cat gate"))
    program = f"from subprocess import *; Popen({inner!r}, stdout=PIPE).stdout.readline()"
    outer = shell(f"{run} x --grace 0.1 -- {shlex.join([sys.executable, '-c', program])} 2>&1")
    assert "keeping the lock" in outer.stdout.readline()
    assert client.inspect("x").locked
    (tmp_path / "gate").write_text("")
    assert outer.wait() == 0


STUBBORN = 'trap "echo TERM" TERM; echo $$; while :; do sleep 0.05; done'


def start_three_runs(
    run: str, options: str, shell: Shell, script: str = STUBBORN
) -> tuple[Any, int]:
    """Return the outermost run, and the PID of the innermost command."""
    for words in ("--grace 600", "--grace 600", options):
        script = f"{under(f'{run} x {words}', script)}; :"  # the shell does not pass signals on
    outer = shell(f"exec {script.removesuffix('; :')}")
    return outer, int(outer.stdout.readline())


@on_each_system
@pytest.mark.parametrize(
    ("number", "script"),
    [
        pytest.param(signal.SIGKILL, STUBBORN, id="killed"),
        pytest.param(signal.SIGSTOP, "echo $$; exec cat", id="suspended"),
    ],
)
def test_inner_commands_are_gone_before_an_outsider_gets_the_lock_of_a_silent_run(
    number: int, script: str, run: str, shell: Shell, client: fencedlock.Client
) -> None:
    outer, command = start_three_runs(run, "--ttl 9 --grace 2", shell, script)
    outer.send_signal(number)
    with fencedlock.Lock("x", client=client):
        assert has_ended(command)


@on_each_system
def test_inner_commands_get_one_sigterm_and_then_sigkill_if_the_lock_is_lost(
    run: str, shell: Shell, client: fencedlock.Client
) -> None:
    outer, command = start_three_runs(run, "--ttl 9 --grace 3", shell)
    client.force_release("x")
    assert outer.wait() == 74
    assert has_ended(command)
    assert outer.stdout.read() == "TERM\n"


@on_each_system
def test_inner_commands_are_killed_if_the_outer_run_is_killed_with_its_watchdog(
    run: str, shell: Shell
) -> None:
    outer, command = start_three_runs(run, "--ttl 600", shell)
    watchdog = next(each for each in psutil.Process(outer.pid).children() if each.children())
    outer.send_signal(signal.SIGSTOP)
    watchdog.kill()
    outer.kill()
    eventually(lambda: has_ended(command))


@needs_linux
def test_the_embedded_server_frees_the_lock_of_a_killed_run_when_its_inner_commands_are_gone(
    shell: Shell, connect: Connect, short_folder: Path, tmp_path: Path
) -> None:
    url = f"embedded://{short_folder}/inner-runs"
    client = connect(url, namespace=tmp_path.name)
    client.ping()
    outer, command = start_three_runs(f"{RUN} --url {url}", "--ttl 600 --grace 1", shell)
    outer.kill()
    with fencedlock.Lock("x", client=client).within(60):
        assert has_ended(command)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("server_kind", "turns"),
    [("valkey", 4), *[(kind, 200) for kind in SERVERS]],
)
def test_four_inner_runs_lose_no_update_beside_an_outside_run(
    turns: int, backend: LockServer, shell: Shell, tmp_path: Path
) -> None:
    run = f"{RUN} x --url {shlex.quote(backend.url)}"
    add = under(run, "n=$(cat n); : >n; sleep 0.02; echo $((n + 1)) >n; echo $FENCEDLOCK_TOKEN")
    worker = f"for turn in $(seq {turns // 4}); do {add}; done"
    (tmp_path / "n").write_text("0")
    outer = shell(under(run, "echo $FENCEDLOCK_TOKEN; " + f"{worker} & " * 4 + "wait"))
    token = outer.stdout.readline().strip()
    outsider = shell(add)
    assert lines_of(outer) == [token] * turns
    (outside_token,) = lines_of(outsider)
    assert outside_token != token
    assert int((tmp_path / "n").read_text()) == turns + 1
