"""The rows of idle names are removed, and the row of a busy name is replaced now and then."""

from __future__ import annotations

import pytest

import fencedlock
from tests.backends.postgresql.calls import HOUR_US, WEEK_US
from tests.backends.postgresql.databases import Database
from tests.backends.postgresql.helpers import age, names
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.waiting import queue_up


def test_only_idle_names_are_removed(database: Database, connect: Connect) -> None:
    client = connect(database.url())
    visit(client.RLock("idle"))
    token = visit(client.RLock("lifted"))
    client.raise_floor(fencedlock.FencingToken("lifted", int(token) + WEEK_US))
    for name, ttl in (("abandoned", 60), ("held", 30 * 86400)):
        lock = client.Lock(name, ttl=ttl)
        lock.acquire()
        lock.detach()
    age(database, HOUR_US)
    visit(client.RLock("recent"))
    assert names(database) == {"lifted", "abandoned", "held", "recent"}
    age(database, 0)
    visit(client.RLock("new"))
    assert names(database) == {"lifted", "abandoned", "held", "recent", "new"}
    age(database, WEEK_US)
    visit(client.RLock("newer"))
    assert names(database) == {"lifted", "held", "newer"}


@pytest.mark.slow
def test_a_row_is_kept_while_it_has_a_waiter_or_a_checked_transaction(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url(), ttl=3600)
    waiter = contender("process", client)
    with database.connect(autocommit=False) as checked:
        with client.RLock("checked") as token:
            checked.execute("SELECT fencedlock.check_v1('fencedlock/checked', %s)", [int(token)])
        lock = client.Lock("awaited")
        lock.acquire()
        lock.detach()
        queue_up(client, "awaited", waiter)
        waiter.freeze()
        age(database, 2 * WEEK_US)
        visit(client.RLock("new"))
        assert names(database) == {"checked", "awaited", "new"}
    waiter.kill()
    database.sql("UPDATE fencedlock.waiters SET until_us = 0")
    age(database, 0)
    visit(client.RLock("newer"))
    assert names(database) == {"new", "newer"}
    assert not database.sql("SELECT claim FROM fencedlock.waiters")


@pytest.mark.slow
def test_the_table_stays_small_with_names_that_are_used_once(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url(durable="false"))
    for batch in range(4):
        for number in range(450):  # more than one sweep examines
            visit(client.RLock(f"{number}.{batch}"))
        assert len(names(database)) <= 2 * 450
        age(database, HOUR_US)


@pytest.mark.slow
def test_the_token_of_a_removed_name_rises_even_if_the_clock_is_behind(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    token = visit(client.RLock("x"))
    age(database, HOUR_US)
    visit(client.RLock("other"))
    assert database.sql("SELECT high_water FROM fencedlock.sweeps") == [int(token)]
    database.sql("UPDATE fencedlock.sweeps SET high_water = high_water + %s", [HOUR_US])
    assert int(visit(connect(database.url()).RLock("x"))) > int(token) + HOUR_US


@pytest.mark.slow
@pytest.mark.parametrize("is_same_client", [False, True])
def test_idle_names_are_still_removed_after_the_clock_was_ahead(
    is_same_client: bool, database: Database, connect: Connect
) -> None:
    """A client that has seen the wrong time makes all its later tokens exceed that time."""
    client = connect(database.url())
    client.ping()
    database.set_clock(365 * 86400)
    visit(client.RLock("early"))
    database.set_clock(0)
    if not is_same_client:
        client = connect(database.url())
    token = visit(client.RLock("idle"))
    database.set_clock(3600)
    visit(client.RLock("recent"))
    assert names(database) == {"recent"}
    assert visit(connect(database.url()).RLock("idle")) > token


@pytest.mark.slow
def test_a_busy_name_gets_new_rows_and_keeps_its_waiters(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url(durable="false"))
    name = "x" * 400
    visit(client.RLock(name))
    (era,) = database.sql("SELECT era FROM fencedlock.locks")
    crowd = contender("thread", client).ask("crowd", name, 250)
    assert len({token for token, _ in crowd}) == 250
    (later,) = database.sql("SELECT era FROM fencedlock.locks")
    assert later > era
    with client.RLock(name):
        assert [info.name for info in client.locks()] == [name]


def test_the_record_of_earlier_releases_is_trimmed(database: Database, connect: Connect) -> None:
    lock = connect(database.url()).Lock("x")

    def use(times: int) -> list[int]:
        for _ in range(times):
            with lock:
                pass
        return database.sql("SELECT cardinality(released) FROM fencedlock.releases")

    assert use(40) == [16, 16]
    database.sql("UPDATE fencedlock.releases SET at_us = at_us - 60000000")
    assert use(16) == [16]
