"""Polling on PostgreSQL: which waiters poll, how often, and when they lose their turn."""

import asyncio
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._core.claims import Claim
from tests.backends.postgresql.calls import EXCLUSIVE, READ, SECOND_US, WRITE, Calls
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import PostgreSQLLockServer, PostgreSQLProxy
from tests.support.waiting import eventually


@pytest.fixture
def link(postgresql: PostgreSQLLockServer) -> Iterator[PostgreSQLProxy]:
    with closing(postgresql.proxy()) as link:
        yield link


def test_the_poll_interval_grows_with_queue_position_and_elapsed_time(calls: Calls) -> None:
    def intervals_ms() -> list[float]:
        return [int(calls.acquire(each, EXCLUSIVE, mode="join")[3]) / 1000 for each in "abc"]

    calls.acquire("holder", EXCLUSIVE)
    assert intervals_ms() == [1, 2, 3]
    calls.step_clock(20_000)
    assert intervals_ms() == [3, 13, 23]
    calls.step_clock(3 * SECOND_US)
    assert intervals_ms() == [250, 250, 250]


def test_a_clients_waiters_are_skipped_once_its_next_poll_is_overdue(calls: Calls) -> None:
    calls.acquire("holder", WRITE)
    for claim, permits in (("a/1", READ), ("a/2", WRITE), ("b/1", READ)):
        calls.acquire(claim, permits, mode="join")
    calls.step_clock(3 * SECOND_US)
    calls.acquire("a/1", READ, mode="stay")
    calls.withdraw("holder")
    assert calls.acquire("b/1", READ, mode="stay")[0] == "waiting"
    calls.step_clock(1_300_000)
    assert calls.acquire("b/1", READ, mode="stay")[0] == "granted"


@pytest.mark.parametrize("is_granted", [True, False])
def test_the_next_waiter_of_a_client_has_a_second_to_begin_polling(
    is_granted: bool, calls: Calls
) -> None:
    for claim in ("holder", "a/1", "a/2", "b/1"):
        calls.acquire(claim, EXCLUSIVE, mode="join")
    calls.step_clock(3 * SECOND_US)
    calls.withdraw("holder")
    if is_granted:
        assert calls.acquire("a/1", EXCLUSIVE, mode="stay")[0] == "granted"
    calls.withdraw("a/1")
    assert calls.acquire("b/1", EXCLUSIVE, mode="stay")[0] == "waiting"
    calls.step_clock(SECOND_US + 1)
    assert calls.acquire("b/1", EXCLUSIVE, mode="stay")[0] == "granted"


def test_the_keepalives_of_a_long_queue_do_not_prolong_a_dead_clients_turn(calls: Calls) -> None:
    crowd = [f"a/{number}" for number in range(64)]
    for claim in ("holder", *crowd, "b/1"):
        calls.acquire(claim, EXCLUSIVE, mode="join")
    calls.step_clock(3 * SECOND_US)
    calls.acquire(crowd[-1], EXCLUSIVE, mode="stay", min_poll_us="NULL")
    calls.withdraw("holder")
    calls.step_clock(1_300_000)
    assert calls.acquire("b/1", EXCLUSIVE, mode="stay")[0] == "granted"


def test_only_the_first_waiter_of_a_client_polls_and_it_wakes_the_next(
    postgresql: PostgreSQLLockServer,
    link: PostgreSQLProxy,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Claim, "first_keepalive_at", math.inf)
    monkeypatch.setattr(Claim, "waiter_ttl_seconds", 600)
    other = connect(postgresql.url)
    semaphore = fencedlock.Semaphore(name, 3, client=connect(link.url, max_connections=2))
    cancellations = [fencedlock.Cancellation() for _ in range(4)]

    def polls() -> list[bytes]:
        return [each for each in link.requests if link.is_call(each, "acquire", b"stay")]

    with ThreadPoolExecutor(4) as pool:
        with fencedlock.Semaphore(name, 3, client=other).permit(3):
            waits = []
            for cancellation in cancellations:
                waits.append(pool.submit(semaphore.acquire, timeout=600, cancel=cancellation))
                eventually(lambda: len(other.inspect(name).waiters) == len(waits))
            first = other.inspect(name).waiters[0].acquisition_id.encode()
            link.requests.clear()
            eventually(lambda: len(polls()) >= 10)
            latest_polls = polls()[-8:]
            cancellations[0].cancel()
            assert isinstance(waits[0].exception(), fencedlock.AcquireCancelledError)
        assert all(wait.result() for wait in waits[1:])
        semaphore.release(3)
    assert all(first in each for each in latest_polls)


