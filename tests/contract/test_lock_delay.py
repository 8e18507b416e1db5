"""``lock_delay=``: a lock stays closed after a lease that ended without a release."""

import time

import pytest

import fencedlock
from fencedlock._core.capabilities import Feature
from tests.support.fixture_types import Connect, NewContender, NewServer
from tests.support.servers import LockServer

pytestmark = pytest.mark.needs(Feature.LOCK_DELAY)

TTL_SECONDS = 1
DELAY_SECONDS = 2


@pytest.fixture
def client(backend: LockServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, lock_delay=DELAY_SECONDS, ttl=TTL_SECONDS)


@pytest.mark.parametrize("cls", ["RLock", "FairLock"])
def test_lock_delay_applies_after_a_crash_but_not_after_a_release(
    cls: str, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    lock, other = getattr(fencedlock, cls)(name, client=client), contender("process", client)
    with lock:
        pass
    other.ask("make", name, cls)
    assert other.ask("acquire", name, False), "a release ends the delay at once"
    other.kill()
    began = time.monotonic()
    assert lock.acquire(timeout=60)
    assert time.monotonic() - began > DELAY_SECONDS
    assert lock.abandoned
    lock.release()


def test_lock_delay_applies_after_max_hold_expires(client: fencedlock.Client, name: str) -> None:
    limited = fencedlock.Lock(name, max_hold=TTL_SECONDS, client=client)
    with fencedlock.RLock(f"{name}/longer", client=client):
        began = time.monotonic()  # A busy process may notice the loss late.
        limited.acquire()
        assert limited.lost.wait(60)
        with fencedlock.RLock(name, client=client):
            assert time.monotonic() - began > TTL_SECONDS + DELAY_SECONDS - 0.5
    with pytest.raises(fencedlock.LockLostError):
        limited.release()


def test_lock_delay_does_not_extend_the_holders_deadline(
    new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    lock = fencedlock.RLock("x", client=connect(server.url, lock_delay=60, ttl=TTL_SECONDS))
    lock.acquire()
    server.freeze()
    try:
        assert lock.lost.wait(50)
    finally:
        server.thaw()


def test_lock_delay_applies_after_an_outage(new_server: NewServer, connect: Connect) -> None:
    server = new_server()
    client = connect(server.url, lock_delay=DELAY_SECONDS, ttl=TTL_SECONDS)
    lock = fencedlock.RLock("x", client=client)
    client.ping()  # The time to connect must not count.
    began = time.monotonic()  # A busy process may notice the loss late.
    lock.acquire()
    server.freeze()
    try:
        assert lock.lost.wait(60)
    finally:
        server.thaw()
    with fencedlock.RLock("x", client=connect(server.url)):
        assert time.monotonic() - began > TTL_SECONDS + DELAY_SECONDS - 0.5
