"""After a promotion, no lock is granted for one lease."""

import asyncio
import time
from contextlib import closing

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._cli.doctor import ERROR, examine
from tests.backends.postgresql.databases import url_of
from tests.backends.postgresql.helpers import crash
from tests.support.postgresql_servers import PgBouncerServer
from tests.support.promotions import FOREVER, catch_up, fail_over, promoted_after_a_crash, stall
from tests.support.waiting import eventually, queue_up, reaches

PAUSED = "was promoted and may have forgotten held locks"


@pytest.fixture(params=["postgresql18", "postgresql"])
def primary(request, own_server):
    return own_server(request.param)


def grants(client, name="free"):
    """Return True if a free lock is granted, and False if the server pauses."""
    eventually(lambda: reaches(client))
    try:
        with fencedlock.Lock(name, client=client).within(0):
            return True
    except fencedlock.BackendUnavailableError as error:
        if PAUSED not in str(error):
            raise
        return False


def new_role(server):
    """Make a role without special privileges that owns the schema. Return its part of a URL."""
    server.sql("CREATE ROLE joe LOGIN; GRANT CREATE ON DATABASE postgres TO joe")
    return "?user=joe"


# --- the pause


@pytest.mark.parametrize("is_superuser", [True, False])
def test_a_forgotten_lock_is_granted_only_after_its_lease(is_superuser, primary, connect):
    user = "" if is_superuser else new_role(primary)
    standby = primary.standby()
    holder = connect(primary.url + user, ttl=FOREVER)
    holder.ping()
    stall(primary, standby)
    assert fencedlock.Lock("x", client=holder).acquire()
    crashed_at = time.monotonic()
    fail_over(primary, standby)
    assert not grants(connect(standby.url + user, ttl=FOREVER), "x")
    with fencedlock.Lock("x", client=connect(standby.url + user, ttl=2, lock_delay=1)).within(60):
        assert time.monotonic() - crashed_at >= 3
    # The pause has ended for new clients too.
    assert grants(connect(standby.url + user, ttl=2, lock_delay=1))


def test_every_kind_of_lock_raises_and_one_line_says_why(start, connect, caplog):
    client = connect(promoted_after_a_crash(start(), connect).url, ttl=FOREVER)

    def locks(package):
        rwlock = package.RWLock("rw", client=client)
        semaphore = package.Semaphore("semaphore", 5, client=client)
        kinds = (package.Lock, package.RLock, package.FairLock)
        exclusive = [kind(kind.__name__, client=client) for kind in kinds]
        return [*exclusive, rwlock.read, rwlock.write, semaphore.permit(), semaphore.permit(2)]

    async def try_in_task(lock, **options):
        await lock.acquire(**options)

    eventually(lambda: reaches(client))
    for options in ({"blocking": False}, {"timeout": 0.2}):
        for lock, of_task in zip(locks(fencedlock), locks(fencedlock.asyncio), strict=True):
            with pytest.raises(fencedlock.BackendUnavailableError, match=PAUSED):
                lock.acquire(**options)
            with pytest.raises(fencedlock.BackendUnavailableError, match=PAUSED):
                asyncio.run(try_in_task(of_task, **options))
    assert caplog.text.count(PAUSED) == 1
    assert [PAUSED in text for severity, text in examine(client) if severity == ERROR] == [True]


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_a_known_holder_goes_on_but_its_waiter_gets_no_hand_off(kind, start, connect, contender):
    primary = start()
    standby = primary.standby()
    url = url_of(primary, standby)
    holder = connect(url, ttl=FOREVER)
    waiter = contender(kind, connect(url, ttl=FOREVER))
    lock = fencedlock.FairLock("x", client=holder)
    with lock:
        queue_up(holder, "x", waiter)
        stall(primary, standby)
        fail_over(primary, standby)
        eventually(lambda: reaches(holder))
        lock.renew()
    assert not holder.inspect("x").locked
    assert not waiter.answered(4)  # longer than the interval of its keepalives


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_waiters_get_the_lock_after_the_pause(kind, start, connect, contender):
    primary = start()
    standby = primary.standby()
    url = url_of(primary, standby)
    holder = connect(url, ttl=FOREVER)
    waiter = contender(kind, connect(url, ttl=3))
    with fencedlock.FairLock("x", client=holder):
        queue_up(holder, "x", waiter)
        stall(primary, standby)
        crashed_at = time.monotonic()
        fail_over(primary, standby)
        eventually(lambda: reaches(holder))
    assert waiter.answer()
    assert time.monotonic() - crashed_at >= 3


