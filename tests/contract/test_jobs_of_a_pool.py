"""A job of a thread pool does not reenter a lock that an earlier job has left held."""

import queue
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import fencedlock
from tests.support.waiting import is_free


@pytest.fixture(params=["concurrent.futures", "twisted"])
def run(request):
    """Runs a function as a job of its own, always in the same thread."""
    if request.param == "concurrent.futures":
        with ThreadPoolExecutor(1) as pool:
            yield lambda job: pool.submit(job).result(60)
        return
    pool = pytest.importorskip("twisted.python.threadpool").ThreadPool(1, 1)
    outcomes = queue.Queue()

    def run(job):
        pool.callInThreadWithCallback(lambda *outcome: outcomes.put(outcome), job)
        has_returned, result = outcomes.get(timeout=60)
        return result if has_returned else result.raiseException()

    pool.start()
    yield run
    pool.stop()


def in_statement(lock):
    with lock:
        pass


def in_function(lock):
    return lock.acquire(timeout=60)


@pytest.mark.parametrize(
    "job_of",
    [
        pytest.param(lambda lock, _: lock.acquire, id="method"),
        pytest.param(lambda lock, _: lock.__enter__, id="enter"),
        pytest.param(lambda lock, _: partial(in_function, lock), id="function"),
        pytest.param(lambda lock, _: partial(in_statement, lock), id="statement"),
        pytest.param(lambda lock, _: fencedlock.MultiLock([lock]).acquire, id="MultiLock"),
        pytest.param(
            lambda lock, client: fencedlock.exclusive(lock.name, client=client)(lambda: None),
            id="decorator",
        ),
    ],
)
def test_a_later_job_is_refused_and_the_first_acquisition_can_be_released(
    job_of, run, client, name
):
    lock = fencedlock.RLock(name, client=client)
    assert run(partial(in_function, lock))
    with pytest.raises(fencedlock.WouldDeadlockError, match=r"use fencedlock\.Lock"):
        run(job_of(lock, client))
    assert not run(partial(lock.acquire, False))
    assert run(lambda: lock.token).lock == name
    run(lock.release)
    assert is_free(client, name)


@pytest.mark.parametrize("side", ["read", "write"])
def test_a_later_job_cannot_use_the_write_lock_of_an_earlier_job(side, run, client, name):
    both = fencedlock.RWLock(name, client=client)
    assert run(both.write.acquire)
    with pytest.raises(fencedlock.WouldDeadlockError):
        run(getattr(both, side).acquire)
    run(both.write.release)
    assert is_free(client, name)


def test_each_job_can_nest_its_own_acquisitions(run, client, name):
    lock = fencedlock.RLock(name, client=client)

    def nest():
        assert in_function(lock)
        with lock:
            depth = lock.depth
        lock.release()
        return depth

    assert [run(nest), run(nest)] == [2, 2]


def test_jobs_reenter_the_lock_of_the_pools_initializer(client, name):
    lock = fencedlock.RLock(name, client=client)
    with ThreadPoolExecutor(1, initializer=lock.acquire) as pool:
        assert pool.submit(lock.acquire, False).result(60)
        assert pool.submit(lambda: lock.depth).result(60) == 2
