"""``Cancellation.cancel`` ends a blocking ``acquire`` and removes the waiter from the queue."""

import itertools
import threading
import time
from contextlib import suppress
from functools import partial

import pytest

import fencedlock
from fencedlock._runtime.claims.cancellation import subscribers_of
from tests.runtime import helpers
from tests.support.fixture_types import Connect, NewContender
from tests.support.interrupts import Interrupt, TimeLimit
from tests.support.servers import LockServer
from tests.support.waiting import eventually

server = helpers.server  # runs a test once on each family of servers


def test_cancel_ends_a_blocking_acquire_immediately(
    server: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    other = contender("process", client)
    other.ask("acquire", name)
    cancellation = fencedlock.Cancellation()
    lock = fencedlock.FairLock(name, client=client)
    cancelled_at: list[float] = []

    def cancel() -> None:
        eventually(lambda: client.inspect(name).waiters)
        cancelled_at.append(time.monotonic())
        cancellation.cancel()

    thread = threading.Thread(target=cancel)
    thread.start()
    with pytest.raises(fencedlock.AcquireCancelledError) as caught:
        lock.acquire(cancel=cancellation)
    assert time.monotonic() - cancelled_at[0] < 3
    assert caught.value.lock == name
    thread.join()
    assert client.inspect(name).waiters == ()
    with pytest.raises(fencedlock.AcquireCancelledError):
        lock.acquire(cancel=cancellation)  # the Cancellation stays cancelled
    other.ask("release", name)
    assert lock.acquire(cancel=fencedlock.Cancellation()) is True
    lock.release()
    assert server.leftovers(name) == set()


def test_a_cancellation_keeps_no_acquisition_that_has_ended(connect: Connect, name: str) -> None:
    """A service passes one object to all of its calls, so each kept one would leak memory."""
    lock = fencedlock.Lock(name, client=connect("memory://"))
    shutdown = fencedlock.Cancellation()
    assert lock.acquire(cancel=shutdown)
    assert not fencedlock.Lock(name, client=connect("memory://")).acquire(False, cancel=shutdown)
    lock.release()
    assert not subscribers_of(shutdown)


def test_an_interrupted_acquire_that_can_be_cancelled_leaves_no_hold(
    connect: Connect, name: str
) -> None:
    lock = fencedlock.Lock(name, client=connect("memory://"))
    acquire = partial(lock.acquire, cancel=fencedlock.Cancellation())
    for number in itertools.count(1):
        at_place = Interrupt(number, TimeLimit)
        with suppress(TimeLimit):
            at_place.run(acquire)
        if not at_place.came:
            break
        assert lock._handle.hold() is None, at_place.where
        eventually(lambda: not lock.locked())
    lock.release()
