"""Fencing tokens increase with every hold, even after data loss, and raise_floor() raises them."""

from typing import Any

import pytest

import fencedlock
from fencedlock import FencingToken
from tests.support.contenders import Contender
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import LockServer
from tests.support.waiting import eventually


def test_nested_acquire_and_renew_do_not_change_the_token(
    client: fencedlock.Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    with lock as token:
        with lock as nested:
            assert nested == token
        assert lock.token == token
        lock.renew()
        lock.renew(ttl=5)
        assert lock.token == token
        assert lock.info().token_number == int(token)
    with pytest.raises(fencedlock.NotOwnedError):
        _ = lock.token


def test_tokens_increase_across_holds_and_owners(
    client: fencedlock.Client, other: Contender, name: str
) -> None:
    tokens = []
    for _ in range(10):
        with fencedlock.RLock(name, client=client) as token:
            tokens.append(token)
        other.ask("acquire", name)
        tokens.append(other.ask("token", name))
        other.ask("release", name)
    assert tokens == sorted(set(tokens))


def test_tokens_increase_after_expiry(
    client: fencedlock.Client, contender: NewContender, name: str, backend: LockServer
) -> None:
    doomed = contender("process", client)
    doomed.ask("make", name, ttl=0.3)
    doomed.ask("acquire", name)
    before = doomed.ask("token", name)
    doomed.kill()
    with fencedlock.RLock(name, client=client) as token:
        assert token > before
        assert fencedlock.RLock(name, client=client).abandoned is True
    later = []
    for _ in getattr(backend, "parts", [backend]):
        with fencedlock.RLock(name, client=client):
            later.append(fencedlock.RLock(name, client=client).abandoned)
    assert later.count(True) < len(later)  # each server of a quorum may report abandoned once


def test_tokens_increase_after_force_release(
    client: fencedlock.Client, other: Contender, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    other.ask("make", name, ttl=1)
    other.ask("acquire", name)
    before = other.ask("token", name)
    assert client.force_release(name) == before
    assert client.force_release(name) is None
    with lock as token:
        assert token > before
        assert lock.abandoned is True
    assert other.ask("wait_lost", name, 10) is True
    with pytest.raises(fencedlock.LockLostError) as caught:
        other.ask("release", name)
    assert caught.value.token == before


def test_tokens_increase_after_the_server_loses_its_data(
    backend: LockServer, connect: Connect, name: str
) -> None:
    client, stranger = connect(backend.url, ttl=2), connect(backend.url, ttl=2)
    lock = fencedlock.RLock(name, client=client)
    with lock as first:
        pass
    backend.wipe(name)  # while free
    with fencedlock.RLock(name, client=stranger) as second:
        assert second > first
    lock.acquire()
    third = lock.token
    assert third > second
    backend.wipe(name)  # while held
    with fencedlock.RLock(name, client=stranger) as fourth:
        assert fourth > third
    with pytest.raises(fencedlock.LockLostError):
        lock.release()


def test_large_tokens_are_written_as_whole_numbers(client: fencedlock.Client, name: str) -> None:
    with fencedlock.RLock(name, client=client) as token:
        info = client.inspect(name)
    assert int(token) == info.token_number == info.issued
    assert 0 < int(token) < 2**53
    assert fencedlock.FencingToken.parse(str(token)) == token


class TestRaiseFloor:
    def test_the_next_token_is_greater_for_all_clients(
        self, client: fencedlock.Client, connect: Any, backend: LockServer, name: str
    ) -> None:
        with fencedlock.RLock(name, client=client) as token:
            floor = FencingToken(name, int(token) + 10**12)
        client.raise_floor(floor)
        lock = fencedlock.FairLock(name, client=connect(backend.url))
        with lock as after:
            assert after > floor
            assert not lock.abandoned, "a gap is no abandoned hold"
        client.raise_floor(token)
        with fencedlock.RLock(name, client=client) as later:
            assert later > after, "a floor is never lowered"

    def test_the_floor_applies_to_the_next_holder_not_the_current_holder(
        self, client: fencedlock.Client, other: Contender, name: str
    ) -> None:
        lock = fencedlock.FairLock(name, client=client)
        with lock as token:
            other.tell("acquire", name)
            eventually(lambda: client.inspect(name).waiters)
            client.raise_floor(FencingToken(name, int(token) + 10**12))
            lock.renew()
            assert lock.token == token
        assert other.answer() is True
        assert int(other.ask("token", name)) > int(token) + 10**12
        assert other.ask("abandoned", name) is False
        other.ask("release", name)

    def test_the_floor_applies_to_a_lock_that_was_never_used(
        self, client: fencedlock.Client, backend: LockServer, name: str
    ) -> None:
        floor = FencingToken(name, 2**52)
        client.raise_floor(floor)
        assert backend.leftovers(name) == set()
        lock = fencedlock.RLock(name, client=client)
        with lock as token:
            assert token > floor
            assert not lock.abandoned

    def test_the_floor_does_not_affect_other_locks(
        self, client: fencedlock.Client, name: str
    ) -> None:
        client.raise_floor(FencingToken(f"{name}/high", 2**52))
        with (
            fencedlock.RLock(f"{name}/high", client=client),
            fencedlock.RLock(name, client=client) as token,
        ):
            assert int(token) < 2**51

    def test_raise_floor_does_not_hide_a_lost_lock(
        self, client: fencedlock.Client, backend: LockServer, name: str
    ) -> None:
        lock = fencedlock.RLock(name, client=client)
        with pytest.raises(fencedlock.LockLostError), lock as token:
            backend.wipe(name)
            client.raise_floor(FencingToken(name, int(token) + 5))
        with lock as later:
            assert int(later) > int(token) + 5

    @pytest.mark.parametrize("wrong", [2**52 + 1, -1, True, 1.5, "12"], ids=repr)
    def test_an_invalid_or_too_large_floor_is_rejected(
        self, client: fencedlock.Client, wrong: Any, name: str
    ) -> None:
        with pytest.raises(fencedlock.ConfigurationError, match="value must be from 0 to"):
            client.raise_floor(FencingToken(name, wrong))
        with pytest.raises(TypeError, match="FencingToken"):
            client.raise_floor(5)  # type: ignore[arg-type]
