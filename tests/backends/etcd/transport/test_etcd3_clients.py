"""``connect()`` with a client object of the ``etcd3`` package. Run with ``tox run -e etcd3``."""

import os
import pickle
import subprocess
import sys
import threading
import time
import weakref

import pytest

import fencedlock
from fencedlock.fencing.etcd import EtcdFence
from tests.backends.etcd.ready import ready_client
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.waiting import eventually


def test_an_etcd3_client_supports_acquire_renewal_and_hand_off(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    etcd = ready_client(backend)
    client = connect(etcd, ttl=3)
    lock = fencedlock.FairLock(name, client=client)
    tokens: list[int] = []

    def visit() -> None:
        with fencedlock.FairLock(name, client=client) as token:
            tokens.append(int(token))

    with lock as token, lock:
        waiter = threading.Thread(target=visit)
        waiter.start()
        eventually(lambda: lock.info().waiters)
        until = time.monotonic() + 4
        while time.monotonic() < until:
            lock.ensure_held()
            time.sleep(0.05)
        released = time.monotonic()
    waiter.join(60)
    assert time.monotonic() - released < 2
    assert tokens[0] > int(token)
    client.close()
    etcd.put("still", "works")  # close() must leave the etcd3 client's channel open
    assert etcd.get("still")[0] == b"works"


def test_an_etcd3_client_behind_a_proxy_is_recognized(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    etcd = ready_client(backend)
    with fencedlock.Lock(name, client=connect(weakref.proxy(etcd))):
        assert fencedlock.Lock(name, client=connect(backend.url)).locked()


class AsyncEtcd3Client:
    """Stands for the client of python-etcd3-async, which can't be installed beside etcd3."""

    __module__ = "etcd3.async_single_client"

    @property
    def channel(self) -> object:
        raise RuntimeError("There is no current event loop in thread 'fencedlock-grpc'.")

    async def __aenter__(self) -> None: ...


def test_an_asyncio_client_is_rejected_at_once() -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="a URL or a synchronous client"):
        fencedlock.connect(AsyncEtcd3Client())
    with pytest.raises(fencedlock.ConfigurationError, match="EtcdFence needs a client from"):
        EtcdFence(AsyncEtcd3Client())


def test_channel_metadata_and_timeout_are_read_on_every_call(
    guarded: EtcdServer, connect: Connect
) -> None:
    etcd = ready_client(guarded, user="root", password="sesame", timeout=3)
    lock = fencedlock.RLock("x", client=connect(etcd, ttl=9))
    with lock:
        pass
    other = ready_client(guarded, user="root", password="sesame")
    etcd.channel.close()
    etcd.channel, etcd.metadata = other.channel, other.metadata
    with lock as token:
        assert token
    etcd.metadata = None
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="user"):
        lock.acquire()
    etcd.metadata = other.metadata
    etcd.timeout = 0.3
    guarded.freeze()
    try:
        began = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.acquire(False)
        assert time.monotonic() - began < 3
    finally:
        guarded.thaw()


def test_an_inherited_etcd3_client_is_rejected_after_a_fork(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    lock = fencedlock.RLock(name, client=connect(ready_client(backend)))
    with lock:
        pass
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            lock.acquire()
        except fencedlock.BackendMisconfiguredError as error:
            status = 0 if "before a fork" in str(error) else 2
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    with lock:
        pass


def test_after_a_fork_in_c_a_new_url_client_is_rejected_too(backend: EtcdServer, name: str) -> None:
    ready_client(backend)  # skips the test if etcd3 is unavailable
    command = [
        sys.executable,
        "-m",
        "tests.environments.copying",
        "used_by_another_on_etcd",
        backend.url,
        name,
    ]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (ran.returncode, ran.stdout) == (0, "done\n"), ran.stderr


def test_locks_of_an_etcd3_client_cannot_be_pickled(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    with pytest.raises(TypeError, match="pass a URL"):
        pickle.dumps(fencedlock.RLock(name, client=connect(ready_client(backend))))
