"""Helpers that several PostgreSQL test modules share."""

import re
from typing import Any

import fencedlock
from tests.backends.postgresql.databases import Database
from tests.support.fixture_types import NewContender
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.waiting import eventually, is_free, queue_up

QUIET = {"autovacuum": "off", "bgwriter_lru_maxpages": "0", "wal_writer_delay": "10s"}


def crash(server: PostgreSQLLockServer) -> None:
    server.kill()
    server.start()


def pool_of(client: fencedlock.Client) -> Any:
    backend: Any = client._state.backend
    return backend._server.pool


def age(database: Database, by_us: int) -> None:
    """Move the ends of all leases into the past, and make a sweep due."""
    database.sql("UPDATE fencedlock.locks SET until_us = until_us - %s", [by_us])
    database.sql("UPDATE fencedlock.sweeps SET due_us = 0")


def names(database: Database) -> set[str]:
    return set(database.sql("SELECT split_part(key, '/', 2) FROM fencedlock.locks"))


def exercise(client: fencedlock.Client, contender: NewContender, name: str = "x") -> None:
    """Use each of the server's operations, and check the results."""
    lock = fencedlock.FairLock(name, client=client)
    waiter = contender("thread", client)
    with lock as first:
        lock.renew(60)
        assert not waiter.ask("acquire", name, timeout=0.01)
        eventually(lambda: not client.inspect(name).waiters)
        queue_up(client, name, waiter)
        assert name in [info.name for info in client.locks(name[:-1])]
    assert waiter.answer()
    second = waiter.ask("token", name)
    assert second > first
    waiter.ask("detach", name)
    assert client.force_release(name) == second
    client.raise_floor(second)
    assert is_free(client, name)


def next_release(sql: str) -> str:
    """Return the SQL with a higher revision, and with a change in the body of every function."""
    sql = re.sub(r"(?<=own_revision CONSTANT integer := )\d+", r"\g<0> + 1", sql)
    return sql.replace("AS $$\n", "AS $$ -- next release\n")
