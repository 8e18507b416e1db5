"""The rows of idle names are removed, and the row of a busy name is replaced now and then."""

import pytest

import fencedlock
from tests.backends.postgresql.calls import HOUR_US, NEVER_US, WEEK_US, Calls
from tests.backends.postgresql.databases import Database
from tests.backends.postgresql.helpers import age, names
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.waiting import queue_up


def test_only_idle_names_are_removed(database: Database, connect: Connect) -> None:
    client = connect(database.url())
    visit(fencedlock.RLock("idle", client=client))
    token = visit(fencedlock.RLock("lifted", client=client))
    client.raise_floor(fencedlock.FencingToken("lifted", int(token) + WEEK_US))
    for name, ttl in (("abandoned", 60), ("held", 30 * 86400)):
        lock = fencedlock.Lock(name, ttl=ttl, client=client)
        lock.acquire()
        lock.detach()
    age(database, HOUR_US)
    visit(fencedlock.RLock("recent", client=client))
    assert names(database) == {"lifted", "abandoned", "held", "recent"}
    age(database, 0)
    visit(fencedlock.RLock("new", client=client))
    assert names(database) == {"lifted", "abandoned", "held", "recent", "new"}
    age(database, WEEK_US)
    visit(fencedlock.RLock("newer", client=client))
    assert names(database) == {"lifted", "held", "newer"}


def test_a_row_is_kept_while_it_has_a_waiter_or_a_checked_transaction(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url(), ttl=3600)
    waiter = contender("process", client)
    with database.connect(autocommit=False) as checked:
        with fencedlock.RLock("checked", client=client) as token:
            checked.execute("SELECT fencedlock.check_v1('fencedlock/checked', %s)", [int(token)])
        lock = fencedlock.Lock("awaited", client=client)
        lock.acquire()
        lock.detach()
        queue_up(client, "awaited", waiter)
        waiter.freeze()
        age(database, 2 * WEEK_US)
        visit(fencedlock.RLock("new", client=client))
        assert names(database) == {"checked", "awaited", "new"}
    waiter.kill()
    database.sql("UPDATE fencedlock.waiters SET until_us = 0")
    age(database, 0)
    visit(fencedlock.RLock("newer", client=client))
    assert names(database) == {"new", "newer"}
    assert not database.sql("SELECT claim FROM fencedlock.waiters")


def test_the_table_stays_small_with_names_that_are_used_once(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url(durable="false"))
    for batch in range(4):
        for number in range(450):  # more than one sweep examines
            visit(fencedlock.RLock(f"{number}.{batch}", client=client))
        assert len(names(database)) <= 2 * 450
        age(database, HOUR_US)


def test_each_new_name_removes_a_limited_number_of_idle_names(calls: Calls) -> None:
    """The clock stands still, so no step may depend on a pause or on an earlier client."""
    calls.connection.execute(
        "INSERT INTO fencedlock.locks (key, era, until_us) "
        "SELECT 'old' || n, 0, now_us FROM generate_series(1, 250) AS n, clock"
    )
    calls.connection.execute("UPDATE fencedlock.sweeps SET after_key = 'new'")
    calls.step_clock(HOUR_US)
    for number, left in enumerate([150, 50, 0]):
        calls.call(
            f"acquire_v1('{number}', NULL, 'c{number}', 'h', 'try', NULL, 9, 0, false, 9, NULL, 0, "
            f"{NEVER_US})"
        )
        assert calls.rows("SELECT count(*) FROM fencedlock.locks WHERE key > 'old'") == [(left,)]


def test_shared_and_kept_locks_are_removed_ten_minutes_after_they_become_free(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    for _ in range(20):  # enough for a row in the table releases
        visit(fencedlock.Semaphore("permit", 2, client=client).permit())
    visit(fencedlock.RWLock("reader", client=client).read)
    visit(fencedlock.RWLock("writer", client=client).write)
    lock = fencedlock.Lock("kept", client=client)
    lock.acquire()
    lock.release(keep=3600)
    fencedlock.exclusive("at_least", at_least=3600, client=client)(lambda: None)()

    def names_after(minutes: int) -> set[str]:
        database.set_clock(60 * minutes)
        visit(fencedlock.RLock(f"new{minutes}", client=connect(database.url())))
        return {name for name in names(database) if not name.startswith("new")}

    assert names_after(5) == {"permit", "reader", "writer", "kept", "at_least"}
    assert names_after(11) == names_after(65) == {"kept", "at_least"}
    assert not database.sql("SELECT key FROM fencedlock.releases WHERE key LIKE '%permit'")
    assert names_after(71) == set()


def test_the_token_of_a_removed_name_rises_even_if_the_clock_is_behind(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    token = visit(fencedlock.RLock("x", client=client))
    age(database, HOUR_US)
    visit(fencedlock.RLock("other", client=client))
    assert database.sql("SELECT high_water FROM fencedlock.sweeps") == [int(token)]
    database.sql("UPDATE fencedlock.sweeps SET high_water = high_water + %s", [HOUR_US])
    assert int(visit(fencedlock.RLock("x", client=connect(database.url())))) > int(token) + HOUR_US


@pytest.mark.parametrize("is_same_client", [False, True])
def test_idle_names_are_still_removed_after_the_clock_was_ahead(
    is_same_client: bool, database: Database, connect: Connect
) -> None:
    """A client that has seen the wrong time makes all its later tokens exceed that time."""
    client = connect(database.url())
    client.ping()
    database.set_clock(365 * 86400)
    visit(fencedlock.RLock("early", client=client))
    database.set_clock(0)
    if not is_same_client:
        client = connect(database.url())
    token = visit(fencedlock.RLock("idle", client=client))
    database.set_clock(3600)
    visit(fencedlock.RLock("recent", client=client))
    assert names(database) == {"recent"}
    assert visit(fencedlock.RLock("idle", client=connect(database.url()))) > token


def test_a_busy_name_gets_new_rows_and_keeps_its_waiters(
    database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url(durable="false"))
    name = "x" * 400
    visit(fencedlock.RLock(name, client=client))
    (era,) = database.sql("SELECT era FROM fencedlock.locks")
    crowd = contender("thread", client).ask("crowd", name, 250)
    assert len({token for token, _ in crowd}) == 250
    (later,) = database.sql("SELECT era FROM fencedlock.locks")
    assert later > era
    with fencedlock.RLock(name, client=client):
        assert [info.name for info in client.locks()] == [name]


def test_the_record_of_earlier_releases_is_trimmed(database: Database, connect: Connect) -> None:
    lock = fencedlock.Lock("x", client=connect(database.url()))

    def use(times: int) -> list[int]:
        for _ in range(times):
            with lock:
                pass
        return database.sql("SELECT cardinality(released) FROM fencedlock.releases")

    assert use(40) == [16, 16]
    database.sql("UPDATE fencedlock.releases SET at_us = at_us - 60000000")
    assert use(16) == [16]