def test_a_late_response_for_a_cancelled_waiter_does_not_stop_the_next_from_polling(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fencedlock._backends.postgresql.lock import PostgreSQLLock

    monkeypatch.setattr(Claim, "first_keepalive_at", math.inf)
    monkeypatch.setattr(Claim, "waiter_ttl_seconds", 600)
    other = connect(postgresql.url, ttl=600)
    client = connect(postgresql.url, ttl=600, max_connections=2)
    lock = fencedlock.FairLock(name, client=client)
    cancellation = fencedlock.Cancellation()
    read = PostgreSQLLock.read_claim_response
    responses = []

    def record(*arguments: Any) -> object:
        if arguments[2].startswith("waiting"):
            responses.append(arguments)
        return read(*arguments)

    monkeypatch.setattr(PostgreSQLLock, "read_claim_response", record)
    with ThreadPoolExecutor(1) as pool, client:
        with fencedlock.FairLock(name, client=other):
            cancelled = pool.submit(lock.acquire, timeout=600, cancel=cancellation)
            eventually(lambda: responses)
            cancellation.cancel()
            assert isinstance(cancelled.exception(), fencedlock.AcquireCancelledError)
            read(*responses[-1])  # as if the response to a keepalive arrived only now
            responses.clear()
            waiting = pool.submit(visit, lock)
            eventually(lambda: len(responses) >= 5)
        assert waiting.result()


def test_many_tasks_keep_their_order_on_a_slow_link(
    postgresql: PostgreSQLLockServer, link: PostgreSQLProxy, connect: Connect, name: str
) -> None:
    link.round_trip_seconds = 0.03
    near = connect(postgresql.url)
    far = connect(link.url, max_connections=2)
    served = []

    async def work(number: int, client: fencedlock.Client) -> None:
        async with fencedlock.asyncio.FairLock(name, client=client):
            served.append(number)

    async def until_waiting(count: int) -> None:
        await asyncio.to_thread(eventually, lambda: len(near.inspect(name).waiters) == count)

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks, fencedlock.asyncio.FairLock(name, client=near):
            for number in range(64):
                tasks.create_task(work(number, far))
            await until_waiting(64)
            tasks.create_task(work(64, near))
            await until_waiting(65)

    asyncio.run(main())
    assert served == list(range(65))


def test_the_waiters_of_many_locks_keep_their_turns_on_a_slow_link(
    postgresql: PostgreSQLLockServer, link: PostgreSQLProxy, connect: Connect, name: str
) -> None:
    """Each turn must last until the polls of all other locks have been sent."""
    link.round_trip_seconds = 0.1
    near = connect(postgresql.url)
    far = connect(link.url, max_connections=2)
    names = [f"{name}/{number}" for number in range(14)]
    long_turns = (
        "SELECT 1 FROM fencedlock.waiters "
        "WHERE strpos(key, %s) > 0 AND turn_until_us - (until_us - ttl_us) > 2000000"
    )

    with ThreadPoolExecutor(len(names)) as pool:
        with fencedlock.MultiLock([fencedlock.Lock(each, client=near) for each in names]):
            visits = [pool.submit(visit, fencedlock.FairLock(each, client=far)) for each in names]
            eventually(lambda: len(postgresql.sql(long_turns, [name])) == len(names))
            link.round_trip_seconds = 0.0
        for each in visits:
            each.result()
