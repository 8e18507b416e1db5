"""A server that is also a cache can't evict a held lock, or is refused."""

from contextlib import suppress

import pytest
import redis

import fencedlock
from fencedlock._backends.redis import backend
from fencedlock._backends.redis.durability import survey
from tests.backends.redis.redis_helpers import KEY, nodes_of
from tests.support.actors import CONFLICTING_ROLE
from tests.support.servers import REDIS_KINDS
from tests.support.waiting import eventually

ADVICE = "is allkeys-lru: set that to noeviction or volatile-lru, .* durable=false"


@pytest.fixture
def cache(own_server):
    return own_server(maxmemory="5mb", maxmemory_policy="volatile-lru")


@pytest.fixture
def _frequent_surveys(monkeypatch):
    for module in (backend, survey):
        monkeypatch.setattr(module, "SURVEY_SECONDS", 0.05)


def fill(server):
    """Write more cache entries than fit, which all outlast the keys of locks."""
    with server.client() as raw:
        for number in range(300):
            with suppress(redis.OutOfMemoryError):  # The buffers of replicas take memory too.
                raw.set(f"{{x}}page/{number}", "x" * 50_000, ex=30 * 86400)


def ttl_of(server, key=KEY):
    with server.client() as raw:
        return raw.ttl(key)


@pytest.mark.parametrize("role", list(CONFLICTING_ROLE))
@pytest.mark.parametrize("kind", [*REDIS_KINDS, "sentinel", "cluster"])
def test_a_held_lock_survives_a_full_cache(kind, role, own_server, actor_of):
    server = own_server(kind, maxmemory="8mb", maxmemory_policy="volatile-ttl")
    holder, rival = actor_of(server.url), actor_of(server.url)
    held = holder.take(role, "x")
    fill(server)
    assert rival.take(CONFLICTING_ROLE[role], "x", timeout=0) is None
    holder.do(held.release)
    assert ttl_of(server) != -1


@pytest.mark.parametrize(
    "step", ["renew", "hand-off", "force_release", "detach", "raise_floor", "withdraw"]
)
def test_no_step_gives_a_held_lock_a_ttl(step, cache, actor_of, connect):
    holder, other = actor_of(cache.url), actor_of(cache.url)
    lock = holder.take("lock", "x")
    waiter = other.make("FairLock", "x")
    if step in ("hand-off", "force_release"):
        waiting = other.queue("x", waiter.acquire)
        holder.do(lock.release) if step == "hand-off" else connect(cache.url).force_release("x")
        assert ttl_of(cache) == -1
        assert waiting.result(60)
    elif step == "raise_floor":
        connect(cache.url).raise_floor(fencedlock.FencingToken("x", 2**52))
    elif step == "withdraw":
        assert not other.do(waiter.acquire, timeout=0.1)
    else:
        holder.do(getattr(lock, step))
    assert ttl_of(cache) == -1


@pytest.mark.parametrize("role", list(CONFLICTING_ROLE))
def test_inspecting_a_held_lock_gives_it_no_ttl(role, cache, actor_of, connect):
    assert actor_of(cache.url, ttl=600).take(role, "x")
    assert connect(cache.url).inspect("x").locked
    assert ttl_of(cache) == -1


@pytest.mark.parametrize("kind", REDIS_KINDS)
def test_a_kept_lock_survives_a_full_cache(kind, own_server, connect):
    server = own_server(kind, maxmemory="8mb", maxmemory_policy="volatile-ttl")
    lock = fencedlock.RLock("x", client=connect(server.url))
    lock.acquire()
    lock.release(keep=600)
    fill(server)
    assert not lock.acquire(blocking=False)


def test_a_raised_floor_keeps_its_long_ttl_after_the_release(cache, connect):
    client = connect(cache.url)
    client.raise_floor(fencedlock.FencingToken("x", 2**52))
    lock = fencedlock.RLock("x", client=client)
    lock.acquire()
    lock.release()
    assert ttl_of(cache) > 365 * 86400


@pytest.mark.usefixtures("_frequent_surveys")
@pytest.mark.parametrize("role", ["lock", "permit"])
def test_the_key_of_a_dead_holder_gets_its_ttl_back(role, cache, proxy, actor_of):
    wire = proxy(cache)
    assert actor_of(wire.url, ttl=1).take(role, "x")
    wire.close()
    with cache.client() as raw:
        raw.hset("fencedlock:{foreign}", "a", "b")
    assert actor_of(cache.url).take(role, "alive")
    eventually(lambda: ttl_of(cache) > 86400)
    assert ttl_of(cache, "fencedlock:{alive}") == ttl_of(cache, "fencedlock:{foreign}") == -1


@pytest.mark.parametrize("kind", REDIS_KINDS)
def test_short_lived_clients_together_scan_a_large_cache(kind, own_server, connect):
    server = own_server(kind, maxmemory="50mb", maxmemory_policy="volatile-lru")
    dead = [f"fencedlock:{{{number}}}" for number in range(50)]
    with server.client() as raw:
        raw.mset({f"page/{number}": "x" for number in range(5000)})
        for key in dead:
            raw.hset(key, mapping={"owner": "dead", "token": "1", "holder": "1000ms host/1/1"})

        def is_swept_after_another_client():
            with connect(server.url) as client:
                client.ping()
                client._state.backend._survey()
            # One step covers a fifth of the keys. The very first keys need a lucky cursor.
            return [*map(raw.ttl, dead)].count(-1) < 10

        assert any(is_swept_after_another_client() for _ in range(300))


@pytest.mark.parametrize("kind", [*REDIS_KINDS, "sentinel", "cluster", "quorum"])
def test_a_server_that_evicts_any_key_is_refused(kind, own_server, actor_of):
    server = own_server(kind, maxmemory="8mb", maxmemory_policy="allkeys-lru")
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=ADVICE):
        actor_of(server.url).take("lock", "x")
    assert actor_of(server.url, durable=False).take("lock", "x")
    for node in nodes_of(server):
        with node.node_client() as raw:
            raw.config_set("maxmemory", 0)
    assert actor_of(server.url).take("lock", "y")


@pytest.mark.usefixtures("_frequent_surveys")
def test_a_later_change_of_the_policy_stops_grants_but_not_holders(cache, actor_of):
    actor = actor_of(cache.url)
    held = actor.take("lock", "held")
    with cache.client() as raw:
        raw.config_set("maxmemory-policy", "allkeys-lru")
    eventually(lambda: actor.client._state.backend.durability._latest.fault)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=ADVICE):
        actor.take("lock", "x")
    eventually(lambda: not actor.client.inspect("x").locked)
    actor.do(held.renew)
    actor.do(held.release)
    with cache.client() as raw:
        raw.config_set("maxmemory-policy", "noeviction")

    def is_granted():
        with suppress(fencedlock.BackendMisconfiguredError):
            return actor.take("lock", "x")

    eventually(is_granted)
