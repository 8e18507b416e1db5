"""Locks work, and call no mock, while the application's tests replace the functions of ``time``."""

import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from unittest import mock

import pytest

import fencedlock
from fencedlock._platform.interrupts import make_mutex
from tests.support.contenders import visit
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer


@pytest.fixture(
    params=[
        "memory",
        "valkey",
        "etcd35",
        "postgresql18",
        "sentinel",
        "cluster",
        "quorum",
    ]
)
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def use_locks(url: str, connect: Connect, name: str) -> None:
    """Connect, contend for a lock, renew it, time out on it, and close the client."""
    client = connect(url)
    client.statistics()
    lock = fencedlock.Lock(name, client=client)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(visit, [fencedlock.FairLock(name, client=client)] * 20))
    with lock, fencedlock.RLock(f"{name}/other", client=client):
        lock.renew()
        assert client.inspect(name).holder
        with pytest.raises(TimeoutError), lock.within(0.1):
            pass
    client.close()


@pytest.mark.parametrize("function", ["sleep", "time", "time_ns"])
def test_a_mock_of_a_time_function_is_not_called(
    function: str, backend: LockServer, connect: Connect, name: str
) -> None:
    real = getattr(time, function)
    callers: set[str] = set()

    def record(*arguments: float) -> object:
        callers.add(sys._getframe(1).f_globals["__name__"])
        return real(*arguments)

    with mock.patch(f"time.{function}", record):
        use_locks(backend.url, connect, name)
    assert not [each for each in callers if each.startswith("fencedlock")]


def _freezegun() -> AbstractContextManager[object]:
    freezegun = pytest.importorskip("freezegun")
    # gRPC calculates its deadlines with time.time(), and compares them with the real clock.
    frozen: AbstractContextManager[object] = freezegun.freeze_time("2020-01-01", ignore=["grpc"])
    return frozen


def _time_machine() -> AbstractContextManager[object]:
    time_machine = pytest.importorskip("time_machine")
    frozen: AbstractContextManager[object] = time_machine.travel(0, tick=False)
    return frozen


@pytest.mark.parametrize("freeze", [_freezegun, _time_machine])
def test_locks_work_while_the_clock_is_frozen(
    freeze: Callable[[], AbstractContextManager[object]],
    backend: LockServer,
    connect: Connect,
    name: str,
) -> None:
    if freeze is _time_machine and isinstance(backend, EtcdServer):
        pytest.skip("time-machine can't leave out gRPC")
    with freeze():
        use_locks(backend.url, connect, name)


def test_a_thread_that_waits_for_a_busy_mutex_does_not_call_time_sleep() -> None:
    mutex = make_mutex()

    def enter() -> None:
        with mutex:
            pass

    with (
        mock.patch("time.sleep", side_effect=AssertionError("a test must not sleep")),
        ThreadPoolExecutor(1) as pool,
    ):
        with mutex:
            entered = pool.submit(enter)
            with pytest.raises(TimeoutError):
                entered.result(0.1)
        entered.result(60)


IMPORTED_UNDER_A_MOCK = """
from unittest import mock

with mock.patch("time.sleep") as sleep:
    from fencedlock._platform import waits
waits.sleep(0.001)
sleep.assert_not_called()
"""


def test_a_mock_that_was_active_during_the_import_is_not_kept() -> None:
    subprocess.run([sys.executable, "-c", IMPORTED_UNDER_A_MOCK], check=True)
