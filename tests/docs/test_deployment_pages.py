"""The programs, commands and manifests of the deployment pages work as written.

No Kubernetes cluster is involved. The command of a manifest runs as a local process.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

import fencedlock
from tests.backends.etcd.ready import ready_client
from tests.docs.pages import DOCS, Addresses, named_block, save_files
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.programs import PATIENCE_SECONDS, ROOT, Program
from tests.support.server_programs import find_uwsgi
from tests.support.servers import LockServer, free_port
from tests.support.waiting import eventually

PAGES = DOCS / "deployment"
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
TERMINATED = 128 + signal.SIGTERM

pytestmark = [
    pytest.mark.skipif(not PAGES.exists(), reason="the documentation is not here"),
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM"),
]

Start = Callable[..., Program]


@pytest.fixture
def url(own_server: Callable[..., LockServer]) -> str:
    return own_server().url


@pytest.fixture
def start(tmp_path: Path, url: str) -> Iterator[Start]:
    """A function that starts a command in a folder that has the files of all these pages."""
    shutil.copytree(DOCS / "examples" / "kubernetes", tmp_path, dirs_exist_ok=True)
    for page in PAGES.glob("*.rst"):
        save_files(page, tmp_path, Addresses("", url, ""))
    started: list[Program] = []

    def start_program(*command: str, **variables: str) -> Program:
        in_folder = ("sh", "-c", 'cd "$0" && exec "$@"', str(tmp_path))
        variables = {"PATH": PATH, "FENCEDLOCK_URL": url, **variables}
        started.append(Program(*in_folder, *command, folder=tmp_path, **variables))
        return started[-1]

    yield start_program
    for program in started:
        program.kill()


@pytest.fixture(params=["ordinary-process", "pid-1"])
def container(request: pytest.FixtureRequest) -> list[str]:
    """A command prefix that runs the command as PID 1, as in a container, or an empty prefix."""
    if request.param == "ordinary-process":
        return []
    unshare = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"]).returncode:
        pytest.skip("this user cannot create a PID namespace here")
    return unshare


def terminate(program: Program, container: list[str] | None = None) -> int:
    """Send SIGTERM to the main process alone, as Kubernetes does, and return its exit status."""
    process = psutil.Process(program.process.pid)
    (main,) = process.children() if container else [process]
    main.terminate()
    return program.process.wait(PATIENCE_SECONDS)


def command_of(manifest: Path) -> list[str]:
    (command,) = re.findall(r"command: (\[.*?\])", manifest.read_text("utf-8"), re.DOTALL)
    return list(json.loads(command))


def get(port: int, path: str) -> bytes:
    """Return the body of a successful response, as soon as the server listens."""

    def attempt() -> list[bytes]:
        address = f"http://127.0.0.1:{port}{path}"
        try:
            with urllib.request.urlopen(address, timeout=PATIENCE_SECONDS) as response:
                return [response.read()]
        except OSError:
            return []

    return bytes(eventually(attempt)[0])


def test_the_deployment_passes_its_probes_and_releases_on_sigterm(
    start: Start, container: list[str], tmp_path: Path, url: str, connect: Connect
) -> None:
    manifest = tmp_path / "deployment.yaml"
    text = manifest.read_text("utf-8")
    variables = dict(re.findall(r'name: (\w+)\n +value: "(.*)"', text))
    probes = re.findall(r"path: (\S+)\n +port: (\d+)", text)
    assert {port for _, port in probes} == {variables["PORT"]}
    client = connect(url)

    def start_pod() -> Program:
        port = free_port()
        pod = start(*container, *command_of(manifest), **variables | {"PORT": str(port)})
        for path, _ in probes:
            get(port, path)
        return pod

    with fencedlock.FairLock("invoices", client=client):
        waiting = start_pod()
        eventually(lambda: client.inspect("invoices").waiters)
        assert terminate(waiting, container) == TERMINATED
        working = start_pod()
    assert working.hear().startswith("processing a batch")
    assert terminate(working, container) == TERMINATED
    assert_was_released(url, connect, "invoices")


def assert_was_released(url: str, connect: Connect, name: str) -> None:
    """Assert that the last holder released the lock, so that nobody had to take it over."""
    client = connect(url)
    assert not client.inspect(name).locked
    lock = fencedlock.FairLock(name, client=client)
    with lock:
        assert not lock.abandoned


def test_the_cron_job_skips_a_second_run_also_after_the_first_has_ended(
    start: Start, container: list[str], tmp_path: Path
) -> None:
    command = [*container, *command_of(tmp_path / "cronjob.yaml")]
    job = start(*command)
    assert job.hear().startswith("building the report")
    second = start(*command)
    second.end()
    assert second.hear() == ""
    assert terminate(job, container) == TERMINATED
    late = start(*command)
    assert late.hear() == ""
    late.end()
    # A retry would be skipped in the same way, and would turn the failed Job into a success.
    assert "backoffLimit: 0" in (tmp_path / "cronjob.yaml").read_text("utf-8")


def test_an_interruptible_job_exits_and_releases_on_sigterm(
    start: Start, url: str, connect: Connect
) -> None:
    program = start("python", "interruptible.py")
    program.expect("working")
    assert terminate(program) == TERMINATED
    assert_was_released(url, connect, "imports/catalog")


def test_a_graceful_job_finishes_and_releases_on_sigterm(
    start: Start, url: str, connect: Connect
) -> None:
    program = start("python", "graceful.py")
    program.expect("job started")
    assert terminate(program) == 0
    assert list(iter(program.hear, ""))[-2:] == ["job finished", "shutting down"]
    assert_was_released(url, connect, "imports/catalog")


def test_the_uwsgi_configuration_serves_a_request(start: Start, tmp_path: Path) -> None:
    port = free_port()
    configuration = tmp_path / "uwsgi.ini"
    configuration.write_text(configuration.read_text().replace(":8000", f":{port}"))
    server = start(find_uwsgi(), "uwsgi.ini", "--virtualenv", sys.prefix, "--pythonpath", str(ROOT))
    assert get(port, "/").startswith(b"built the report"), server.errors


@pytest.mark.parametrize(
    ("file", "output"),
    [("greenlets.py", "False"), ("initializer.py", "done"), ("handler.py", "saved")],
)
def test_the_programs_for_greenlets_workers_and_signal_handlers_run(
    start: Start, file: str, output: str
) -> None:
    program = start("python", file)
    program.expect(output)
    program.end()


def test_the_doctor_finds_no_error(start: Start, url: str) -> None:
    commands = named_block(PAGES / "index.rst", "first-doctor")
    doctor = start("bash", "-c", Addresses("", url, "").put_into(commands))
    severities = {line.split()[0] for line in iter(doctor.hear, "")}
    assert "ok" in severities, doctor.errors
    assert "error" not in severities


def test_the_acl_command_creates_a_user_who_can_lock(
    start: Start, url: str, connect: Connect
) -> None:
    if not shutil.which("redis-cli", path=PATH):
        pytest.skip("redis-cli is not installed")
    command = named_block(PAGES / "redis.rst", "redis-acl-command")
    start("bash", "-c", Addresses("", url, "").put_into(command)).expect("OK")
    url = url.replace("://", "://locker:password@")
    with fencedlock.RLock("orders/42", client=connect(url)):
        pass
    report = "\n".join(iter(start("python", "-m", "fencedlock", "doctor", "--url", url).hear, ""))
    assert "a round trip takes" in report
    assert "unprotected" not in report


def test_the_etcd3_client_example_acquires_a_lock(start: Start, etcd_server: EtcdServer) -> None:
    ready_client(etcd_server).close()  # skips the test if the package is missing
    code = named_block(PAGES / "etcd.rst", "etcd3-client")
    program = start("python", "-c", code.replace("2379", str(etcd_server.port)))
    assert program.hear().startswith("holding the lock"), program.errors
    program.end()
