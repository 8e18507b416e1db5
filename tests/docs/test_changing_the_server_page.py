"""The steps of the guide "Change the lock server" work. The tests read them from the page."""

import os
import re
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.mysql import MySQLFence
from fencedlock.fencing.postgresql import PostgreSQLFence, PostgreSQLLockFence
from fencedlock.fencing.sqlite import SQLiteFence
from tests.docs.pages import DOCS, named_block
from tests.fencing.stores import django_alias
from tests.support.databases import DatabaseServer
from tests.support.fixture_types import Connect, ServerOf
from tests.support.waiting import eventually

PAGE = DOCS / "deployment" / "changing-the-server.rst"
WRITERS = 3
CLOCK_TOKEN = FencingToken("orders/0", 1795217931444040)
REVISION_TOKEN = FencingToken("orders/0", 2)

DJANGO_MOVE = """
import django, pytest
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from fencedlock import FencingToken
from fencedlock.fencing.django import DjangoFence

@transaction.atomic
def check(table, lock):
    DjangoFence(table).check("default", FencingToken(lock, 1795217931444040))

django.setup()
call_command("migrate", "fencedlock")
check("fences", "with a row")
call_command("dumpdata", output="before.json")
call_command("migrate")

call_command("makemigrations", check=True)
call_command("dumpdata", output="after.json")
serialized = connection.creation.serialize_db_to_string()  # as for serialized_rollback
call_command("flush", interactive=False)
connection.creation.deserialize_db_from_string(serialized)
call_command("loaddata", "after.json")
call_command("loaddata", "before.json", exclude=["fencedlock"])
call_command("prune_fences", "--table=fences_2", "--older-than-days=1")

DjangoFence().create()  # as an old worker does when it restarts
for lock in ["with a row", "without a row"]:
    check("fences_2", lock)
    with pytest.raises(DatabaseError, match="retired_token"):
        check("fences", lock)
if connection.vendor == "mysql":
    connection.cursor().execute("SET sql_mode = ''")  # A missing value is then no error.
    with pytest.raises(DatabaseError, match="(?i)constraint"):
        check("fences", "with a row")
"""

pytestmark = pytest.mark.skipif(not PAGE.exists(), reason="the documentation is not here")


class Version(NamedTuple):
    """One version of the application."""

    client: fencedlock.Client
    fence: PostgreSQLFence


class Shop:
    """Orders with a counter each, and a record of the increments that were committed."""

    def __init__(self, database: str, prefix: str, orders: int) -> None:
        self.database = database
        self.names = [f"{prefix}/{number}" for number in range(orders)]
        self.committed: list[str] = []

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.database, autocommit=True)

    def increment(self, db: Any, fence: PostgreSQLFence, token: FencingToken) -> None:
        """Read and write in separate statements, so that a second writer would lose an update."""
        with db.transaction():
            fence.check(db, token)
            row = db.execute("SELECT count FROM orders WHERE name = %s", [token.lock]).fetchone()
            db.execute(
                "INSERT INTO orders VALUES (%s, %s) "
                "ON CONFLICT (name) DO UPDATE SET count = excluded.count",
                [token.lock, row[0] + 1 if row else 1],
            )
        self.committed.append(token.lock)

    def pay(self, db: Any, version: Version, name: str) -> None:
        with fencedlock.FairLock(name, client=version.client) as token:
            self.increment(db, version.fence, token)

    def pay_all(self, version: Version) -> None:
        with self.connect() as db:
            for name in self.names:
                self.pay(db, version, name)

    def keep_paying(self, version: Version, stop: threading.Event) -> None:
        """Keep trying, like a worker that does not know whether its fence table is in use."""
        with self.connect() as db:
            while not stop.is_set():
                for name in self.names[:5]:
                    with suppress(ConfigurationError):
                        self.pay(db, version, name)


@pytest.fixture
def database(database_server: Callable[[str], DatabaseServer]) -> str:
    """The address of a PostgreSQL database with the application's tables."""
    address = make_conninfo("", **database_server("postgresql").new_database())
    with psycopg.connect(address) as connection:
        connection.execute("CREATE TABLE orders (name text PRIMARY KEY, count int)")
        PostgreSQLFence().create(connection)
    return address


@pytest.fixture
def db(database: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database, autocommit=True) as connection:
        yield connection


def new_version(url: str) -> Version:
    """Run step 1."""
    names: dict[str, Any] = {}
    exec(named_block(PAGE, "move-new-version").replace("etcd://localhost:2379", url), names)
    return Version(names["client"], names["fence"])


def switch(database: str) -> None:
    """Run step 3."""
    exec(named_block(PAGE, "move-switch").replace("postgresql://localhost/shop", database), {})


