"""Changing the limit of a Semaphore, and reusing a name for another kind of lock."""

import itertools
import pickle

import pytest

import fencedlock
from fencedlock import Client, ConfigurationError
from fencedlock._core.capabilities import Feature
from tests.support.actors import NewActor
from tests.support.servers import LockServer
from tests.support.waiting import eventually, is_free

pytestmark = pytest.mark.needs(Feature.SHARED_LOCKS)


def test_the_limit_follows_a_deploy_and_a_rollback(
    actor: NewActor, backend: LockServer, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    service = actor()
    for limit in (2, 6, 2):
        semaphore = service.make("BoundedSemaphore", name, limit)
        assert sum(service.do(semaphore.acquire, False) for _ in range(8)) == limit
        service.do(semaphore.release, limit)
        info = service.client.inspect(name)
        assert (info.kind, info.limit) == ("lock", None)
    assert backend.leftovers(name) <= {":withdrawn"}
    assert "two limits" not in caplog.text


def test_two_limits_are_logged_once_and_the_larger_bounds_the_total(
    actor: NewActor, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = actor(), actor()
    two, six = old.make("Semaphore", name, 2), new.make("Semaphore", name, 6)
    old.do(two.acquire)
    assert sum(new.do(six.acquire, False) for _ in range(8)) == 5
    assert not any(old.do(two.acquire, False) for _ in range(3))
    assert old.client.inspect(name).limit == 6
    assert caplog.text.count("6 here and 2 elsewhere") == 1
    assert caplog.text.count("2 here and 6 elsewhere") == 1


def test_a_waiter_with_a_smaller_limit_neither_blocks_nor_starves(
    actor: NewActor, name: str
) -> None:
    old, new = actor(), actor()
    first = new.take("permit", name, limit=3)
    waiting = old.queue(name, old.make("Semaphore", name, 1).acquire)
    second = new.take("permit", name, limit=3)
    new.do(first.release)
    assert new.take("permit", name, 0, limit=3) is None
    assert not waiting.done()
    new.do(second.release)
    assert waiting.result(60)


def test_a_waiter_with_limit_zero_blocks_nobody_and_resumes_on_release(
    actor: NewActor, name: str
) -> None:
    waiter, other = actor(), actor()
    semaphore = waiter.make("Semaphore", name, 0)
    waiting = waiter.begin(semaphore.acquire)
    eventually(lambda: waiter.client._state.claims)
    other.do(other.take("permit", name).release)
    eventually(lambda: is_free(other.client, name))
    assert not waiting.done()
    other.do(semaphore.release)
    assert waiting.result(60)


def test_a_waiter_keeps_its_place_when_its_limit_changes(actor: NewActor, name: str) -> None:
    holder, first, second = actor(), actor(), actor()
    held, ours = holder.make("Semaphore", name, 3).permit(3), first.make("Semaphore", name, 2)
    holder.do(held.acquire)
    waiting = first.queue(name, ours.acquire)
    two = second.make("Semaphore", name, 4).permit(2)
    behind = second.queue(name, two.acquire)
    holder.do(ours.release, 2)
    assert waiting.result(60)
    assert not behind.done()


def test_a_surplus_release_raises_the_limit_of_that_object_only(
    actor: NewActor, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    service = actor()
    stray, later = service.make("Semaphore", name, 2), service.make("BoundedSemaphore", name, 2)
    for _ in range(3):
        service.do(stray.release)
    assert caplog.text.count("released more often than it was acquired") == 1
    assert sum(service.do(later.acquire, False) for _ in range(6)) == 2
    assert sum(service.do(stray.acquire, False) for _ in range(6)) == 3


def test_a_pickled_semaphore_cannot_release_the_originals_permit(client: Client, name: str) -> None:
    semaphore = fencedlock.Semaphore(name, 2, client=client)
    copy = pickle.loads(pickle.dumps(semaphore))
    with semaphore, pytest.raises(fencedlock.NotOwnedError, match="unpickled"):
        copy.release()
    with copy:
        assert copy.limit == 2


def test_pickling_preserves_a_raised_limit(client: Client, name: str) -> None:
    semaphore = fencedlock.Semaphore(name, 5, client=client)
    semaphore.release(2)
    assert pickle.loads(pickle.dumps(semaphore)).limit == 7


def test_kinds_conflict_only_while_the_name_is_in_use(actor: NewActor, name: str) -> None:
    old, new = actor(), actor()
    kinds = {"lock": "lock", "permit": "semaphore", "reader": "rwlock", "writer": "rwlock"}
    for before, after in itertools.permutations(kinds, 2):
        if kinds[before] == kinds[after]:
            continue
        held = old.take(before, name)
        number = int(old.get(held, "token"))
        for timeout in (0, 30):
            with pytest.raises(ConfigurationError, match=f"in use as a {kinds[before]}"):
                new.take(after, name, timeout)
        old.do(held.release)
        eventually(lambda: is_free(old.client, name))
        held = new.take(after, name, 0)
        assert int(new.get(held, "token")) > number
        assert not new.get(held, "abandoned")
        new.do(held.release)


def test_a_waiter_with_a_smaller_limit_is_overtaken_during_a_long_hold(
    actor: NewActor, name: str
) -> None:
    old, new = actor(), actor()
    first = new.take("permit", name, limit=3)
    waiting = old.queue(name, old.make("Semaphore", name, 1).acquire)
    long = new.take("permit", name, limit=3)
    new.do(first.release)
    assert new.take("permit", name, limit=3).slot != long.slot
    assert not waiting.done()


def test_a_waiter_acquires_after_the_limit_rises_in_steps(actor: NewActor, name: str) -> None:
    waiter, other = actor(), actor()
    semaphore, claims = waiter.make("Semaphore", name, 0), waiter.client._state.claims
    permits = semaphore.permit(2)
    waiting = waiter.begin(permits.acquire)
    first = eventually(lambda: set(claims))
    other.do(semaphore.release)
    eventually(lambda: waiting.done() or set(claims) - first)
    other.do(semaphore.release)
    assert waiting.result(60)
