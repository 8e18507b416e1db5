"""``etcdctl lock``, which uses Go's ``concurrency.Mutex``, shares a queue with our locks."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import fencedlock
from fencedlock._backends.etcd.keys import lock_keys
from tests.support.etcd_servers import EtcdServer, find_etcd
from tests.support.fixture_types import Connect, NewContender
from tests.support.waiting import eventually, queue_up


@pytest.fixture
def client(backend: EtcdServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, ttl=60)


@contextmanager
def etcdctl_lock(server: EtcdServer, name: str, folder: Path) -> Iterator[Callable[[], bool]]:
    """Run ``etcdctl lock`` during the body. Yield a function that says whether it has the lock."""
    prefix = lock_keys("fencedlock", name).queue.removesuffix(b"/")
    command = [find_etcd(server.kind, "etcdctl"), f"--endpoints={server.endpoint}"]
    command += ["--dial-timeout=60s", "lock", "--ttl=30", prefix.decode()]
    printed = folder / "printed"
    environment = os.environ | {"ETCDCTL_API": "3"}
    with (
        printed.open("wb") as output,
        subprocess.Popen(command, stdout=output, env=environment) as process,
    ):
        try:
            yield lambda: prefix in printed.read_bytes()  # it prints its key when it has the lock
        finally:
            process.terminate()  # etcdctl releases the lock on this signal


def test_etcdctl_excludes_our_lock(
    backend: EtcdServer,
    client: fencedlock.Client,
    contender: NewContender,
    name: str,
    tmp_path: Path,
) -> None:
    waiter = contender("thread", client)
    with etcdctl_lock(backend, name, tmp_path) as has_lock:
        eventually(has_lock)
        assert fencedlock.RLock(name, client=client).acquire(blocking=False) is False
        queue_up(client, name, waiter)
        assert (
            fencedlock.RLock(name, client=client).acquire(timeout=1) is False
        )  # long enough for a poll
        assert not waiter.answered()
        info = client.inspect(name)
        assert (info.locked, info.acquisition_id) == (True, "foreign")
    assert waiter.answer() is True
    assert not waiter.ask("abandoned", name)
    assert info.token_number is not None
    assert int(waiter.ask("token", name)) > info.token_number
    waiter.ask("release", name)


def test_our_lock_excludes_etcdctl(
    backend: EtcdServer,
    client: fencedlock.Client,
    contender: NewContender,
    name: str,
    tmp_path: Path,
) -> None:
    lock, later = fencedlock.RLock(name, client=client), contender("thread", client)
    lock.acquire()
    with etcdctl_lock(backend, name, tmp_path) as has_lock:
        (waiter,) = eventually(lambda: client.inspect(name).waiters)
        assert waiter.acquisition_id == "foreign"
        queue_up(client, name, later)
        lock.renew(ttl=90)  # this writes the key that etcdctl watches
        assert later.answered(0.5) is False
        assert not has_lock()
        lock.release()
        eventually(has_lock)
        assert client.inspect(name).acquisition_id == "foreign"
        assert not later.answered()
    assert later.answer() is True
    later.ask("release", name)