def retiring_statement() -> str:
    (statement,) = re.findall(r'"(ALTER TABLE .*)"', named_block(PAGE, "move-switch"))
    return str(statement)


def move(old_url: str, new_url: str, shop: Shop) -> None:
    """Follow the guide while old and new workers write, and check what it promises."""
    old = Version(fencedlock.connect(old_url), PostgreSQLFence())
    new = new_version(new_url)
    stop = threading.Event()
    with old.client, new.client, shop.connect() as db, ThreadPoolExecutor(3 * WRITERS) as pool:
        shop.pay_all(old)
        with_row, without_row = f"{shop.names[0]}/paid", f"{shop.names[0]}/unpaid"
        shop.pay(db, old, with_row)
        with (
            fencedlock.FairLock(with_row, client=old.client) as first_paused,
            fencedlock.FairLock(without_row, client=old.client) as second_paused,
        ):
            busy = [pool.submit(shop.keep_paying, each, stop) for each in [old, new] * WRITERS]
            try:
                eventually(lambda: len(shop.committed) > len(shop.names) + 20)
                switch(shop.database)
                at_switch = len(shop.committed)
                eventually(lambda: len(shop.committed) > at_switch + 20)
            finally:
                stop.set()
            for writer in [*busy, *(pool.submit(shop.pay_all, new) for _ in range(WRITERS))]:
                writer.result()

            old.fence.create(db)  # as an old worker does when it restarts
            for paused in [first_paused, second_paused] * 2:  # before and after a new holder
                with pytest.raises(ConfigurationError, match="columns"):
                    shop.increment(db, old.fence, paused)
                shop.pay(db, new, paused.lock)

        counts = dict(db.execute("SELECT name, count FROM orders").fetchall())
    assert counts == Counter(shop.committed)
    assert all(counts[name] >= 1 + WRITERS for name in shop.names)


@pytest.mark.parametrize("orders", [10, 1000])
@pytest.mark.parametrize("direction", ["redis-etcd", "etcd-postgresql", "postgresql-redis"])
def test_a_move_loses_no_update_and_rejects_paused_old_holders(
    direction: str, orders: int, server_of: ServerOf, database: str, name: str
) -> None:
    old, new = direction.split("-")
    move(server_of(old).url, server_of(new).url, Shop(database, name, orders))


def test_the_switch_waits_for_a_checked_transaction(database: str, db: Any) -> None:
    waiting = "SELECT FROM pg_locks WHERE relation = 'fences'::regclass AND NOT granted"
    with ThreadPoolExecutor(1) as pool, db.transaction():
        PostgreSQLFence().check(db, CLOCK_TOKEN)
        switched = pool.submit(switch, database)
        eventually(lambda: switched.done() or db.execute(waiting).rowcount)
        assert not switched.done()
    switched.result()


def test_the_constraint_keeps_a_forwarded_old_token_out_of_the_new_table(
    database: str, db: Any
) -> None:
    shop = Shop(database, "orders", 1)
    fence = PostgreSQLFence("fences_2")
    switch(database)
    db.execute(named_block(PAGE, "move-refuse-clock-tokens"))
    for _ in range(2):  # without a row, and with a row
        with pytest.raises(psycopg.errors.CheckViolation):
            shop.increment(db, fence, CLOCK_TOKEN)
        shop.increment(db, fence, REVISION_TOKEN)


def test_a_protected_table_needs_unprotect_and_protect_after_the_switch(
    database: str, db: Any
) -> None:
    shop = Shop(database, "orders", 1)
    fence = PostgreSQLFence("fences_2")
    PostgreSQLFence().protect(db, "orders")
    switch(database)
    fence.protect(db, "orders")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="another fence table"):
        shop.increment(db, fence, REVISION_TOKEN)
    fence.unprotect(db, "orders")
    fence.protect(db, "orders")
    shop.increment(db, fence, REVISION_TOKEN)


def test_the_statement_retires_a_table_on_sqlite() -> None:
    fence = SQLiteFence()
    with closing(sqlite3.connect(":memory:")) as db:
        fence.create(db)
        db.execute(retiring_statement())
        fence.create(db)
        db.execute("BEGIN IMMEDIATE")
        with pytest.raises(ConfigurationError, match="columns"):
            fence.check(db, CLOCK_TOKEN)


def test_the_statement_retires_a_table_on_mariadb(
    database_server: Callable[[str], DatabaseServer],
) -> None:
    pymysql = pytest.importorskip("pymysql")
    fence = MySQLFence()
    with pymysql.connect(**database_server("mysql").new_database()) as db:
        fence.create(db)
        db.query(retiring_statement())
        fence.create(db)
        with pytest.raises(ConfigurationError, match="columns"):
            fence.check(db, CLOCK_TOKEN)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mysql"])
