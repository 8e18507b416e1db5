"""``threading.Condition`` stays usable after ``wait`` fails because of its ``RLock``."""

import threading

import pytest

import fencedlock
from tests.support.fixture_types import Connect, NewRedis
from tests.support.waiting import eventually


class TestCondition:
    """``Condition.wait`` leaves no waiter behind if its lock was lost or can't be reacquired.

    A leftover waiter would consume a later ``notify``.
    """

    def test_wait_on_a_lost_lock_raises_and_leaves_no_waiter(
        self, client: fencedlock.Client, name: str
    ) -> None:
        condition = threading.Condition(fencedlock.RLock(name, client=client))  # type: ignore[arg-type]
        with pytest.raises(fencedlock.LockLostError), condition:
            client.force_release(name)
            condition.wait(5)
        self.works(condition)

    def test_wait_for_on_a_lost_lock_raises_and_leaves_no_waiter(
        self, client: fencedlock.Client, name: str
    ) -> None:
        condition = threading.Condition(fencedlock.RLock(name, client=client))  # type: ignore[arg-type]
        with pytest.raises(fencedlock.LockLostError), condition:
            client.force_release(name)
            condition.wait_for(lambda: False, 5)
        self.works(condition)

    def test_a_wait_that_cannot_reacquire_raises_and_leaves_no_waiter(
        self, own_server: NewRedis, connect: Connect
    ) -> None:
        server = own_server()
        client = connect(server.url, outage_timeout=0.3, socket_timeout=0.3)
        condition = threading.Condition(fencedlock.RLock("x", client=client))  # type: ignore[arg-type]

        def wait() -> None:
            with condition:
                entered.set()
                condition.wait(1.0)

        entered = threading.Event()
        failed: list[BaseException] = []

        def run() -> None:
            try:
                wait()
            except fencedlock.FencedLockError as error:
                failed.append(error)

        thread = threading.Thread(target=run)
        thread.start()
        assert entered.wait(20)
        eventually(lambda: condition._waiters and not client.inspect("x").locked)  # type: ignore[attr-defined]
        server.kill()
        thread.join(20)
        assert len(failed) == 1
        server.start()
        self.works(condition)

    def works(self, condition: threading.Condition) -> None:
        assert not condition._waiters  # type: ignore[attr-defined]
        notified: list[bool] = []

        def wait() -> None:
            with condition:
                notified.append(condition.wait(20))

        thread = threading.Thread(target=wait)
        thread.start()
        eventually(lambda: condition._waiters)  # type: ignore[attr-defined]
        with condition:
            condition.notify(1)
        thread.join(20)
        assert notified == [True]
