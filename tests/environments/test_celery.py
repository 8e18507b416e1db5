"""Locks in Celery workers: pools, soft time limits, shutdown and serialized errors."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

import fencedlock
from fencedlock import errors
from tests.support.fixture_types import Connect
from tests.support.programs import Program
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually

TOGETHER = 3
TIMES = 20

Worker = Callable[..., Program]


@pytest.fixture
def worker(
    server: RedisServer, command: Callable[..., Program], name: str, tmp_path: Path
) -> Worker:
    """A function that starts a worker with this kind of pool. The worker sends itself tasks."""
    pytest.importorskip("celery", reason="celery is not installed")
    (tmp_path / "counter").write_text("0")
    (tmp_path / "notes").touch()

    def start(pool: str, url: str, task: str, tasks: int, **environment: str) -> Program:
        if pool not in {"prefork", "threads"} and find_spec(pool) is None:
            pytest.skip(f"{pool} is not installed")
        return command(
            *(
                sys.executable,
                "-m",
                "celery",
                "-A",
                "tests.environments.celery_application",
                "worker",
            ),
            *(
                "-P",
                pool,
                "-c",
                str(TOGETHER),
                "--without-gossip",
                "--without-mingle",
                "--without-heartbeat",
                "-l",
                "WARNING",
            ),
            BROKER_URL=server.url,
            LOCK_URL=url,
            LOCK_NAME=name,
            FOLDER=str(tmp_path),
            TASK=task,
            TASKS=str(tasks),
            C_FORCE_ROOT="1",
            **environment,
        )

    return start


def notes(folder: Path, beginning: str = "") -> list[str]:
    return [
        line for line in (folder / "notes").read_text().splitlines() if line.startswith(beginning)
    ]


def ended(running: Program, number: int = signal.SIGTERM) -> None:
    running.process.send_signal(number)
    assert running.process.wait(60) == 0, running.errors


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_tasks_of_a_pool_exclude_each_other(
    pool: str, server: RedisServer, worker: Worker, name: str, tmp_path: Path
) -> None:
    running = worker(pool, server.url, f"count {TIMES} {TOGETHER}", TOGETHER)
    eventually(lambda: len(notes(tmp_path, "counted")) == TOGETHER, 60)
    assert len(set(notes(tmp_path, "token"))) == TOGETHER * TIMES, notes(tmp_path)
    assert (tmp_path / "counter").read_text() == str(TOGETHER * TIMES)
    ended(running)
    assert server.leftovers(name) == set()


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_tasks_of_a_pool_exclude_each_other_on_etcd(
    pool: str, etcd_server: LockServer, worker: Worker, name: str, tmp_path: Path
) -> None:
    running = worker(pool, etcd_server.url, f"count {TIMES} {TOGETHER}", TOGETHER)
    eventually(lambda: len(notes(tmp_path, "counted")) == TOGETHER, 60)
    assert len(set(notes(tmp_path, "token"))) == TOGETHER * TIMES, notes(tmp_path)
    assert (tmp_path / "counter").read_text() == str(TOGETHER * TIMES)
    ended(running)
    assert etcd_server.leftovers(name) == set()


def test_a_soft_time_limit_interrupts_acquire_and_removes_the_waiter(
    lock_server: LockServer, worker: Worker, connect: Connect, name: str, tmp_path: Path
) -> None:
    """SoftTimeLimitExceeded is raised while another client still holds the lock.

    The test sends the signal that Celery sends at the limit.
    """
    holder = connect(lock_server.url, ttl=30)
    with fencedlock.RLock(name, client=holder):
        running = worker("prefork", lock_server.url, "wait", 1)
        eventually(lambda: holder.inspect(name).waiters, 60)
        (line,) = notes(tmp_path, "waiting")
        os.kill(int(line.split()[1]), signal.SIGUSR1)
        eventually(lambda: len(notes(tmp_path)) == 2)
        assert notes(tmp_path)[1] == "SoftTimeLimitExceeded"
        eventually(lambda: holder.inspect(name).waiters == ())
    ended(running)
    # If the signal interrupted a request, the server keeps the claim's tombstone for a while.
    eventually(lambda: lock_server.leftovers(name) <= {":withdrawn"})


@pytest.mark.parametrize("how", ["the worker", "each child, after its task"])
def test_prefork_children_release_their_locks_at_exit(
    how: str, lock_server: LockServer, worker: Worker, name: str, tmp_path: Path
) -> None:
    """The locks are released long before their leases would have expired."""
    if how == "the worker":
        running = worker("prefork", lock_server.url, "keep", 1)
        eventually(lambda: notes(tmp_path), 60)
    else:
        running = worker("prefork", lock_server.url, "keep", 3, TASKS_PER_CHILD="1")
        eventually(lambda: len(notes(tmp_path)) == 3, 30)
    assert set(notes(tmp_path)) == {"kept True"}
    ended(running)
    eventually(lambda: lock_server.leftovers(name) == set())


def test_the_lock_of_a_running_thread_is_abandoned_when_a_prefork_child_exits(
    lock_server: LockServer, worker: Worker, connect: Connect, name: str, tmp_path: Path
) -> None:
    running = worker("prefork", lock_server.url, "start_thread", 1)
    eventually(lambda: notes(tmp_path), 60)
    ended(running)
    lock = fencedlock.FairLock(name, client=connect(lock_server.url))
    with lock.within(90):
        assert lock.abandoned


CALLER = """
import sys, celery, fencedlock.errors
url, serializer, queue = sys.argv[1:]
app = celery.Celery(broker=url, backend=url)
app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
for name in fencedlock.errors.__all__:
    try:
        app.send_task("tests.environments.celery_application.fail", [name], queue=queue).get(60)
    except getattr(fencedlock, name) as error:
        print(type(error).__name__, error, error.lock)
"""


@pytest.mark.parametrize(("serializer", "lock"), [("json", None), ("pickle", "orders")])
def test_errors_keep_their_class_and_message_in_task_results(
    serializer: str, lock: str | None, server: RedisServer, worker: Worker, name: str
) -> None:
    url = server.url
    running = worker("prefork", url, "fail", 0, RESULT_URL=url, RESULT_SERIALIZER=serializer)
    caller = subprocess.run(
        [sys.executable, "-c", CALLER, url, serializer, name], capture_output=True, text=True
    )
    expected = [f"{each} message {lock}" for each in errors.__all__]
    assert caller.stdout.splitlines() == expected, caller.stderr
    ended(running)
