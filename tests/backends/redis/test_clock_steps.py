"""Leases and fencing tokens when the clock of a Redis server, which both depend on, jumps."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import fencedlock
from fencedlock._backends.redis.quorum import inspecting
from fencedlock._backends.redis.quorum import lock as quorum_lock
from tests.backends.redis.redis_helpers import has_all, url_of
from tests.support.any_server import make_server
from tests.support.fixture_types import Connect, NewContender, NewRedis
from tests.support.servers import RedisServer
from tests.support.waiting import eventually
from tests.tools.faults.clocks import WallClock, why_not_valkey

STEP_SECONDS = 300
YEAR_SECONDS = 365 * 86400
TTL_SECONDS = 1.5


class _Clocked:
    """A server with a clock of its own."""

    def __init__(self, server: RedisServer, clock: WallClock) -> None:
        self.server = server
        self.clock = clock

    def step(self, seconds: float) -> None:
        """Set the clock, and wait until the server uses the new time."""
        with self.server.client() as raw:
            before = raw.time()[0] - time.time()
            self.clock.step(seconds)
            eventually(lambda: abs(raw.time()[0] - time.time() - before) > 1 or seconds == 0)


@pytest.fixture
def clocked(short_folder: Path, tmp_path: Path) -> Iterator[_Clocked]:
    reason = why_not_valkey()
    if reason:
        pytest.skip(reason)
    clock = WallClock(tmp_path / "clock")
    server = make_server(short_folder, "valkey")
    server.environment.update(clock.environment)
    yield _Clocked(server.start(), clock)
    server.kill()


@pytest.mark.parametrize("lease", ["as granted", "renewed for longer", "nested"])
@pytest.mark.parametrize("first", ["step", "crash", "step and renewal"])
def test_a_dead_holders_lease_expires_after_the_clock_is_set_back(
    first: str, lease: str, clocked: _Clocked, connect: Connect, contender: NewContender
) -> None:
    client = connect(clocked.server.url, ttl=TTL_SECONDS)
    holder, waiter = contender("process", client), contender("thread", client)
    holder.ask("acquire", "x")
    ttl = TTL_SECONDS
    if lease == "renewed for longer":
        ttl = 2 * TTL_SECONDS
        holder.ask("renew", "x", ttl)
    elif lease == "nested":
        holder.ask("acquire", "x")
    waiter.tell("acquire", "x", timeout=30)
    eventually(lambda: client.inspect("x").waiters)
    if first == "crash":
        holder.kill()
        clocked.step(-STEP_SECONDS)
    else:
        clocked.step(-STEP_SECONDS)
        if first == "step and renewal":
            # A renewal sets the remaining time of the lease, so it can also shorten the lease.
            eventually(lambda: client.inspect("x").remaining <= ttl, 10)
            assert not waiter.answered(), "the holder lives"
        holder.kill()
    begun = time.monotonic()
    assert waiter.answer(30) is True
    # The bound is the remaining lease when the waiter last polled, plus the time until the waiter's
    # next keepalive.
    assert time.monotonic() - begun < 2 * ttl + 2
    waiter.ask("release", "x")


def test_a_holder_keeps_a_contended_lock_after_the_clock_is_set_back(
    clocked: _Clocked, connect: Connect, contender: NewContender
) -> None:
    client = connect(clocked.server.url, ttl=TTL_SECONDS)
    lock, other = (
        fencedlock.RLock("x", client=client),
        contender("thread", connect(clocked.server.url, ttl=TTL_SECONDS)),
    )
    with lock:
        clocked.step(-STEP_SECONDS)
        until = time.monotonic() + 2 * TTL_SECONDS
        while time.monotonic() < until:
            assert other.ask("acquire", "x", False) is False
            lock.ensure_held()
            deadline = time.monotonic() + lock.remaining()
            assert deadline <= client.inspect("x").remaining + time.monotonic() + 0.1


def test_tokens_of_hand_offs_increase_across_clock_steps(
    clocked: _Clocked, connect: Connect, contender: NewContender
) -> None:
    client = connect(clocked.server.url, ttl=10)
    others = [connect(clocked.server.url, ttl=10) for _ in range(2)]
    first, second = (contender("thread", other) for other in others)
    tokens = []
    for step in (-10, 5, -STEP_SECONDS, 0):
        lock = fencedlock.FairLock("x", client=client)
        lock.acquire()
        tokens.append(lock.token)
        for number, waiter in enumerate((first, second), 1):
            waiter.ask("make", "x", "FairLock")
            waiter.tell("acquire", "x")
            eventually(lambda number=number: len(client.inspect("x").waiters) == number)  # type: ignore[misc]
        eventually(lambda: clocked.server.hears(*(other.id for other in others)))
        if step < 0:  # a step forward would end the lease, as the documentation says
            clocked.step(step)
        lock.release()
        for waiter in (first, second):
            assert waiter.answer() is True
            tokens.append(waiter.ask("token", "x"))
            waiter.ask("release", "x")
        if step >= 0:
            clocked.step(step)
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == len(tokens)


@pytest.mark.parametrize("use", ["lock", "renewed", "attached", "permit", "quorum", "lifted"])
def test_a_future_token_is_stored_until_the_clock_passes_it(
    use: str, clocked: _Clocked, own_server: NewRedis, connect: Connect
) -> None:
    servers = [clocked.server]
    if use in ("quorum", "lifted"):
        servers += [own_server(), own_server()]
    url = url_of(servers) if len(servers) > 1 else clocked.server.url
    clocked.step(YEAR_SECONDS)
    with fencedlock.RLock(
        "earlier", client=connect(url if use == "quorum" else clocked.server.url)
    ):
        pass
    clocked.step(0)
    client = connect(url)
    if use == "lifted":  # so that the majority includes the server whose clock was wrong
        servers.pop().kill()
    if use == "permit":
        with fencedlock.Semaphore("x", 2, client=client).permit() as permit:
            token = permit.token
    else:
        lock = fencedlock.RLock("x", client=client)
        lock.acquire()
        token = lock.token
        if use == "renewed":
            lock.renew()
        elif use == "attached":
            lock.attach(lock.detach())
        lock.release(keep=0 if len(servers) > 1 or use == "lock" else 60)
    kept = 0
    for server in servers:
        with server.client() as raw:
            keys = ("fencedlock:{x}", "fencedlock:high-water")
            kept += any(
                int(raw.hget(key, "token") or 0) >= int(token)
                and time.time() + raw.ttl(key) > int(token) / 1e6
                for key in keys
            )
    assert kept >= min(2, len(servers))


@pytest.mark.parametrize("kind", ["RLock", "Semaphore"])
def test_a_new_key_keeps_a_future_token_from_the_clients_floor(
    kind: str, clocked: _Clocked, connect: Connect
) -> None:
    client = connect(clocked.server.url)
    clocked.step(YEAR_SECONDS)
    with fencedlock.RLock("earlier", client=client):
        pass
    clocked.step(0)
    with clocked.server.client() as raw:
        raw.flushall()
        with getattr(fencedlock, kind)("x", client=client):
            pass
        assert raw.ttl("fencedlock:{x}") > YEAR_SECONDS


@pytest.mark.parametrize("late", range(2))
def test_a_quorum_lock_stays_exclusive_when_one_clock_jumps_forward(
    late: int,
    clocked: _Clocked,
    own_server: NewRedis,
    connect: Connect,
    contender: NewContender,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A second server has lost the hold too, so a competitor can get a majority of the servers."""
    for module in quorum_lock, inspecting:  # A slower server counts as a failed one.
        monkeypatch.setattr(module, "STRAGGLER_SECONDS", 5)
    if late:  # as if the last response had come long after the one that names the holder
        monkeypatch.setattr("fencedlock._backends.redis.quorum.votes.BUSY_SECONDS", 0.0)
    others = [own_server() for _ in range(2)]
    url = url_of([clocked.server, *others])
    lock, competitor = (
        fencedlock.FairLock("x", client=connect(url, ttl=60)),
        fencedlock.RLock("x", client=connect(url, ttl=60)),
    )
    waiter, alone = contender("thread", connect(url, ttl=60)), connect(others[late].url)
    lock.acquire()
    eventually(lambda: has_all(lock, [clocked.server, *others]))
    others[late].wipe("x")  # the holder learns that by its next renewal, after 20 s
    clocked.step(STEP_SECONDS)
    assert not competitor.acquire(False)
    waiter.ask("make", "x", "FairLock")
    waiter.tell("acquire", "x")
    eventually(lambda: alone.inspect("x").acquisition_id)  # the waiter has two servers
    assert not competitor.acquire(timeout=0.2)
    assert not waiter.answered(), "two hold the lock"
    token = lock.token
    with pytest.raises(fencedlock.LockLostError):  # two servers no longer have the hold
        lock.release()
    assert waiter.answer() is True
    assert waiter.ask("token", "x") > token
    waiter.ask("release", "x")
    assert competitor.acquire(False)
    competitor.release()


@pytest.mark.parametrize(
    ("seconds", "direction"),
    [(-10, "behind"), (10, "ahead of"), (-3, "behind"), (0.4, None), (0, None)],
)
def test_check_settings_warns_of_clock_skew_above_one_second(
    seconds: float, direction: str | None, clocked: _Clocked, connect: Connect
) -> None:
    clocked.clock.step(seconds)
    client = connect(clocked.server.url)
    with clocked.server.client() as raw:
        eventually(lambda: abs(raw.time()[0] - time.time() - seconds) < 1.5)
    found = [warning for warning in client._state.backend.check_settings(5) if "clock" in warning]
    if direction is None:
        assert found == []
    else:
        (warning,) = found
        told = re.search(r"/0 is (\d+\.\d) s ([a-z ]+) this host's", warning)
        assert told is not None, warning
        assert float(told[1]) == pytest.approx(abs(seconds), abs=1)  # the machine may be busy
        assert told[2] == direction