def test_django_commands_work_after_the_move_and_old_workers_are_refused(
    kind: str, database_server: Callable[[str], DatabaseServer], tmp_path: Path
) -> None:
    from django.db import connections

    file = {"path": str(tmp_path / "shop.db")}
    alias = django_alias(kind, file if kind == "sqlite" else database_server(kind).new_database())
    (tmp_path / "settings.py").write_text(
        "INSTALLED_APPS = ['fencedlock.fencing.django', 'shop']\n"
        f"DATABASES = {{'default': {connections.settings[alias]}}}\n"
    )
    migrations = tmp_path / "shop" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_move.py").write_text(named_block(PAGE, "move-django"))
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    subprocess.run([sys.executable, "-c", DJANGO_MOVE], cwd=tmp_path, env=environment, check=True)


def test_alembic_does_not_drop_the_retired_table(database: str) -> None:
    from alembic.autogenerate import compare_metadata
    from alembic.migration import MigrationContext
    from sqlalchemy import MetaData, NullPool, create_engine

    from fencedlock.fencing.sqlalchemy import SQLAlchemyFence

    names: dict[str, Any] = {}
    exec(named_block(PAGE, "move-alembic"), names)
    metadata = MetaData()
    SQLAlchemyFence("fences_2", metadata=metadata)
    switch(database)
    engine = create_engine(
        "postgresql+psycopg://", creator=lambda: psycopg.connect(database), poolclass=NullPool
    )
    with engine.connect() as db:
        metadata.reflect(db, only=["orders"])
        context = MigrationContext.configure(db, opts={"include_name": names["include_name"]})
        assert compare_metadata(context, metadata) == []


def test_a_renamed_token_column_accepts_only_the_new_version(db: Any) -> None:
    update = "UPDATE stock SET {0} = %(token)s WHERE {0} IS NULL OR {0} <= %(token)s"
    db.execute("CREATE TABLE stock (fence bigint)")
    db.execute("INSERT INTO stock VALUES (%s)", [int(CLOCK_TOKEN)])
    db.execute(named_block(PAGE, "move-column"))
    assert db.execute(update.format("fence_2"), {"token": int(REVISION_TOKEN)}).rowcount == 1
    with pytest.raises(psycopg.errors.UndefinedColumn):
        db.execute(update.format("fence"), {"token": int(CLOCK_TOKEN)})


def test_a_holder_that_was_locked_out_cannot_commit_or_reconnect(
    server_of: ServerOf, connect: Connect, name: str
) -> None:
    url = server_of("postgresql").url
    client = connect(url)
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("CREATE ROLE old_workers LOGIN SUPERUSER")
        with (
            closing(psycopg.connect(url, user="old_workers")) as old,
            fencedlock.FairLock(name, client=client) as token,
        ):
            PostgreSQLLockFence(client).check(old, token)
            for statement in named_block(PAGE, "move-lock-out").splitlines():
                admin.execute(statement)
            sessions = "SELECT FROM pg_stat_activity WHERE usename = 'old_workers'"
            eventually(lambda: admin.execute(sessions).rowcount == 0)
            with pytest.raises(psycopg.OperationalError):
                old.commit()
        with pytest.raises(psycopg.OperationalError, match="not permitted to log in"):
            psycopg.connect(url, user="old_workers")
        admin.execute("DROP ROLE old_workers")


def test_mongodb_accepts_low_tokens_after_the_stored_tokens_are_removed(
    database_server: Callable[[str], DatabaseServer], name: str
) -> None:
    pymongo = pytest.importorskip("pymongo")
    from fencedlock.fencing.mongodb import MongoFence

    (command,) = re.findall(r"``(collection\.update_many.*)``", PAGE.read_text("utf-8"))
    with pymongo.MongoClient(
        "127.0.0.1", int(database_server("mongodb").new_database()["port"])
    ) as mongo:
        collection = mongo.moved.orders
        MongoFence(collection).update(CLOCK_TOKEN, name, {"count": 1})
        exec(command, {"collection": collection})
        assert MongoFence(collection).update(REVISION_TOKEN, name)["count"] == 1


def test_a_copy_for_staging_accepts_low_tokens_after_the_reset(database: str, db: Any) -> None:
    shop = Shop(database, "orders", 1)
    shop.increment(db, PostgreSQLFence(), CLOCK_TOKEN)
    with pytest.raises(StaleTokenError):
        shop.increment(db, PostgreSQLFence(), REVISION_TOKEN)
    db.execute(named_block(PAGE, "move-staging-reset"))
    shop.increment(db, PostgreSQLFence(), REVISION_TOKEN)
