"""``embedded://`` runs one server per user in any environment, including containers.

Each test runs as a user of its own, in a user namespace. The user has no entry in ``/etc/passwd``,
and the server of the person who runs the tests stays untouched.
"""

import secrets
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import fencedlock

PACKAGES = Path(fencedlock.__file__).parents[1]

HOLD = """
import sys, fencedlock
with fencedlock.connect(sys.argv[1], ttl=200, socket_timeout=50) as client:
    try:
        lock = fencedlock.RLock("x", client=client)
        print(int(lock.token) if lock.acquire(False) else "busy", flush=True)
    except fencedlock.FencedLockError as error:
        print(f"{type(error).__name__}: {error}", flush=True)
    sys.stdin.read()
"""

INIT = """
import os, pathlib, sys, time, fencedlock
assert os.getpid() == 1
with fencedlock.connect(sys.argv[1], ttl=200, socket_timeout=50) as client:
    try:
        with fencedlock.RLock("x", client=client).within(0):
            print(True, end=" ")
    except fencedlock.BackendUnavailableError:
        print("unavailable", end=" ")
give_up_at = time.monotonic() + 30
while others := list(pathlib.Path("/proc").glob("[0-9]*"))[1:]:
    if time.monotonic() > give_up_at:
        break
    time.sleep(0.05)
print(others, flush=True)
"""


class User:
    """A user who starts processes with an empty environment, as ``env -i`` does."""

    def __init__(self, scratch: Path) -> None:
        uid = 10**9 + secrets.randbelow(10**9)
        self.folder = Path(f"/tmp/fencedlock-{uid}")
        self.unshare = ["unshare", f"--map-user={uid}", "--map-group=1", "--keep-caps", "--mount"]
        self._scratch = scratch
        self._processes: list[subprocess.Popen[str]] = []

    def run(
        self,
        url: str = "embedded://",
        *,
        code: str = HOLD,
        namespaces: str = "",
        mounts: tuple[list[str], ...] = (),
        environment: dict[str, str] | None = None,
    ) -> str:
        """Start a process and return its first line. It keeps its lock until :meth:`end_all`."""
        variables = [f"{name}={value}" for name, value in (environment or {}).items()]
        python = [
            "env",
            "-i",
            f"PYTHONPATH={PACKAGES}",
            *variables,
            sys.executable,
            "-c",
            code,
            url,
        ]
        # The program mount refuses to work for any user but root.
        calls = [[sys.executable, "-ISc", MOUNT, *arguments] for arguments in mounts]
        script = " && ".join(map(shlex.join, [*calls, ["exec", *python]]))
        process = subprocess.Popen(
            [*self.unshare, *namespaces.split(), "sh", "-c", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._processes.append(process)
        assert process.stdout is not None
        return process.stdout.readline().strip()

    def private_tmp(self) -> tuple[list[str], ...]:
        """Return the mounts for a new /tmp, which has only what Python needs from the old one."""
        tmp = self._scratch / "tmp"
        tmp.mkdir(exist_ok=True)
        needed = {Path(each).resolve() for each in (sys.prefix, sys.base_prefix, PACKAGES)}
        mounts = []
        for path in sorted(each for each in needed if each.is_relative_to("/tmp")):
            target = tmp / path.relative_to("/tmp")
            target.mkdir(parents=True, exist_ok=True)
            mounts.append(bind(path, target))
        return (*mounts, bind(tmp, Path("/tmp")))

    def end_all(self) -> None:
        while self._processes:
            self._processes.pop().communicate()


MOUNT = """
import ctypes, sys
source, target, kind, flags, options = (each.encode() for each in sys.argv[1:])
sys.exit(ctypes.CDLL(None).mount(source, target, kind, ctypes.c_ulong(int(flags)), options))
"""
MS_RDONLY = 1
MS_BIND_RECURSIVELY = 4096 | 16384


def bind(source: Path, target: Path) -> list[str]:
    return [str(source), str(target), "", str(MS_BIND_RECURSIVELY), ""]


def tmpfs(target: Path, options: str, flags: int = 0) -> list[str]:
    return ["none", str(target), "tmpfs", str(flags), options]


@pytest.fixture
def scratch(short_folder: Path) -> Path:
    folder = short_folder / secrets.token_hex(4)
    folder.mkdir(mode=0o700)
    return folder


@pytest.fixture
def user(scratch: Path) -> Iterator[User]:
    made = User(scratch)
    probe = [*made.unshare, "--net", "--pid", "--fork", "--mount-proc", "true"]
    if not shutil.which("unshare") or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs Linux's user namespaces")
    yield made
    made.end_all()
    shutil.rmtree(made.folder, ignore_errors=True)


def test_a_shell_and_a_cron_job_exclude_each_other(user: User, scratch: Path) -> None:
    shell = dict.fromkeys(("XDG_RUNTIME_DIR", "TMPDIR", "HOME"), str(scratch))
    assert user.run(environment=shell).isdigit()
    assert user.run() == "busy"
    assert user.run(namespaces="--net") == "busy"


@pytest.mark.parametrize("namespaces", ["", "--net"])
def test_a_service_with_a_private_tmp_gets_no_second_server(user: User, namespaces: str) -> None:
    refusal = "ConfigurationError: can't run the embedded server in"
    first_token = int(user.run())
    said = user.run(mounts=user.private_tmp(), namespaces=namespaces)
    assert said.startswith(refusal)
    assert "PrivateTmp" in said
    user.end_all()
    assert int(user.run(mounts=user.private_tmp(), namespaces=namespaces)) > first_token
    assert user.run().startswith(refusal)


def test_a_deleted_default_folder_gets_no_second_server(user: User) -> None:
    first_token = int(user.run())
    shutil.rmtree(user.folder)
    assert "Stop all processes that use the folder" in user.run(namespaces="--net")
    user.end_all()
    assert int(user.run()) > first_token


@pytest.mark.parametrize("starts", [True, False])
def test_process_1_of_a_container_is_left_with_no_zombie(user: User, starts: bool) -> None:
    if not starts:
        (user.folder / "appendonly.aof").mkdir(parents=True)
        (user.folder / "appendonlydir").write_text("in the way")
        user.folder.chmod(0o700)
    said = user.run(code=INIT, namespaces="--pid --fork --mount-proc")
    assert said == ("True []" if starts else "unavailable []")


@pytest.mark.parametrize(
    ("path", "options", "flags", "reason"),
    [
        ("/locks", "mode=700", MS_RDONLY, "Read-only file system"),
        ("", "mode=700", MS_RDONLY, "Read-only file system"),
        ("", "mode=700,nr_inodes=2", 0, "No space left on device"),
        ("", "mode=700,size=4k", 0, "No space left on device"),
    ],
)
def test_an_unwritable_folder_is_rejected_with_advice(
    user: User, scratch: Path, path: str, options: str, flags: int, reason: str
) -> None:
    said = user.run(f"embedded://{scratch}{path}", mounts=(tmpfs(scratch, options, flags),))
    assert said.startswith(
        f"ConfigurationError: can't run the embedded server in {scratch}{path}: {reason}: "
        "choose a folder"
    )
