"""With several hosts in the URL, a client finds the new primary, whatever the old one does."""

import socket
import time
from contextlib import ExitStack, closing

import pytest

import fencedlock
from tests.backends.postgresql.databases import (
    NewPostgreSQL,
    require_standby,
    url_of,
    waiting_commits,
)
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.waiting import eventually, queue_up, reaches

NEVER = "connect_timeout=3600"
"""With this option, a client that waits for an unresponsive host fails the test on any machine."""


@pytest.mark.parametrize("old_primary", ["killed", "frozen", "alive"])
def test_holders_waiters_and_new_clients_follow_a_failover(
    old_primary: str, start: NewPostgreSQL, connect: Connect, contender: NewContender
) -> None:
    primary = start()
    standby = primary.standby()
    require_standby(primary)
    url = f"{url_of(primary, standby)}?{NEVER}&ttl=3600"
    holder = connect(url, socket_timeout=2)
    waiter = contender("thread", connect(url, socket_timeout=2))
    lock = fencedlock.FairLock("x", client=holder)
    with lock as token:
        queue_up(holder, "x", waiter)
        if old_primary == "killed":
            primary.kill()
        elif old_primary == "frozen":
            primary.freeze()
        standby.promote()
        lock.renew()
        # A waiter's own requests succeed on an old primary that is alive.
        listens = "SELECT 1 FROM fencedlock.waiters WHERE fencedlock.is_listening_v1(bell)"
        eventually(lambda: standby.sql(listens))
        newcomer = fencedlock.RLock("y", client=connect(url, socket_timeout=60))
        assert newcomer.acquire(blocking=False)
        newcomer.release()
    assert waiter.answer()
    assert waiter.ask("token", "x") > token


def test_attach_finds_a_lock_detached_on_the_new_primary(
    start: NewPostgreSQL, connect: Connect
) -> None:
    primary = start()
    standby = primary.standby()
    require_standby(primary)
    client = connect(url_of(primary, standby), socket_timeout=1)
    connect(primary.url).ping()
    eventually(lambda: reaches(client))
    standby.promote()
    sender = fencedlock.Lock("x", ttl=3600, client=connect(standby.url))
    sender.acquire()
    token = sender.token
    with fencedlock.Lock("x", client=client).attaching(sender.detach()) as attached:
        assert attached == token


def test_a_standby_is_retried_while_the_old_primary_is_unresponsive(
    start: NewPostgreSQL, connect: Connect, contender: NewContender
) -> None:
    primary = start()
    standby = primary.standby(log_connections="on")
    primary.freeze()
    log = standby.folder / "log"
    client = connect(
        f"{url_of(primary, standby)}?{NEVER}&quarantine=0", socket_timeout=600, ttl=3600
    )
    locker = contender("thread", client)
    locker.tell("acquire", "x", blocking=False)
    eventually(lambda: "application_name=fencedlock" in log.read_text())
    standby.promote()
    assert locker.answer()


@pytest.mark.parametrize("has_another_replica", [False, True])
def test_a_slow_new_primary_is_preferred_to_a_running_old_primary(
    has_another_replica: bool, start: NewPostgreSQL, connect: Connect
) -> None:
    primary = start()
    connect(primary.url).ping()
    standby = primary.standby()
    if has_another_replica:
        primary.standby(primary_conninfo=f"{primary.url}?application_name=reports")
    require_standby(primary)
    standby.promote()
    eventually(lambda: len(primary.sql("SELECT 1 FROM pg_stat_replication")) == has_another_replica)
    with closing(standby.proxy()) as link:
        link.reply_rule = lambda _reply: time.sleep(0.15)
        url = link.url.replace("@", f"@127.0.0.1:{primary.port},")
        with connect(url, socket_timeout=20, ttl=3600) as client:
            assert visit(fencedlock.RLock("x", client=client))
    assert not primary.sql("SELECT 1 FROM fencedlock.locks")
    assert not waiting_commits(primary)


def test_unresponsive_hosts_are_skipped(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str
) -> None:
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        hosts = "".join(f"127.0.0.1:{each.getsockname()[1]}," for each in silent)
        url = postgresql.url.replace("@", f"@{hosts}")
        assert visit(fencedlock.RLock(name, client=connect(f"{url}?{NEVER}", outage_timeout=20)))


def test_a_primary_without_its_standby_is_used_if_there_is_no_other(
    start: NewPostgreSQL, connect: Connect
) -> None:
    primary = start()
    connect(primary.url).ping()
    standby = primary.standby()
    standby.freeze()
    require_standby(primary)
    primary.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
    eventually(lambda: not primary.sql("SELECT 1 FROM pg_stat_replication"))
    assert visit(
        fencedlock.RLock("x", client=connect(f"{url_of(primary, standby)}?{NEVER}&durable=false"))
    )
