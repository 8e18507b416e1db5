"""Locks keep working while a later release upgrades the schema."""

import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.postgresql.schema import DDL
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.backends.postgresql.helpers import next_release
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.waiting import eventually

IS_UPGRADED = "SELECT bool_and(prosrc LIKE '%next release%') FROM pg_proc WHERE proname ~ '_v1$'"


@contextmanager
def under_load(database: Database, connect: Connect) -> Iterator[Callable[[], None]]:
    """Use all kinds of lock in worker threads while a long checked transaction is open.

    Yield a function that waits until every worker has made progress.
    """
    stop = threading.Event()
    rounds = [0] * 4

    def work(number: int) -> None:
        client = connect(database.url(), ttl=600, socket_timeout=20, outage_timeout=1)
        rw = fencedlock.RWLock("rw", client=client)
        locks: list[Any] = [
            fencedlock.RLock("x", client=client),
            fencedlock.Semaphore("s", 2, client=client).permit(),
            rw.read,
            rw.write,
        ]
        with database.connect(options="-c lock_timeout=10s") as db:
            while not stop.is_set():
                for lock in locks:
                    with db.transaction():
                        for _ in range(2):  # The second grant looks for the lock's blockers.
                            with lock.within(20) as token:
                                PostgreSQLLockFence(client).check(db, token)
                                lock.renew()
                assert client.inspect("report").blockers
                rounds[number] += 1

    def wait_for_progress() -> None:
        goal = max(rounds) + 2
        eventually(lambda: min(rounds) >= goal or any(worker.done() for worker in workers))

    owner = connect(database.url(), ttl=600)
    with (
        ThreadPoolExecutor(len(rounds)) as threads,
        fencedlock.RLock("report", client=owner) as report,
    ):
        with database.connect() as long, long.transaction():
            PostgreSQLLockFence(owner).check(long, report)
            workers = [threads.submit(work, number) for number in range(len(rounds))]
            try:
                wait_for_progress()
                yield wait_for_progress
                wait_for_progress()
                PostgreSQLLockFence(owner).check(long, report)
            finally:
                stop.set()
            for worker in workers:
                worker.result()


@pytest.mark.parametrize("sql", [DDL, next_release(DDL)], ids=["same", "next"])
def test_a_migration_takes_only_the_weakest_lock_on_tables_and_views(
    sql: str, database: Database
) -> None:
    database.sql(DDL)
    with database.connect() as migration, migration.transaction():
        migration.execute(sql)
        locked = migration.execute(
            "SELECT relname, mode FROM pg_locks JOIN pg_class ON oid = relation"
            " WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock'"
            " AND relnamespace = 'fencedlock'::regnamespace"
        )
        assert locked.fetchall() == []


@pytest.mark.parametrize("kind", ["postgresql18", "postgresql"])
def test_locks_work_during_a_long_migration(
    kind: str, new_database: NewDatabase, connect: Connect
) -> None:
    database = new_database(kind)
    with under_load(database, connect) as wait_for_progress:
        with database.connect(options="-c lock_timeout=10s") as migration, migration.transaction():
            migration.execute(next_release(DDL))
            wait_for_progress()
            assert visit(fencedlock.RLock("a new client", client=connect(database.url())))
    assert database.sql(IS_UPGRADED) == [True]


def test_locks_work_while_a_newer_client_installs_its_functions(
    database: Database, connect: Connect, tmp_path: Path
) -> None:
    shutil.copytree(Path(fencedlock.__file__).parent, tmp_path / "fencedlock")
    backend = tmp_path / "fencedlock/_backends/postgresql"
    for path in [backend / "lock.py", *backend.glob("sql/*.sql")]:
        path.write_text(next_release(path.read_text()).replace("acquire_v1", "acquire_next_v1"))
    program = (
        f"import fencedlock; client = fencedlock.connect({database.url()!r}, socket_timeout=20)\n"
        "with fencedlock.RLock('x', client=client).within(30): pass"
    )
    with under_load(database, connect):
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    assert database.sql(f"{IS_UPGRADED} AND proname <> 'acquire_v1'") == [True]


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_older_sql_that_overlaps_the_upgrade_does_not_undo_it(
    level: str, database: Database
) -> None:
    with ThreadPoolExecutor() as threads, database.connect() as new:
        with database.connect(application_name="fencedlock") as old:
            for _ in range(2):  # The session then has the old revision in its caches.
                old.execute(DDL)
            with new.transaction():
                new.execute(next_release(DDL))
                late = threads.submit(old.execute, f"BEGIN ISOLATION LEVEL {level}; {DDL} COMMIT")
                eventually(lambda: database.sessions("wait_event = 'advisory'"))
            late.result()
    assert database.sql(IS_UPGRADED) == [True]
