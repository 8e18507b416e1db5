"""The steps of ``docs/howto/migrating.rst``, and its tables for filelock and ``fcntl.flock``.

The tables' tests run the code in the cells, with the real library on the left side.
"""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import filelock
import pytest

import fencedlock
from fencedlock.compat import redis_py
from tests.docs.pages import DOCS, TIMEOUT_SECONDS
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

INNER_ATOMIC = """
import contextlib, fencedlock
from django.conf import settings
from django.db import connection, transaction

fencedlock.configure("memory://")
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
cursor = connection.cursor()
cursor.execute("CREATE TABLE payments (amount INTEGER)")

with transaction.atomic():
    with contextlib.suppress(ValueError), fencedlock.RLock("orders/42"), transaction.atomic():
        cursor.execute("INSERT INTO payments VALUES (30)")
        raise ValueError
assert cursor.execute("SELECT count(*) FROM payments").fetchone() == (0,)
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "cache.lock"


def replacement_of(call: str, table: str) -> str:
    """Return the first piece of code in the right cell of the row whose left cell has the call."""
    page = (DOCS / "howto" / "migrating.rst").read_text("utf-8")
    rows = page.split(f"list-table:: {table}\n")[1].split("\n.. ")[0].split("   * - ")[1:]
    cells = [row.split("\n     - ") for row in rows]
    (after,) = [after for before, after in cells if f"``{call}``" in before]
    return str(re.findall(r"``(.+?)``", after)[0])


def run_with_body(statement: str, **variables: Any) -> None:
    """Run a statement of a table with a short timeout, and then the code that it protects."""
    body = "\n    body()" if statement.endswith(":") else "\nbody()"
    exec(
        statement.replace("5", "0.01") + body,
        {"body": partial(pytest.fail, f"{statement} ran its body without the lock"), **variables},
    )


@pytest.mark.parametrize(
    "call",
    [
        "with FileLock(path, timeout=5):",
        "with FileLock(path, blocking=False):",
        "with lock.acquire(timeout=5):",
        "lock.acquire(timeout=5)",
        "lock.acquire(5)",
        "lock.acquire(blocking=False)",
    ],
)
def test_a_filelock_call_and_its_replacement_raise_if_the_lock_is_busy(
    call: str, path: Path, client: fencedlock.Client
) -> None:
    with filelock.FileLock(path), pytest.raises(filelock.Timeout):
        run_with_body(call, FileLock=filelock.FileLock, path=path, lock=filelock.FileLock(path))

    lock = fencedlock.RLock("cache", client=client)
    with fencedlock.Lock("cache", client=client), pytest.raises(TimeoutError):
        run_with_body(replacement_of(call, "filelock"), lock=lock)


def test_two_objects_in_one_thread_exclude_each_other_unless_they_are_rlocks(
    path: Path, client: fencedlock.Client
) -> None:
    with filelock.FileLock(path), pytest.raises(filelock.Timeout):
        filelock.FileLock(path).acquire(blocking=False)

    with fencedlock.Lock("cache", client=client):
        assert not fencedlock.Lock("cache", client=client).acquire(blocking=False)

    second = fencedlock.RLock("cache", client=client)
    with fencedlock.RLock("cache", client=client), second.within(0):
        assert second.depth == 2


def test_is_locked_and_its_replacement_are_true_only_for_the_holder(
    path: Path, client: fencedlock.Client
) -> None:
    old_lock = filelock.FileLock(path)
    lock = fencedlock.RLock("cache", client=client)
    replacement = replacement_of("lock.is_locked", "filelock")

    with filelock.FileLock(path), fencedlock.Lock("cache", client=client):
        assert (old_lock.is_locked, eval(replacement, {"lock": lock})) == (False, False)
    with old_lock, lock:
        assert (old_lock.is_locked, eval(replacement, {"lock": lock})) == (True, True)


@pytest.mark.parametrize(
    "call", ["flock(file, LOCK_EX | LOCK_NB)", "flock(file, LOCK_SH | LOCK_NB)"]
)
def test_a_flock_call_and_its_replacement_raise_if_the_lock_is_busy(
    call: str, path: Path, client: fencedlock.Client
) -> None:
    fcntl = pytest.importorskip("fcntl", reason="Windows has no flock")
    with path.open("a") as holder, path.open("a") as file:
        fcntl.flock(holder, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            run_with_body(call, file=file, **vars(fcntl))

    lock = fencedlock.Lock("cache", client=client)
    rwlock = fencedlock.RWLock("index", client=client)
    replacement = replacement_of(call, "fcntl.flock")
    with (
        fencedlock.Lock("cache", client=client),
        fencedlock.RWLock("index", client=client).write,
        ThreadPoolExecutor(1) as other_thread,  # because a writer's own thread may read
        pytest.raises(BlockingIOError),
    ):
        other_thread.submit(run_with_body, replacement, lock=lock, rwlock=rwlock).result()


@pytest.mark.parametrize(
    ("call", "table"), [("FileLock(path)", "filelock"), ('file = open(path, "a")', "fcntl.flock")]
)
def test_hosts_with_different_lock_files_get_the_same_lock(call: str, table: str) -> None:
    code = replacement_of(call, table).removeprefix("lock = ")
    names = {
        eval(code, {"Lock": str, "RLock": str, "os": os, "path": f"{tmpdir}/mail.lock"})
        for tmpdir in ("/tmp", "/var/tmp")
    }
    assert len(names) == 1


def test_a_worker_with_both_locks_excludes_the_others_and_its_token_fits_between_theirs(
    own_server: Callable[..., RedisServer], connect: Connect
) -> None:
    server = own_server()
    client = connect(server.url)
    with server.client() as redis:
        drop_in = redis.lock("orders/42", timeout=60, lock_class=redis_py.Lock)
        with drop_in:
            before = drop_in.fencing_token
        with drop_in, fencedlock.Lock("orders/42", client=client) as token:
            assert not redis.lock("orders/42").acquire(blocking=False)
            assert not fencedlock.Lock("orders/42", client=client).acquire(blocking=False)
        with drop_in:
            assert before < token < drop_in.fencing_token


def test_a_loop_around_a_condition_sees_a_change_without_a_notification(
    client: fencedlock.Client,
) -> None:
    condition = threading.Condition(fencedlock.RLock("jobs", client=client))
    jobs = []

    def produce() -> None:
        with fencedlock.RLock("jobs", client=client):
            jobs.append("resize")

    with ThreadPoolExecutor(1) as other_thread, condition:
        before = fencedlock.assert_held("jobs")
        other_thread.submit(produce)
        while not jobs:
            condition.wait(timeout=0.01)
        assert fencedlock.assert_held("jobs") > before


def test_an_inner_atomic_rolls_back_the_writes_of_a_locked_block() -> None:
    pytest.importorskip("django")
    subprocess.run([sys.executable, "-c", INNER_ATOMIC], check=True, timeout=TIMEOUT_SECONDS)
