"""The keys of idle locks expire, and tokens still increase even if the server's clock jumps."""

from __future__ import annotations

import copy
import random
import time
from typing import Any

import pytest

import fencedlock
from fencedlock import FencingToken
from fencedlock._backends.redis.scripts import IDLE_SECONDS, keys_of, scripts_of
from fencedlock.testing import lose
from tests.tools.simulation.redis_store import RedisStore

DAY = 86400


@pytest.mark.parametrize("cls", ["RLock", "Semaphore"])
def test_an_idle_key_expires_soon_unless_abandoned_raised_or_often_used(
    cls: str, raw: Any, client: fencedlock.Client, name: str
) -> None:
    def new(suffix: str) -> Any:
        made = getattr(client, cls)(name + suffix)
        return made.permit() if cls == "Semaphore" else made

    def seconds_of(lock: Any) -> int:
        client.inspect(lock.name)
        return int(raw.ttl(f"fencedlock:{{{lock.name}}}"))

    used, crashed, lifted, hot = map(new, "abcd")
    for _ in range(2):
        with used:
            assert seconds_of(used) > 7 * DAY
            token = used.token
        assert 0 < seconds_of(used) <= IDLE_SECONDS
        assert client.inspect(used.name).issued == int(token)
    crashed.acquire()
    lose(crashed)
    with pytest.raises(fencedlock.LockLostError):
        crashed.release()
    client.raise_floor(FencingToken(lifted.name, int(token) + 10**12))
    for lock in [lifted, *[hot] * 100]:
        with lock:
            pass
    assert min(map(seconds_of, (crashed, lifted, hot))) > 7 * DAY


class World:
    """Runs the real scripts on a server with a settable clock, as clients without a floor."""

    def __init__(self, without_mark: bool) -> None:
        from tests.tools.simulation.redis_scripts import LuaScripts

        self.now_us = 1_700_000_000 * 10**6
        self.store = RedisStore(lambda: self.now_us, lambda *_: 0, lambda _: 1)
        self._scripts = LuaScripts()
        self._without_mark = without_mark

    def use(self, name: str, permit_request: str) -> int:
        scripts: Any = scripts_of().shared if permit_request else scripts_of()
        keys = list(keys_of(f"ns:{{{name}}}"))
        arguments = ["c/1/1", "0", str(2**52), f"30000ms {permit_request}host", "t1 1 inbox:", ""]
        words = self._scripts.run(self.store, scripts.acquire.text, keys, arguments).split()
        token = words[2] if len(words) > 1 else words[0][1:]
        arguments = ["c/1/1", token.decode(), "0", "1 inbox:"]
        assert (
            self._scripts.run(self.store, scripts.release.text, keys, arguments) == b"+released\r\n"
        )
        if self._without_mark:
            self.store.command("DEL", "ns:high-water")
        return int(token)

    def set_clock(self, by_seconds: float) -> None:
        self.now_us += int(by_seconds * 1e6)
        self.store.command("EXISTS", *list(self.store.data))  # like the server's active expiry


KINDS = {"lock": "", "semaphore": "1,2, ", "writer": "-1,0, "}


def after_a_wrong_clock(seconds: float) -> World:
    """Return a server that has released a lock while its clock was this far ahead."""
    pytest.importorskip("lupa")
    world = World(without_mark=False)
    world.use("before", "")
    world.set_clock(seconds)
    world.use("during", "")
    world.set_clock(1 - seconds)
    return world


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("uses", [1, 2, 10])
@pytest.mark.parametrize("seconds", [30, 9 * DAY, 365 * DAY, -365 * DAY])
def test_tokens_increase_across_long_pauses_after_the_clock_was_wrong(
    seconds: float, uses: int, kind: str
) -> None:
    world = after_a_wrong_clock(seconds)
    for name in ("during", "after"):
        last = 0
        for pause_days in (9, 9, 100, 400, 0):
            for _ in range(uses):
                token = world.use(name, KINDS[kind])
                assert token > last
                last = token
            world.set_clock(pause_days * DAY)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("replicated", [0, 1, 10])
@pytest.mark.parametrize("seconds", [30, 3600, 365 * DAY])
def test_a_token_lost_in_a_failover_is_not_reused_after_a_clock_jump(
    seconds: float, replicated: int, kind: str
) -> None:
    world = after_a_wrong_clock(seconds)
    for _ in range(replicated):
        world.use("x", KINDS[kind])
    replica = copy.deepcopy((world.store.data, world.store.expires_ms))
    lost = world.use("x", KINDS[kind])
    world.store.data, world.store.expires_ms = replica
    world.set_clock(2)
    assert world.use("x", KINDS[kind]) != lost


@pytest.mark.parametrize("kind", KINDS)
def test_names_are_still_forgotten_after_the_clock_was_far_ahead(kind: str) -> None:
    world = after_a_wrong_clock(365 * DAY)
    world.use("x", KINDS[kind])
    world.set_clock(IDLE_SECONDS + 1)
    assert "ns:{x}" not in world.store.data


@pytest.mark.parametrize("kind", KINDS)
def test_tokens_follow_the_clock_again_soon_after_it_was_far_behind(kind: str) -> None:
    world = after_a_wrong_clock(-365 * DAY)
    for name in ("during", "after"):
        world.set_clock(120)
        assert world.use(name, KINDS[kind]) == world.now_us


def check_tokens(seed: int, *, without_mark: bool = False) -> int:
    """Return how often a name was used again after it had been forgotten."""
    rng, world = random.Random(seed), World(without_mark)
    last: dict[str, int] = {}
    forgotten = 0
    for _ in range(60):
        world.set_clock(rng.choice([0, 0.001, 60, 4000, 4000, -1, -3000, -9000]))
        name = rng.choice("abcd")
        forgotten += name in last and f"ns:{{{name}}}" not in world.store.data
        token = world.use(name, rng.choice(["", "", "1,2, ", "-1,0, "]))
        assert token > last.get(name, 0), seed
        last[name] = token
    return forgotten


def test_tokens_of_forgotten_names_increase_despite_clock_jumps() -> None:
    pytest.importorskip("lupa")
    assert sum(map(check_tokens, range(100))) > 100
    with pytest.raises(AssertionError):
        for seed in range(100):
            check_tokens(seed, without_mark=True)


def test_the_record_of_earlier_releases_is_trimmed_and_expires(
    raw: Any, client: fencedlock.Client, name: str
) -> None:
    lock = client.Lock(name)
    key = f"fencedlock:{{{name}}}:released"
    raw.zadd(key, {"1,": time.time() - 60})
    for _ in range(40):
        with lock:
            pass
    assert [str(text).count(",") for text in raw.zrange(key, 0, -1)] == [16, 16]
    assert 0 < raw.ttl(key) <= 30
