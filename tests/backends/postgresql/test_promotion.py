"""After a crash that promotes an asynchronous standby, locks are busy for one lease."""

import asyncio
import time
from contextlib import closing

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._cli.doctor import ERROR, examine
from tests.backends.postgresql.databases import require_standby, url_of
from tests.backends.postgresql.helpers import crash, exercise
from tests.support.waiting import eventually, queue_up, reaches

pytestmark = pytest.mark.slow

FOREVER = 3600
"""A pause or a lease of this length outlasts the test."""

MARK_SECONDS = "fencedlock._backends.postgresql.server.MARK_SECONDS"


@pytest.fixture(params=["postgresql18", "postgresql"])
def primary(request, own_server):
    return own_server(request.param)


def catch_up(primary, standby):
    primary.sql("CHECKPOINT")  # flushes the commits that have not waited for the disk
    ((position,),) = primary.sql("SELECT pg_current_wal_flush_lsn()")
    eventually(lambda: standby.sql("SELECT pg_last_wal_replay_lsn() >= %s", [position])[0][0])


def stall(primary, standby):
    """Let the standby get all that has been committed so far, and nothing more."""
    catch_up(primary, standby)
    standby.configure("primary_conninfo", "")
    eventually(lambda: not primary.sql("TABLE pg_stat_replication"))


def fail_over(primary, standby):
    primary.kill()
    standby.promote()


def promoted_after_a_crash(primary, connect, **settings):
    """Return a standby that was promoted while a client was using the primary."""
    standby = primary.standby(**settings)
    connect(primary.url).ping()
    stall(primary, standby)
    fail_over(primary, standby)
    return standby


def grants(client, name="free"):
    lock = fencedlock.Lock(name, client=client)
    is_granted = lock.acquire(blocking=False)
    if is_granted:
        lock.release()
    return is_granted


def markers(server):
    return server.sql("SELECT relname FROM pg_class WHERE relpersistence = 't'")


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


def test_every_kind_of_lock_is_busy_and_one_line_says_why(start, connect, caplog):
    client = connect(promoted_after_a_crash(start(), connect).url, ttl=FOREVER)

    def locks(package):
        rwlock = package.RWLock("rw", client=client)
        semaphore = package.Semaphore("semaphore", 5, client=client)
        kinds = (package.Lock, package.RLock, package.FairLock)
        exclusive = [kind(kind.__name__, client=client) for kind in kinds]
        return [*exclusive, rwlock.read, rwlock.write, semaphore.permit(), semaphore.permit(2)]

    async def try_in_tasks(**options):
        return await asyncio.gather(
            *[each.acquire(**options) for each in locks(fencedlock.asyncio)]
        )

    eventually(lambda: reaches(client))
    for options in ({"blocking": False}, {"timeout": 0.2}):
        assert not any(lock.acquire(**options) for lock in locks(fencedlock))
        assert not any(asyncio.run(try_in_tasks(**options)))
    assert caplog.text.count("failed over to an asynchronous standby") == 1
    errors = [text for severity, text in examine(client) if severity == ERROR]
    assert [text[:18] for text in errors] == ["all locks are busy"]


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


def test_autovacuum_does_not_prevent_the_pause(primary, connect):
    with closing(primary.connect()) as session:
        session.execute("CREATE TEMPORARY TABLE orphan ()")
        standby = promoted_after_a_crash(primary, connect, autovacuum_naptime="1s")
    eventually(lambda: ("orphan",) not in markers(standby))
    assert not grants(connect(standby.url, ttl=FOREVER))


def test_the_pause_outlasts_the_leftover_and_a_restart(primary, connect):
    standby = promoted_after_a_crash(primary, connect)
    connect(standby.url).ping()
    ((view,),) = standby.sql("SELECT oid::regclass::text FROM pg_class WHERE relpersistence = 't'")
    standby.sql(f"DROP VIEW {view}")
    standby.shut_down()
    standby.start()
    assert not grants(connect(standby.url, ttl=FOREVER))


def test_a_standby_that_joins_later_is_noticed(start, connect, monkeypatch):
    monkeypatch.setattr(MARK_SECONDS, 0.1)
    primary = start()
    client = connect(primary.url)
    assert grants(client)
    assert not markers(primary)
    standby = primary.standby()
    eventually(lambda: grants(client) and markers(primary))
    stall(primary, standby)
    fail_over(primary, standby)
    assert not grants(connect(standby.url, ttl=FOREVER))