def test_a_known_hold_can_be_downgraded_and_attached(start, connect):
    primary = start()
    standby = primary.standby()
    client = connect(url_of(primary, standby), ttl=FOREVER)
    rwlock = fencedlock.RWLock("rw", client=client)
    lock = fencedlock.Lock("x", client=client)
    lock.acquire()
    with rwlock.write:
        stall(primary, standby)
        fail_over(primary, standby)
        eventually(lambda: reaches(client))
        assert not grants(client)
        assert rwlock.read.acquire(blocking=False)
        rwlock.read.release()
        rwlock.downgrade()
    with lock.attaching(lock.detach()):
        pass


def test_the_pause_is_counted_from_the_promotion(primary, connect):
    standby = primary.standby()
    connect(primary.url).ping()
    stall(primary, standby)
    age = "SELECT now() - pg_last_xact_replay_timestamp() > '2 s'"
    eventually(lambda: standby.sql(age)[0][0])
    crashed_at = time.monotonic()
    fail_over(primary, standby)
    with fencedlock.Lock("x", client=connect(standby.url, ttl=2)).within(60):
        assert time.monotonic() - crashed_at >= 2


def test_a_first_client_that_comes_late_does_not_pause(primary, connect):
    standby = promoted_after_a_crash(primary, connect)
    ((promoted_by,),) = standby.sql("SELECT now()")
    eventually(lambda: standby.sql("SELECT now() - %s > '2 s'", [promoted_by])[0][0])
    assert grants(connect(standby.url, ttl=1))


def test_the_pause_outlasts_a_restart(primary, connect):
    standby = promoted_after_a_crash(primary, connect)
    assert not grants(connect(standby.url, ttl=FOREVER))
    standby.shut_down()
    standby.start()
    assert not grants(connect(standby.url, ttl=FOREVER))


def test_the_pause_needs_no_direct_connection_and_no_earlier_client(primary, connect, tmp_path):
    standby = primary.standby()
    fail_over(primary, standby)
    pooler = PgBouncerServer(tmp_path, standby).start()
    with closing(pooler):
        assert not grants(connect(pooler.url, ttl=FOREVER))
        assert not standby.sql("SELECT FROM pg_class WHERE relpersistence = 't'")


def test_a_switchover_pauses_until_the_operator_ends_that(primary, connect):
    standby = primary.standby()
    client = connect(url_of(primary, standby), ttl=FOREVER)
    with fencedlock.Lock("x", client=client):
        primary.sql("SELECT fencedlock.end_pause_v1()")  # Too early, so it has no effect.
        catch_up(primary, standby)
        primary.shut_down()
        standby.promote(pauses=True)
        assert not grants(client)
        standby.sql("SELECT fencedlock.end_pause_v1()")
        assert grants(client)
        assert not fencedlock.Lock("x", client=connect(standby.url)).acquire(blocking=False)


def test_the_settings_choose_the_length_of_the_pause(start, connect):
    url = promoted_after_a_crash(start(), connect).url
    assert grants(connect(url, ttl=FOREVER, durable=False))
    assert grants(connect(url, ttl=FOREVER, quarantine=0))
    assert not grants(connect(url, ttl=0.1, quarantine=FOREVER))


