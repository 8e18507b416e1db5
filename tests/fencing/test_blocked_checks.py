"""On PostgreSQL, an open transaction blocks the next holder's check only for a limited time."""

import asyncio
import signal
import subprocess
import sys
from contextlib import closing

import psycopg
import pytest
from fastapi import FastAPI
from psycopg import errors

import fencedlock
import fencedlock.asyncio
from fencedlock import AcquireTimeoutError, FencingToken
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.postgresql import PostgreSQLFence, PostgreSQLLockFence
from tests.fencing.stores import stores_of
from tests.integrations.payments import post_to_asgi
from tests.support.programs import ROOT
from tests.support.transaction_shop import on_drivers, shop  # noqa: F401

# ruff: noqa: F811 - the fixture is imported

FENCE = PostgreSQLFence()

FREEZES_IN_ITS_TRANSACTION = """
import signal, sys
import fencedlock, psycopg
from fencedlock.fencing.postgresql import PostgreSQLFence

url, name, address = sys.argv[1:]
fencedlock.configure(url, ttl=2)
db = psycopg.connect(address, options="-c idle_in_transaction_session_timeout=1s")
with PostgreSQLFence().transaction(db, fencedlock.Lock(name)):
    print("checked", flush=True)
    signal.raise_signal(signal.SIGSTOP)
"""


@pytest.fixture
def database(new_database):
    database = new_database("postgresql")
    with psycopg.connect(**database) as db:
        FENCE.create(db)
    return database


def blocking(database, resource):
    """Return a connection whose open transaction has checked an old token."""
    db = psycopg.connect(**database)
    db.execute("SELECT 1")
    with db.transaction():  # a savepoint, as under Django's ATOMIC_REQUESTS
        FENCE.check(db, FencingToken(resource, 0))
    return closing(db)


def record_waits(db):
    """Record the ``lock_timeout`` of each check in the setting ``test.wait_ms``."""
    db.execute(
        "CREATE FUNCTION seen() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM set_config("
        "'test.wait_ms', (SELECT setting FROM pg_settings WHERE name = 'lock_timeout'), true); "
        "RETURN NEW; END $$;"
        "CREATE TRIGGER seen BEFORE INSERT ON fences FOR EACH ROW EXECUTE FUNCTION seen()"
    )


def setting(db, name):
    return db.execute("SELECT current_setting(%s)", [name]).fetchone()[0]


@on_drivers(*stores_of("postgresql"), "psycopg2 in autocommit")
def test_the_timeout_ends_the_check_and_names_only_the_blocker(shop, caplog):
    database = shop.store.database
    with blocking(database, "another resource") as healthy, blocking(database, shop.name) as frozen:
        with pytest.raises(AcquireTimeoutError) as caught, shop.transaction(shop.lock.within(0)):
            pytest.fail("the block has run")
        assert caught.value.lock == shop.name
        for text in str(caught.value), caplog.text:
            assert f"backend {frozen.info.backend_pid} (role postgres, idle in transaction)" in text
            assert f"backend {healthy.info.backend_pid} " not in text
        shop.watcher.run(str(caught.value).partition("run: ")[2])
        shop.assert_usable()


def test_without_a_timeout_the_drivers_error_names_the_blocker(database, client, name):
    with psycopg.connect(**database, options="-c lock_timeout=50ms") as db:
        with blocking(database, name) as frozen, pytest.raises(errors.LockNotAvailable) as caught:
            pid = frozen.info.backend_pid
            with FENCE.transaction(db, fencedlock.Lock(name, client=client)):
                pass
    (note,) = caught.value.__notes__
    assert f"pg_terminate_backend({pid})" in note
    assert "resource=" in note


def test_a_blocker_without_a_label_is_not_guessed(database, client, name):
    """An older release takes no label, and neither does a change by hand."""
    with psycopg.connect(**database) as old, psycopg.connect(**database) as db:
        old.execute("INSERT INTO fences VALUES (%s, 0)", [name])
        lock = fencedlock.Lock(name, client=client).within(0)
        with blocking(database, "another resource"):
            with pytest.raises(AcquireTimeoutError, match="blocked by another open transaction"):
                with FENCE.transaction(db, lock):
                    pass


