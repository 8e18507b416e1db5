"""Fencing tokens of Semaphore and RWLock are a name and a number, so any fence can check them."""

import random
from typing import Any

import pytest

import fencedlock
from fencedlock import Client, ConfigurationError, FencingToken, LockLostError, StaleTokenError
from fencedlock._core.capabilities import Feature
from fencedlock.fencing.memory import MonotonicFence
from fencedlock.testing import lose
from tests.support.actors import NewActor
from tests.support.generated_inputs import examples

pytestmark = pytest.mark.needs(Feature.SHARED_LOCKS)


def test_a_fence_accepts_concurrent_permits_and_refuses_a_lost_one(
    actor: NewActor, name: str
) -> None:
    holder, fence = actor(), MonotonicFence()
    old, lost = (holder.take("permit", name, limit=2) for _ in range(2))
    assert holder.client.force_release(name, int(lost.token)) == lost.token
    new = holder.take("permit", name, limit=2)
    for resource in (None, "one for all slots"):
        for token in (new.token, old.token):
            fence.check(FencingToken(token.lock, int(token)), resource)
        with pytest.raises(StaleTokenError):
            fence.check(lost.token, resource)
    with pytest.raises(LockLostError):
        holder.do(lost.release)
    holder.client.close()


def test_a_permit_with_several_slots_has_no_single_token(client: Client, name: str) -> None:
    permit, fence = fencedlock.Semaphore(name, 2, client=client).permit(2), MonotonicFence()
    with pytest.raises(LockLostError), permit.within(60) as bound:
        with pytest.raises(ConfigurationError, match=r"permit\.tokens"):
            _ = permit.token
        for tokens in (bound, fencedlock.assert_held(name)):
            with pytest.raises(TypeError):
                fence.check(tokens)
        assert len(set(permit.tokens)) == 2
        fence.check(permit.tokens[0])
        lose(permit)


def test_only_the_slots_of_a_lost_hold_are_abandoned(client: Client, name: str) -> None:
    semaphore = fencedlock.Semaphore(name, 1000, ttl=600, client=client)
    semaphore.acquire()
    with semaphore.permit(999):
        pass
    lose(semaphore)
    with semaphore.permit() as first, semaphore.permit(999) as rest:
        assert (first.abandoned, rest.abandoned) == (True, False)
    with semaphore.permit(1000) as repaired:
        assert not repaired.abandoned


def test_every_reader_is_told_of_a_loss_after_a_fence_has_accepted_their_token(
    actor: NewActor, name: str
) -> None:
    first, second = actor(), actor()
    checked, unchecked = first.take("reader", name), second.take("reader", name)

    def read() -> None:
        with MonotonicFence().guard(checked.token):
            pass

    first.do(read)
    first.client.force_release(name)
    with pytest.raises(LockLostError):
        first.do(checked.release)
    with pytest.raises(LockLostError):
        second.do(unchecked.release)


def test_new_readers_share_a_token_above_a_raised_floor(actor: NewActor, name: str) -> None:
    readers = [actor() for _ in range(3)]
    held = [readers[0].take("reader", name)]
    floor = FencingToken(name, int(readers[0].get(held[0], "token")) + 10**9)
    readers[0].client.raise_floor(floor)
    held += [each.take("reader", name) for each in readers[1:]]
    assert readers[1].get(held[1], "token") == readers[2].get(held[2], "token") > floor
    for each in readers:
        each.client.close()


def test_tokens_of_random_readers_and_writers_match_the_model(actor: NewActor, name: str) -> None:
    """The model has phases: one for each writer, and one for each group of overlapping readers.

    Concurrent holders share one token, so no valid token is rejected. The token increases with each
    phase, so no stale token is accepted. A writer's phase includes its own reads, and ends when it
    stops writing.
    """
    rng = random.Random(1)
    locks = {each: each.make("RWLock", name) for each in (actor(), actor(), actor())}
    held: list[tuple[Any, str]] = []
    phase = 0
    tokens = {phase: FencingToken(name, 0)}
    for _ in range(examples(400)):
        who = rng.choice(list(locks))
        side = rng.choice(["read", "write"])
        writers = {each for each, role in held if role == "write"}
        handle = getattr(locks[who], side)
        if (who, side) in held:
            held.remove((who, side))
            if side == "write" and not held and rng.random() < 0.5:
                who.do(locks[who].downgrade)
                held.append((who, "read"))
            else:
                who.do(handle.release)
            phase += side == "write"
        elif (who, "read") not in held:
            has_room = not held if side == "write" else writers <= {who}
            assert who.do(handle.acquire, False) == has_room
            phase += not held
            held += [(who, side)] * has_room
        for each, role in held:
            token = each.get(getattr(locks[each], role), "token")
            assert tokens.setdefault(phase, token) == token
    assert list(tokens.values()) == sorted(set(tokens.values()))
    assert len(tokens) > 5
    for each in locks:
        each.client.close()


def test_the_issued_token_of_a_semaphore_is_that_of_its_latest_holder(client, name):
    semaphore = fencedlock.Semaphore(name, 2, client=client)
    with semaphore.permit(), semaphore.permit() as latest:
        assert client.inspect(name).issued == int(latest.token)
