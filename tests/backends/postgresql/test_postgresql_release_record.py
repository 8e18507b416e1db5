"""The record of releases is exact, and a repeated release reads only a part of it."""

import random
from collections.abc import Iterator

import pytest

from tests.backends.postgresql.calls import EXCLUSIVE, HOUR_US, NEVER_US, SECOND_US, WRITE, Calls
from tests.backends.postgresql.databases import Database

ROWS_READ = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid))::integer FROM pg_class
    WHERE relnamespace = 'fencedlock'::regnamespace AND relname LIKE 'releases%'
"""
"""Counts the entries that this session has read from the table and from its indexes."""


class BusyLock:
    """One name, whose clock advances with each grant."""

    def __init__(self, calls: Calls, permits: int | None) -> None:
        self.calls = calls
        self._permits = permits
        self._claims: dict[int, str] = {}

    def acquire(self) -> int:
        self.calls.step_clock(1000)
        claim = f"c{len(self._claims)}"
        limit = 1000 if self._permits == 1 else 0
        reply = self.calls.acquire(claim, self._permits, limit=limit, lease_us=HOUR_US)
        grant = int(reply[1 if self._permits is EXCLUSIVE else 2])
        self._claims[grant] = claim
        return grant

    def release(self, grant: int) -> str:
        claim = self._claims.get(grant, "lost")
        if self._permits is not EXCLUSIVE:
            return self.calls.release(claim, str(grant))[0]
        arguments = f"'k', NULL, '{claim}', {grant}, 0, NULL, 0, false, {NEVER_US}"
        return self.calls.call(f"release_v1({arguments})")[0]

    def use(self, times: int) -> list[int]:
        grants = []
        for _ in range(times):
            grants.append(self.acquire())
            assert self.release(grants[-1]) == "released"
        return grants

    def rows_read_by_release(self, grant: int, expected: str) -> int:
        with self.calls.connection.transaction():
            ((before,),) = self.calls.rows(ROWS_READ)
            assert self.release(grant) == expected
            ((after,),) = self.calls.rows(ROWS_READ)
        return int(after - before)


@pytest.fixture
def calls(database: Database) -> Iterator[Calls]:
    with database.connect() as connection:
        connection.execute("SET synchronous_commit = off")
        yield Calls(connection)


@pytest.mark.parametrize("permits", [EXCLUSIVE, WRITE])
def test_a_release_reads_little_of_a_long_record(permits: int | None, calls: Calls) -> None:
    lock = BusyLock(calls, permits)
    grants = lock.use(160)
    for grant in grants[::15]:
        assert lock.rows_read_by_release(grant, "repeated") <= 2
        assert lock.rows_read_by_release(grant + 1, "lost") <= 2
    assert lock.rows_read_by_release(lock.acquire(), "released") <= 2  # It moves 16 grants.
    assert calls.rows("SELECT count(*) FROM fencedlock.releases") == [(10,)]


def test_permits_that_were_held_for_long_are_found_as_cheaply(calls: Calls) -> None:
    lock = BusyLock(calls, 1)
    old = [lock.acquire() for _ in range(40)]
    random.Random(0).shuffle(old)
    calls.step_clock(300 * SECOND_US)
    recent = []
    for grant in old:
        assert lock.release(grant) == "released"
        recent += lock.use(2)
    for grant in old + recent[::5]:
        assert lock.rows_read_by_release(grant, "repeated") <= 2
        assert lock.rows_read_by_release(grant + 1, "lost") <= 2

    calls.step_clock(31 * SECOND_US)
    lock.use(16)
    assert calls.rows("SELECT sum(cardinality(released)) FROM fencedlock.releases") == [(16,)]