def test_a_synchronous_standby_that_grants_do_not_wait_for_causes_a_pause(start, connect):
    primary = start(synchronous_commit="local", synchronous_standby_names="standby")
    standby = promoted_after_a_crash(primary, connect, synchronous_standby_names="")
    assert not grants(connect(standby.url, ttl=FOREVER))


# --- no pause


def test_durable_false_turns_the_pause_off(start, connect):
    primary = start()
    standby = primary.standby()
    assert grants(connect(f"{primary.url}?durable=false"))
    assert not markers(primary)
    connect(primary.url).ping()
    stall(primary, standby)
    fail_over(primary, standby)
    assert grants(connect(f"{standby.url}?durable=false", ttl=FOREVER))
    assert not grants(connect(standby.url, ttl=FOREVER))


def test_a_crash_recovery_and_a_later_switchover_cause_no_pause(primary, connect):
    standby = primary.standby(wal_retrieve_retry_interval="50ms")
    assert fencedlock.Lock("x", client=connect(primary.url)).acquire()
    crash(primary)
    assert markers(primary)
    # This client has no marker, which could replace the leftover.
    connect(f"{primary.url}?durable=false").ping()
    catch_up(primary, standby)
    primary.shut_down()
    standby.promote()
    assert markers(standby)
    assert grants(connect(standby.url, ttl=FOREVER), "other")


def test_a_crash_recovery_causes_no_pause(primary, connect):
    primary.standby()
    client = connect(primary.url, ttl=FOREVER)
    assert grants(client)
    crash(primary)
    eventually(lambda: reaches(client))
    assert grants(client, "other")


def test_a_switchover_causes_no_pause(primary, connect):
    standby = primary.standby()
    client = connect(url_of(primary, standby), ttl=FOREVER)
    with fencedlock.Lock("x", client=client):
        catch_up(primary, standby)
        assert markers(standby)
        primary.shut_down()
        standby.promote()
        eventually(lambda: reaches(client))
        assert grants(client)
        assert not grants(connect(standby.url), "x")


def test_a_standby_that_has_become_synchronous_causes_no_pause(primary, connect, monkeypatch):
    monkeypatch.setattr(MARK_SECONDS, 0.1)
    standby = primary.standby()
    client = connect(primary.url)
    assert grants(client)
    assert markers(primary)
    require_standby(primary)
    eventually(lambda: grants(client) and not markers(primary))
    stall(primary, standby)
    fail_over(primary, standby)
    assert grants(connect(standby.url, ttl=FOREVER), "other")


def test_a_server_without_a_standby_gets_no_further_request(postgresql, connect, monkeypatch, name):
    monkeypatch.setattr(MARK_SECONDS, 0.0)
    connect(postgresql.url).ping()
    with closing(postgresql.proxy()) as link, connect(link.url, ttl=FOREVER) as client:
        assert grants(client, name)
        queries = [request for request in link.requests if request.startswith(b"Q")]
    assert len([each for each in queries if b"confirm_v1" not in each]) == 3  # with the greeting


# --- clients that can't leave a marker


@pytest.mark.parametrize(
    "privilege",
    [
        "TEMPORARY ON DATABASE postgres",
        "USAGE ON LANGUAGE plpgsql",
        "SELECT ON pg_stat_replication",
        "EXECUTE ON FUNCTION pg_current_wal_lsn",
    ],
)
def test_locks_work_without_a_privilege(privilege, start, connect, contender):
    primary = start()
    url = primary.url + new_role(primary)
    with fencedlock.connect(url) as installer:
        installer.ping()
    primary.sql(f"REVOKE {privilege} FROM PUBLIC")
    primary.standby()
    exercise(connect(url), contender)
    assert not markers(primary)


def test_a_role_that_may_not_see_other_sessions_pauses_for_one_lease(start, connect):
    primary = start()
    user = new_role(primary)
    connect(primary.url + user).ping()
    primary.sql("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    url = promoted_after_a_crash(primary, connect).url + user
    assert not grants(connect(url, ttl=FOREVER))
    with fencedlock.Lock("x", client=connect(url, ttl=1)).within(60):
        assert grants(connect(url, ttl=1))


def test_no_marker_is_left_in_the_sessions_of_a_pooler(own_server, connect, contender):
    pooler = own_server("pgbouncer")
    pooler.standby()
    exercise(connect(pooler.url), contender)
    assert not markers(pooler)
