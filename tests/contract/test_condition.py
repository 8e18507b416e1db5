"""threading.Condition works with Lock and RLock."""

import threading
from typing import Any, cast

import pytest

import fencedlock
from tests.contract.contract_helpers import ALL_SERVER_KINDS
from tests.support.waiting import eventually


def test_wait_and_notify_work_with_a_lock(client: fencedlock.Client, name: str) -> None:
    condition, heard = threading.Condition(cast("Any", fencedlock.Lock(name, client=client))), []

    def listen() -> None:
        with condition:
            heard.append(condition.wait(30))

    listener = threading.Thread(target=listen)
    listener.start()
    eventually(lambda: condition._waiters)  # type: ignore[attr-defined]
    with condition:
        condition.notify()
    listener.join()
    assert heard == [True]


@pytest.mark.parametrize("server_kind", ALL_SERVER_KINDS)
def test_wait_restores_the_rlock_depth_with_a_greater_token(
    client: fencedlock.Client, name: str
) -> None:
    condition = threading.Condition(fencedlock.RLock(name, client=client))  # type: ignore[arg-type]
    lock = fencedlock.RLock(name, client=client)
    ready: list[int] = []

    def notify() -> None:
        with condition:
            ready.append(1)
            condition.notify()

    with condition, condition:
        before = lock.token
        thread = threading.Thread(target=notify)
        thread.start()
        assert condition.wait_for(lambda: ready, timeout=10)
        assert lock._recursion_count() == 2
        assert lock.info().depth == 2
        assert lock.token > before
    thread.join()
    assert not lock.locked()
