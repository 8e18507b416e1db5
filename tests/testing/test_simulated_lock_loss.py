"""``lose()`` and ``hold_elsewhere()``, which simulate lost and busy locks in tests."""

import pytest

import fencedlock
from fencedlock.testing import hold_elsewhere, lose
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer


@pytest.fixture(params=["valkey", "etcd35", "memory", "postgresql18"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def test_lose_calls_on_lost_and_hold_elsewhere_blocks_acquire(
    backend: LockServer, connect: Connect, name: str
) -> None:
    told: list[str] = []
    client = connect(backend.url, on_lost=lambda *_: told.append("on_lost"))
    lock = fencedlock.RLock(name, client=client)
    with pytest.raises(fencedlock.LockLostError), lock as token:
        with pytest.raises(fencedlock.NotOwnedError):
            lose(fencedlock.Lock(name, client=client))
        lose(name)
    assert told == ["on_lost"]
    with hold_elsewhere(name, client=client) as later:
        assert later > token
        assert not lock.acquire(False)
        with pytest.raises(fencedlock.NotOwnedError):
            lose(name)


def test_hold_elsewhere_and_lose_accept_other_lock_types(
    client: fencedlock.Client, name: str
) -> None:
    semaphore, rw = (
        fencedlock.Semaphore(f"{name}/s", 2, client=client),
        fencedlock.RWLock(f"{name}/rw", client=client),
    )
    election, lock = (
        fencedlock.Election(f"{name}/e", client=client),
        fencedlock.RLock(name, client=client),
    )
    with hold_elsewhere(semaphore), hold_elsewhere(rw.read), hold_elsewhere(lock), rw.read:
        assert not semaphore.acquire(False)
        assert not lock.acquire(False)
    with hold_elsewhere(election), hold_elsewhere(rw), hold_elsewhere(semaphore.permit()):
        assert election.leader()
        assert not rw.read.acquire(False)
        assert semaphore.value() == 1
    both = fencedlock.MultiLock([lock, rw.write])
    with pytest.raises(fencedlock.LockLostError), both:
        lose(both)