def test_a_call_of_an_earlier_client_finds_the_lock_busy(start, connect):
    standby = promoted_after_a_crash(start(), connect)
    call = (
        "SELECT fencedlock.acquire_v1('a/b', NULL, 'c/1', '', %s, NULL, %s, 0, true, 1, 0, 0, %s)"
    )
    for mode, word in [("try", "busy"), ("join", "waiting")]:
        assert standby.sql(call, [mode, FOREVER * 10**6, 2**62])[0][0].split()[0] == word


def test_the_record_of_another_cluster_hides_no_pause(primary, connect):
    standby = promoted_after_a_crash(primary, connect)
    standby.sql("SELECT fencedlock.end_pause_v1()")
    assert grants(connect(standby.url, ttl=FOREVER))
    ((own,),) = standby.sql("SELECT system_identifier::text FROM pg_control_system()")
    standby.sql("UPDATE fencedlock.waiters SET claim = replace(claim, %s, '1')", [own])
    assert not grants(connect(standby.url, ttl=FOREVER))


@pytest.mark.parametrize("is_aurora", [False, True])
def test_a_server_that_hides_its_timeline_pauses_after_its_start(is_aurora, start, connect):
    server = start()
    url = server.url + new_role(server)
    server.sql("REVOKE EXECUTE ON FUNCTION pg_current_wal_lsn FROM PUBLIC")
    if is_aurora:
        server.sql(
            "CREATE FUNCTION pg_catalog.aurora_version() RETURNS int LANGUAGE sql AS 'SELECT 1'"
        )
    assert grants(connect(url, ttl=FOREVER)) == is_aurora


def test_a_crash_recovery_causes_no_pause(primary, connect):
    primary.standby()
    client = connect(primary.url, ttl=FOREVER)
    assert grants(client)
    crash(primary)
    assert grants(client, "other")


def test_a_free_lock_needs_no_further_request(postgresql, connect, name):
    connect(postgresql.url).ping()
    with closing(postgresql.proxy()) as link, connect(link.url, ttl=FOREVER) as client:
        with fencedlock.Lock(name, client=client):
            pass
        queries = [request for request in link.requests if request.startswith(b"Q")]
    assert len([each for each in queries if b"confirm_v1" not in each]) == 3  # with the greeting


def test_a_role_that_may_not_see_other_sessions_pauses_for_one_lease(start, connect):
    primary = start()
    user = new_role(primary)
    connect(primary.url + user).ping()
    primary.sql("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    url = promoted_after_a_crash(primary, connect).url + user
    with pytest.raises(fencedlock.BackendUnavailableError, match=PAUSED):
        fencedlock.Lock("x", client=connect(url, ttl=FOREVER)).acquire(timeout=1)
    assert fencedlock.Lock("x", client=connect(url, ttl=1)).acquire(timeout=60)


def test_a_long_lease_does_not_lengthen_the_pause(primary, connect):
    client = connect(promoted_after_a_crash(primary, connect).url, ttl=1)
    with fencedlock.Lock("x", ttl=FOREVER, client=client).within(60):
        assert client.inspect("x").remaining > FOREVER / 2


def test_an_expired_permit_with_a_long_lease_is_free_after_the_pause(start, connect):
    primary = start()
    standby = primary.standby()
    holder = connect(primary.url, ttl=FOREVER)
    assert fencedlock.Semaphore("x", 1, client=holder).permit().acquire()
    primary.sql("UPDATE fencedlock.holders SET until_us = 1")
    primary.sql("UPDATE fencedlock.locks SET soonest_us = 1")
    stall(primary, standby)
    fail_over(primary, standby)
    job = fencedlock.limited("x", 1, busy="skip", client=connect(standby.url, ttl=1))

    def results_after_the_pause():
        try:
            return [job(lambda: "ran")()]
        except fencedlock.BackendUnavailableError as error:
            if PAUSED not in str(error):
                raise
            return []

    assert eventually(results_after_the_pause) == ["ran"]  # It is never skipped.
