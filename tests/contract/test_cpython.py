"""CPython's own tests of RLock and Condition, unmodified, judge our locks."""

from __future__ import annotations

import itertools
import sys
import threading
import unittest
import warnings

import pytest

import fencedlock
from fencedlock._core.capabilities import Feature
from tests.support.any_server import contract_kinds_and
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import POSTGRESQL_KINDS
from tests.support.servers import LockServer

try:
    from test import lock_tests
except ImportError:
    pytest.skip("this Python comes without its test package", allow_module_level=True)

needs_shared_locks = pytest.mark.needs(Feature.SHARED_LOCKS)

_numbers = itertools.count(1)


@pytest.fixture(params=[*contract_kinds_and(*POSTGRESQL_KINDS), "memory"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.mark.parametrize(
    ("cls", "suite"),
    [
        ("FairLock", "RLockTests"),
        pytest.param("Semaphore", "SemaphoreTests", marks=needs_shared_locks),
        pytest.param(
            "BoundedSemaphore",
            "BoundedSemaphoreTests",
            marks=[needs_shared_locks, pytest.mark.slow],
        ),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in (
                ("Lock", "LockTests"),
                ("RLock", "RLockTests"),
                ("RLock", "ConditionTests"),
                ("FairLock", "ConditionTests"),
            )
        ),
    ],
)
def test_suite(suite: str, cls: str, backend: LockServer, connect: Connect) -> None:
    client = connect(backend.url)
    client._state.scheduler.start()
    _start_threads(client)
    make = lambda *a, **k: getattr(client, cls)(f"cpython/{next(_numbers)}", *a, **k)  # noqa: E731
    hole = (
        {"locktype": staticmethod(make), "semtype": staticmethod(make)}
        if suite != "ConditionTests"
        else {"condtype": staticmethod(lambda lock=None: threading.Condition(lock or make()))}
    )
    case = type(suite, (getattr(lock_tests, suite),), hole)
    tests = unittest.defaultTestLoader.loadTestsFromTestCase(case)
    assert tests.countTestCases() > 5
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)  # the suite drops held locks on purpose
        result = unittest.TextTestRunner(stream=sys.stderr, verbosity=2).run(tests)
    assert result.wasSuccessful(), [*result.failures, *result.errors]
    assert result.testsRun == tests.countTestCases()


def _start_threads(client: fencedlock.Client) -> None:
    """Start the client's threads before the suite, because the suite counts threads."""
    lock = client.FairLock(f"cpython/{next(_numbers)}")
    with lock:
        waiter = threading.Thread(target=lock.acquire, kwargs={"timeout": 0.2})
        waiter.start()
        waiter.join()
