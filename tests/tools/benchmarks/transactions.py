"""Compares ``fence.transaction()`` with the same steps by hand, on a default PostgreSQL.

Usage: python -m tests.tools.benchmarks.transactions

A locked update reads a row and writes it. The two ways alternate in short blocks.
"""

import random
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import django
import psycopg
from django.conf import settings
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.tools.benchmarks.servers import new_postgresql
from tests.tools.benchmarks.tables import Table, ratio

BLOCKS = 31
TURNS = 25


def compare(
    db: Any, begin: Callable[[], AbstractContextManager[object]], execute: Callable[[str], object]
) -> list[str]:
    fence = PostgreSQLLockFence()
    lock = fencedlock.RLock("account")

    def update() -> None:
        execute("SELECT balance FROM account WHERE id = 1")
        execute("UPDATE account SET balance = 1 WHERE id = 1")

    def in_statement() -> None:
        with fence.transaction(db, lock):
            update()

    def by_hand() -> None:
        with lock as token, begin():
            fence.check(db, token)
            update()

    times: dict[Callable[[], None], list[float]] = {in_statement: [], by_hand: []}
    for _ in range(BLOCKS):
        for way in random.sample([*times], 2):
            began_at = time.perf_counter()
            for _ in range(TURNS):
                way()
            times[way].append(1000 * (time.perf_counter() - began_at) / TURNS)
    return [*(f"{statistics.median(each):.2f}" for each in times.values()), ratio(*times.values())]


def main() -> None:
    table = Table("transactions", ["driver", "statement, ms", "by hand, ms", "ratio (range)"])
    with (
        new_postgresql(with_pooler=False) as server,
        fencedlock.configure(server.url),
        psycopg.connect(server.url, autocommit=True) as db,
        Session(create_engine(server.url.replace("://", "+psycopg://"))) as session,
    ):
        db.execute("CREATE TABLE account AS SELECT 1 AS id, 0 AS balance")
        database = {"NAME": db.info.dbname, "USER": db.info.user, "HOST": db.info.host}
        database |= {"PORT": server.port, "ENGINE": "django.db.backends.postgresql"}
        settings.configure(DATABASES={"default": database})
        django.setup()
        from django.db import connection, transaction

        table.rows = [
            ["psycopg", *compare(db, db.transaction, db.execute)],
            [
                "SQLAlchemy",
                *compare(session, session.begin, lambda sql: session.execute(text(sql))),
            ],
            ["Django", *compare("default", transaction.atomic, connection.cursor().execute)],
        ]
    table.show()


if __name__ == "__main__":
    main()
