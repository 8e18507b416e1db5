"""Durability of locks and tokens across PostgreSQL crashes, failovers, outages and clock steps."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import fencedlock
from tests.backends.postgresql.databases import (
    Database,
    NewPostgreSQL,
    require_standby,
    url_of,
)
from tests.backends.postgresql.helpers import QUIET, crash
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.proxy import HOLD
from tests.support.waiting import eventually, is_free, queue_up, reaches


@pytest.mark.parametrize("synchronous_commit", ["on", "off"])
def test_a_crash_loses_no_grant_renewal_or_release(
    synchronous_commit: str, start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(synchronous_commit=synchronous_commit, **QUIET)
    client = connect(server.url, ttl=3600)
    client.ping()
    lock = fencedlock.RLock("x", client=client)
    server.stop_background_writes()
    lock.acquire()
    crash(server)
    assert client.inspect("x").token_number == int(lock.token)
    server.stop_background_writes()
    lock.renew(7200)
    crash(server)
    assert client.inspect("x").remaining > 3600
    server.stop_background_writes()
    lock.release()
    crash(server)
    eventually(lambda: is_free(client, "x"))


def test_a_hand_off_uses_the_durable_setting_of_the_waiter(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    holder = connect(f"{server.url}?durable=false", ttl=3600)
    link = server.proxy()
    # A renewal would make the grant durable as well.
    link.rule = lambda request: HOLD if link.is_call(request, "renew") else None
    lock = fencedlock.Lock("x", client=connect(link.url, ttl=3600))
    with ThreadPoolExecutor(1) as threads, closing(link):
        with fencedlock.FairLock("x", client=holder):
            taken = threads.submit(lock.acquire)
            eventually(lambda: server.sql("SELECT 1 FROM fencedlock.waiters WHERE bell > 0"))
            server.stop_background_writes()
        assert taken.result(60)
        token = lock.token
        crash(server)
        assert holder.inspect("x").issued == int(token)
        link.rule = lambda _request: None
        lock.release()


def test_a_release_that_wakes_a_waiter_survives_a_crash(
    start: NewPostgreSQL, connect: Connect, contender: NewContender
) -> None:
    server = start(**QUIET)
    holder = connect(server.url, ttl=3600)
    waiter = contender("process", holder)
    with fencedlock.FairLock("x", client=holder):
        queue_up(holder, "x", waiter)
        waiter.freeze()  # Its grant would make the release durable as well.
        server.stop_background_writes()
    crash(server)
    waiter.kill()
    eventually(lambda: not holder.inspect("x").locked)


@pytest.mark.parametrize("grants_since", [0, 1])
def test_without_durability_no_token_repeats_after_the_clock_was_ahead(
    grants_since: int, start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    database = Database(server)
    url = database.url(durable="false", ttl="3600")
    connect(url).ping()
    database.set_clock(86400)
    visit(fencedlock.RLock("x", client=connect(url)))
    database.set_clock(0)
    for _ in range(grants_since):
        visit(fencedlock.RLock("x", client=connect(url)))
    server.stop_background_writes()
    forgotten = visit(fencedlock.RLock("x", client=connect(url)))
    crash(server)
    client = connect(url)
    client.force_release("x")  # The crash may have lost only the release.
    assert visit(fencedlock.RLock("x", client=client)) > forgotten


def test_without_durability_a_crash_can_lose_a_grant_but_tokens_still_rise(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start(**QUIET)
    url = f"{server.url}?durable=false&ttl=3600"
    lock = fencedlock.RLock("x", client=connect(url))
    visit(lock)
    server.stop_background_writes()
    lock.acquire()
    forgotten = lock.token
    crash(server)
    other = fencedlock.RLock("x", client=connect(url))
    assert other.acquire(blocking=False)
    assert other.token > forgotten
    with pytest.raises(fencedlock.LockLostError):
        lock.release()
    other.release()


# --- standbys


def test_a_standby_is_refused_and_skipped(
    start: NewPostgreSQL, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start()
    standby = primary.standby()
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="connect to the primary"):
        fencedlock.RLock("x", client=connect(standby.url, outage_timeout=3600)).acquire()
    assert visit(fencedlock.RLock("x", client=connect(url_of(standby, primary))))
    with monkeypatch.context() as patch:
        patch.setenv("PGHOST", "127.0.0.1,127.0.0.1")
        patch.setenv("PGPORT", f"{standby.port},{primary.port}")
        assert visit(fencedlock.RLock("x", client=connect("postgresql://postgres@/postgres")))
    primary.kill()
    with pytest.raises(fencedlock.BackendUnavailableError, match="no host is a primary"):
        fencedlock.RLock("x", client=connect(url_of(standby, primary))).acquire(timeout=0.5)


def test_a_read_only_database_is_refused(database: Database, connect: Connect) -> None:
    database.set("default_transaction_read_only = on")
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="read-only"):
        fencedlock.RLock("x", client=connect(database.url(), outage_timeout=3600)).acquire()


def test_a_synchronous_standby_takes_over_with_the_holder_and_its_waiter(
    start: NewPostgreSQL, connect: Connect, contender: NewContender
) -> None:
    primary = start()
    standby = primary.standby()
    require_standby(primary)
    eventually(lambda: primary.sql("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))
    client = connect(url_of(primary, standby), ttl=3600)
    waiter = contender("thread", connect(url_of(primary, standby), ttl=3600))
    lock = fencedlock.FairLock("x", client=client)
    with lock as token:
        queue_up(client, "x", waiter)
        primary.kill()
        standby.promote()
        lock.renew()
        assert client.inspect("x").token_number == int(token)
    assert waiter.answer()
    assert waiter.ask("token", "x") > token


def test_a_grant_is_not_reported_before_the_synchronous_standby_has_it(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start()
    patient = connect(server.url)
    patient.ping()
    server.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
    crash(server)
    client = connect(server.url, socket_timeout=0.3, ttl=3600)
    eventually(lambda: reaches(client))  # Opening a connection must not use up the timeout.
    with pytest.raises(fencedlock.BackendUnavailableError):
        fencedlock.RLock("x", client=client).acquire(timeout=1)
    assert visit(fencedlock.RLock("y", client=connect(f"{server.url}?durable=false")))
    server.sql("ALTER SYSTEM RESET synchronous_standby_names")
    server.sql("SELECT pg_reload_conf()")
    eventually(lambda: patient.inspect("x").issued and is_free(patient, "x"))


def test_a_lagging_standby_loses_a_grant_but_tokens_still_rise(
    start: NewPostgreSQL, connect: Connect
) -> None:
    primary = start()
    visit(fencedlock.RLock("x", client=connect(primary.url)))
    standby = primary.standby()
    standby.kill()
    with closing(standby.proxy()) as link:
        # Cut the holder off, because a renewal right after the promotion would reclaim the lock.
        link.switch(1)
        lock = fencedlock.RLock("x", client=connect(url_of(primary, link), ttl=3600))
        lock.acquire()
        forgotten = lock.token
        primary.kill()
        standby.start().promote()
        assert visit(fencedlock.RLock("x", client=connect(url_of(primary, standby)))) > forgotten
        link.switch(standby.port)
        with pytest.raises(fencedlock.LockLostError):
            lock.release()


# --- outages


@pytest.mark.parametrize("outage", ["kill", "freeze"])
def test_nothing_stays_held_after_an_outage(
    outage: str, start: NewPostgreSQL, connect: Connect
) -> None:
    server = start()
    connect(server.url).ping()
    client = connect(server.url, socket_timeout=0.3, ttl=3600)
    held = fencedlock.RLock("held", client=client)
    held.acquire()
    getattr(server, outage)()
    with pytest.raises(fencedlock.BackendUnavailableError, match=str(server.port)):
        fencedlock.RLock("wanted", client=client).acquire(timeout=0.1)
    held.release()
    if outage == "kill":
        server.start()
    else:
        server.thaw()
    eventually(lambda: reaches(client))
    observer = connect(server.url)
    eventually(lambda: is_free(observer, "held") and is_free(observer, "wanted"))


# --- the server's clock


@pytest.mark.parametrize("step_seconds", [-3600, 3600])
def test_a_step_of_the_clock_neither_lowers_tokens_nor_prolongs_a_lease(
    step_seconds: int, database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    dead = fencedlock.Lock("x", client=client)
    dead.acquire()
    before = dead.token
    dead.detach(ttl=1)
    database.set_clock(step_seconds)
    (now_us,) = database.sql("SELECT fencedlock.now_v1()")
    assert abs((now_us - int(before)) / 1e6 - step_seconds) < 600
    for each in (connect(database.url()), client):
        with fencedlock.RLock("x", client=each).within(60) as token:
            assert token > before
            before = token
