"""The record of releases is exact and small, and a repeated release reads only a part of it."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from fencedlock._backends.redis.scripts import scripts_of
from tests.support.redis_records import KINDS, World

pytest.importorskip("lupa")

CHANNELS = "1 inbox:"
LARGE_SEMAPHORE = "1,1000, "


class BusyLock:
    """One name on a simulated server, whose clock advances with each grant."""

    def __init__(self, permit_request: str) -> None:
        self.world = World()
        self._permit_request = permit_request
        self._scripts: Any = scripts_of().shared if permit_request else scripts_of()
        self._claims: dict[int, str] = {}

    def acquire(self, after_us: int = 1000) -> int:
        self.world.now_us += after_us
        claim = f"c/1/{len(self._claims)}"
        holder = f"600000ms {self._permit_request}host"
        request = (claim, "0", str(2**52), holder, f"t1 {CHANNELS}", "")
        words = self.world.call(self._scripts.acquire, "x", *request).split()
        token = int(words[2] if len(words) > 1 else words[0][1:])
        self._claims[token] = claim
        return token

    def release(self, token: int) -> str:
        claim = self._claims.get(token, "c/1/lost")
        reply = self.world.call(self._scripts.release, "x", claim, str(token), "0", CHANNELS)
        return str(reply.decode().strip("+\r\n"))

    def use(self, times: int, after_us: int = 1000) -> list[int]:
        tokens = []
        for _ in range(times):
            tokens.append(self.acquire(after_us))
            assert self.release(tokens[-1]) == "released"
        return tokens

    def record(self) -> str:
        """Return the contents of the keys that have the earlier releases."""
        stored = self.world.store.data
        return "".join([str(stored[key]) for key in stored if key.endswith(":released")])

    def bytes_read_by_release(self, token: int, expected: str) -> int:
        replies: list[object] = []

        def recording(command: Callable[..., object]) -> Callable[..., object]:
            def run(*arguments: str) -> object:
                replies.append(command(*arguments))
                return replies[-1]

            return run

        commands = self.world.store.commands
        plain = commands.copy()
        commands.update({name: recording(command) for name, command in plain.items()})
        assert self.release(token) == expected
        commands.update(plain)
        assert replies
        return len(str(replies))


@pytest.mark.parametrize("kind", KINDS)
def test_a_repeated_release_reads_little_of_a_long_record(kind: str) -> None:
    lock = BusyLock(KINDS[kind])
    tokens = lock.use(500)
    for token in tokens[::50]:
        assert lock.bytes_read_by_release(token, "repeated") < 1000
        assert lock.bytes_read_by_release(token + 1, "lost") < 1000


def test_permits_that_were_held_for_long_are_found_as_cheaply() -> None:
    lock = BusyLock(LARGE_SEMAPHORE)
    old = [lock.acquire(random.Random(number).randrange(20, 30_000)) for number in range(100)]
    random.Random(0).shuffle(old)
    lock.world.set_clock(300)
    for token in old:
        assert lock.release(token) == "released"
        lock.use(4)
    for token in old:
        assert lock.bytes_read_by_release(token, "repeated") < 1000
        assert lock.bytes_read_by_release(token + 1, "lost") < 1000


@pytest.mark.parametrize("kind", KINDS)
def test_repeated_releases_do_not_change_the_record(kind: str) -> None:
    lock = BusyLock(KINDS[kind])
    tokens = lock.use(32)  # The next release moves the latest 16 tokens.
    before = lock.record()
    assert {lock.release(token) for token in tokens} == {"repeated"}
    assert lock.record() == before


def test_a_busy_lock_stores_a_few_bytes_for_each_release() -> None:
    lock = BusyLock("")
    releases = len(lock.use(500, after_us=100))
    assert releases < len(lock.record()) < 6 * releases


@pytest.mark.parametrize("clock_step_seconds", [-3600, -32, 29])
def test_a_release_is_found_after_the_clock_was_set(clock_step_seconds: int) -> None:
    lock = BusyLock("")
    tokens = lock.use(40)
    lock.world.set_clock(clock_step_seconds)
    lock.use(40)
    assert {lock.release(token) for token in tokens} == {"repeated"}


def test_a_release_is_recorded_for_at_least_30_seconds_and_then_forgotten() -> None:
    lock = BusyLock("")
    tokens: list[int] = []
    for _ in range(20):
        tokens += lock.use(25, after_us=300_000)
        for token in tokens[::7]:
            age_seconds = (lock.world.now_us - token) / 1e6
            if not 30 < age_seconds < 70:
                assert lock.release(token) == ("repeated" if age_seconds <= 30 else "lost")
    lock.world.set_clock(31)
    assert not lock.record()