LOCKS = {
    "within": lambda name, client, seconds: fencedlock.RLock(name, client=client).within(seconds),
    "MultiLock": lambda name, client, seconds: fencedlock.MultiLock(
        [fencedlock.RLock(name, client=client)]
    ).within(seconds),
    "permit": lambda name, client, seconds: fencedlock.Semaphore(name, 1, client=client).permit(
        timeout=seconds
    ),
}


@pytest.mark.parametrize(
    ("seconds", "own", "least_ms", "most_ms"),
    [
        (None, "0", 30_000, 30_000),
        (None, "1h", 3_600_000, 3_600_000),
        (0, "0", 1000, 1000),
        (600, "0", 500_000, 600_000),
        (600, "1h", 500_000, 600_000),
        (600, "2s", 2000, 2000),
        (10**8, "0", 2 * 10**9, 2 * 10**9),
    ],
)
def test_the_shorter_of_both_timeouts_applies(seconds, own, least_ms, most_ms, database, client):
    with psycopg.connect(**database, autocommit=True, options=f"-c lock_timeout={own}") as db:
        record_waits(db)
        for kind, make in LOCKS.items():
            with FENCE.transaction(db, make(f"{database['dbname']}/{kind}", client, seconds)):
                assert least_ms <= int(setting(db, "test.wait_ms")) <= most_ms
                assert setting(db, "lock_timeout") == own


def test_the_timeout_of_an_asyncio_lock_applies(database, client, name):
    async def main():
        async with await psycopg.AsyncConnection.connect(**database) as db:
            lock = fencedlock.asyncio.MultiLock([fencedlock.asyncio.Lock(name, client=client)])
            async with FENCE.transaction(db, lock.within(0)):
                pass

    with blocking(database, name), pytest.raises(AcquireTimeoutError, match="is blocked by"):
        asyncio.run(main())


def test_the_timeout_of_fenced_applies_to_its_token(database, client, name):
    lock = fenced(name, timeout=0, client=client)

    def endpoint(token=lock):
        with psycopg.connect(**database) as db, FENCE.transaction(db, token):
            pass

    app = FastAPI()
    app.add_middleware(LockErrorMiddleware)
    app.post("/")(endpoint)
    with blocking(database, name):
        assert post_to_asgi(app).status_code == 423
    assert post_to_asgi(app).status_code == 200


@pytest.mark.parametrize(("own", "inside"), [("0", "5min"), ("10s", "10s"), ("1h", "1h")])
@pytest.mark.parametrize("kind", ["table", "locks in memory"])
def test_a_checked_transaction_may_idle_for_five_minutes(kind, own, inside, database, connect):
    client = connect("memory://")
    fence = FENCE if kind == "table" else PostgreSQLLockFence(client)
    name = "idle_in_transaction_session_timeout"
    with psycopg.connect(**database, autocommit=True, options=f"-c {name}={own}") as db:
        with fence.transaction(db, fencedlock.Lock(database["dbname"], client=client)):
            assert setting(db, name) == inside
        assert setting(db, name) == own


def test_the_idle_limit_frees_the_row_of_a_frozen_process(database, server, client, name):
    address = psycopg.conninfo.make_conninfo(**database)
    command = [sys.executable, "-c", FREEZES_IN_ITS_TRANSACTION, server.url, name, address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as job:
        try:
            assert job.stdout.readline() == "checked\n"
            with psycopg.connect(**database) as db:
                with FENCE.transaction(db, fencedlock.Lock(name, client=client).within(60)):
                    assert job.poll() is None
        finally:
            job.send_signal(signal.SIGKILL)


def test_many_checks_in_one_transaction_do_not_fill_the_servers_table_of_locks(database):
    with psycopg.connect(**database) as db:
        for number in range(200):
            FENCE.check(db, FencingToken(f"rows/{number}", 1))
        labels = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
        assert 20 <= db.execute(labels).rowcount <= 35
