"""CPython's unmodified tests of Lock, RLock, Semaphore and Condition, run on our locks."""

import itertools
import sys
import threading
import unittest
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._core.capabilities import Feature
from tests.support.any_server import contract_kinds_and
from tests.support.cpython import cpython_tests
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import POSTGRESQL_KINDS
from tests.support.servers import LockServer

lock_tests = cpython_tests("lock_tests")

needs_shared_locks = pytest.mark.needs(Feature.SHARED_LOCKS)

_numbers = itertools.count(1)

# This test expects the lock of a thread that has ended to stay held. We free such a lock at its
# next renewal, which on etcd can be due after 50 ms.
MAY_FAIL_ON_ETCD = ["test_locked_with_2threads"]

NOT_FOR_US = ["test_constructor_noargs"]  # Our constructors take a name and options.


@pytest.fixture(params=[*contract_kinds_and(*POSTGRESQL_KINDS), "memory"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(autouse=True)
def _list_only_leaked_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``test_thread_leak`` count only the objects that Python makes for new foreign threads.

    It would otherwise fail whenever a background thread or a thread of an earlier test ends.
    """
    list_all = threading.enumerate
    earlier = list_all()

    def list_leaked() -> list[threading.Thread]:
        foreign = [each for each in list_all() if isinstance(each, threading._DummyThread)]
        return [each for each in foreign if each not in earlier]

    monkeypatch.setattr(threading, "enumerate", list_leaked)


@pytest.mark.parametrize(
    ("cls", "suite"),
    [
        ("FairLock", "RLockTests"),
        pytest.param("Semaphore", "SemaphoreTests", marks=needs_shared_locks),
        pytest.param("BoundedSemaphore", "BoundedSemaphoreTests", marks=needs_shared_locks),
        ("Lock", "LockTests"),
        ("RLock", "RLockTests"),
        ("RLock", "ConditionTests"),
        ("FairLock", "ConditionTests"),
    ],
)
def test_suite(suite: str, cls: str, backend: LockServer, connect: Connect) -> None:
    client = connect(backend.url)
    client._state.scheduler.start()
    _start_threads(client)

    def make(*args: object, **kwargs: object) -> object:
        return getattr(fencedlock, cls)(f"cpython/{next(_numbers)}", *args, **kwargs, client=client)

    case = _fill_in(suite, make)
    tests = unittest.defaultTestLoader.loadTestsFromTestCase(case)
    assert tests.countTestCases() > 5
    result = unittest.TextTestRunner(stream=sys.stderr, verbosity=2).run(tests)
    for test, traceback in [*result.failures, *result.errors]:
        method = test.id().split()[0].rpartition(".")[2]  # a subtest's parameters follow a space
        is_known = isinstance(backend, EtcdServer) and method in MAY_FAIL_ON_ETCD
        assert is_known or _threading_fails_too(suite, cls, method), traceback
    assert result.testsRun == tests.countTestCases()


def _fill_in(suite: str, make: Callable[..., Any]) -> type[unittest.TestCase]:
    """Return CPython's suite for the locks that ``make`` creates."""
    hole = (
        {"locktype": staticmethod(make), "semtype": staticmethod(make)}
        if suite != "ConditionTests"
        else {"condtype": staticmethod(lambda lock=None: threading.Condition(lock or make()))}
    )
    # CPython's setUp and tearDown compare the threads of the process, but assert nothing. After any
    # change, they collect the garbage 300 times, which takes minutes late in a long run.
    no_comparison = {"setUp": lambda _: None, "tearDown": lambda _: None}
    left_out = dict.fromkeys(NOT_FOR_US)
    return type(suite, (getattr(lock_tests, suite),), hole | no_comparison | left_out)


def _threading_fails_too(suite: str, cls: str, method: str) -> bool:
    """Return True if this Python's own lock fails the test.

    The tests may be from a later release. Python 3.15.1 fails ``test_nan_timeout`` of conditions.
    """
    case = _fill_in(suite, getattr(threading, "RLock" if cls == "FairLock" else cls))
    result = unittest.TestResult()
    case(method).run(result)
    return not result.wasSuccessful()


def _start_threads(client: fencedlock.Client) -> None:
    """Start the client's threads before the suite, so that it waits only for its own threads."""
    lock = fencedlock.FairLock(f"cpython/{next(_numbers)}", client=client)
    with lock:
        waiter = threading.Thread(target=lock.acquire, kwargs={"timeout": 0.2})
        waiter.start()
        waiter.join()
