"""The load that many waiters or holders put on a Redis server, in commands and bytes."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect, NewRedis


def commands_of(raw: Any, action: Callable[[], object]) -> int:
    before = raw.info()["total_commands_processed"]
    action()
    return int(raw.info()["total_commands_processed"] - before)


@pytest.mark.parametrize("cls", ["FairLock", "Semaphore"])
def test_release_skips_a_dead_clients_waiters_in_few_commands(
    cls: str, own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    lock = getattr(fencedlock, cls)("x", client=connect(server.url, ttl=600))
    permit_request = "1,1, " if cls == "Semaphore" else ""
    with server.client() as raw:
        lock.acquire()
        seconds, _ = raw.time()
        places = {
            f"dead/1/{n} 10000 0 30000ms {permit_request}host": (seconds + 60) * 10**6 + n
            for n in range(64)
        }
        raw.zadd("fencedlock:{x}:queue", places)
        assert commands_of(raw, lock.release) < 40
        assert raw.zcard("fencedlock:{x}:queue") == 64  # the waiters may reconnect


def test_semaphore_metadata_stays_small_with_many_permits_held(
    own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    semaphore = fencedlock.Semaphore("x", 10_000, client=connect(server.url, ttl=600))
    with server.client() as raw, ExitStack() as stack:
        for _ in range(5):
            stack.enter_context(semaphore.permit(1000))
        with semaphore:
            fields: Any = raw.hgetall("fencedlock:{x}")
        assert max(len(value) for key, value in fields.items() if b"held" not in key) < 300


def test_election_leader_needs_few_commands_despite_a_long_queue(
    own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    election = fencedlock.Election("x", client=connect(server.url, ttl=600))
    with server.client() as raw, election.campaign():
        raw.zadd("fencedlock:{x}:queue", {f"c/1/{n} 10000 0 30000ms host": n for n in range(500)})
        assert commands_of(raw, election.leader) < 20
