"""renew(), remaining(), token and the other members of RLock that only its holder may use."""

import pytest

import fencedlock


def test_renew_can_extend_and_shorten_the_lease(client: fencedlock.Client, name: str) -> None:
    lock = fencedlock.RLock(name, client=client)
    with lock:
        lock.renew(ttl=100)
        assert 90 < lock.remaining() <= 100
        assert 90 < lock.info().remaining <= 100
        lock.renew(ttl=2)
        assert 1 < lock.remaining() <= 2
        assert 1 < lock.info().remaining <= 2
        lock.renew()
        assert lock.remaining() <= 2


def test_token_and_lease_methods_require_ownership(client: fencedlock.Client, name: str) -> None:
    lock = fencedlock.RLock(name, client=client)
    for ask in (
        lambda: lock.token,
        lambda: lock.abandoned,
        lock.remaining,
        lock.ensure_held,
        lock.renew,
    ):
        with pytest.raises(fencedlock.NotOwnedError):
            ask()
    assert not lock.lost.is_set()
    with lock:
        event = lock.lost
        lock.ensure_held()
        assert lock.abandoned is False
        assert 0 < lock.remaining() <= 10
    assert not event.is_set()
