"""Lock is owned by the lock object: any thread may release it, and it is not reentrant."""

import copy
import pickle
import threading

import pytest

import fencedlock
from tests.contract.contract_helpers import in_thread
from tests.support.contenders import Contender
from tests.support.executors import UnrelatedThreads
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer
from tests.support.waiting import eventually


def test_another_thread_may_release(client: fencedlock.Client, other: Contender, name: str) -> None:
    lock = fencedlock.Lock(name, client=client)
    assert lock.acquire()
    token = lock.token
    assert other.ask("acquire", name, False) is False
    in_thread(lock.ensure_held)
    in_thread(lock.release)
    assert other.ask("acquire", name) is True
    assert other.ask("token", name) > token
    with pytest.raises(fencedlock.NotOwnedError, match="release unlocked lock"):
        lock.release()


def test_two_lock_objects_exclude_each_other_in_one_thread(
    client: fencedlock.Client, name: str
) -> None:
    one, two = fencedlock.Lock(name, client=client), fencedlock.Lock(name, client=client)
    with one:
        assert not two.acquire(False)
        assert not one.acquire(timeout=0.05)
        with pytest.raises(fencedlock.NotOwnedError, match="another lock object of this process"):
            two.release()
    with two:
        assert two.locked()
        assert one.locked()


def test_a_lock_and_an_rlock_with_the_same_name_exclude_each_other(
    client: fencedlock.Client, other: Contender, name: str
) -> None:
    with fencedlock.Lock(name, client=client):
        assert not fencedlock.RLock(name, client=client).acquire(False)
        assert other.ask("acquire", name, False) is False
    with fencedlock.RLock(name, client=client):
        assert not fencedlock.Lock(name, client=client).acquire(False)


def test_a_second_acquire_waits_until_somebody_releases(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.Lock(name, client=client)
    lock.acquire()
    first = lock.token
    waiter = threading.Thread(target=lock.acquire)
    waiter.start()
    eventually(lambda: lock.info().waiters)
    lock.release()
    waiter.join()
    assert lock.token > first
    lock.release()


@pytest.mark.parametrize("server_kind", ["valkey", "memory"])
def test_a_with_block_reports_a_loss_that_another_thread_has_already_released(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=600)
    lock = fencedlock.Lock(name, client=client)
    with pytest.raises(fencedlock.LockLostError), lock as lost:
        client.force_release(name)
        with pytest.raises(fencedlock.LockLostError):
            lock.renew()
        with pytest.raises(fencedlock.LockLostError):
            in_thread(lock.release)
        in_thread(lock.acquire)
    assert lock.token > lost
    assert client.inspect(name).token_number == int(lock.token)
    lock.release()


@pytest.mark.parametrize("server_kind", ["valkey", "memory"])
def test_each_thread_that_has_lost_a_lock_object_gets_an_error_from_its_release(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=600)
    lock = fencedlock.Lock(name, client=client)
    with UnrelatedThreads(1) as first, UnrelatedThreads(1) as second:
        for thread in (first, second):
            assert thread.submit(lock.acquire, timeout=60).result()
            client.force_release(name)
        with lock as token:
            for thread in (first, second):
                with pytest.raises(fencedlock.LockLostError):
                    thread.submit(lock.release).result(60)
            assert client.inspect(name).token_number == int(token)


def test_copy_returns_the_same_lock_and_pickle_creates_a_new_owner(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.Lock(name, client=client)
    assert copy.copy(lock) is copy.deepcopy(lock) is lock
    other = pickle.loads(pickle.dumps(lock))
    with lock:
        assert not other.acquire(False)
