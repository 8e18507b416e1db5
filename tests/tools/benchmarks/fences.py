"""What a fence costs the application's own statements, compared with no fence.

The databases are SQLite files, because their statements are the cheapest. Each program runs twice,
in two threads that take turns: one never uses a fence, and the other checks a token in each round.
Only the statements are timed, and not the check or the commit.
"""

from __future__ import annotations

import sqlite3
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache, partial
from pathlib import Path
from typing import Any

from fencedlock import FencingToken
from fencedlock.fencing.sqlite import SQLiteFence
from tests.tools.benchmarks.tables import Table, ratio

TOKEN = FencingToken("accounts", 5)
ADD = "UPDATE accounts SET balance = balance + 1 WHERE id = 1"

Program = Callable[[Path, bool], Iterator[float]]
"""Takes a database and whether to use a fence. Yields the CPU time of a statement in each round."""


def cpu_seconds(statement: Callable[[], object], count: int) -> float:
    began_at = time.thread_time()
    for _ in range(count):
        statement()
    return (time.thread_time() - began_at) / count


def with_sqlite3(path: Path, is_fenced: bool, *, many: bool) -> Iterator[float]:
    rows = [()] * 2000
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        while True:
            with db:
                db.execute("BEGIN IMMEDIATE")
                if is_fenced:
                    SQLiteFence().check(db, TOKEN)
                if many:
                    seconds = cpu_seconds(partial(db.executemany, ADD, rows), 1) / len(rows)
                else:
                    seconds = cpu_seconds(partial(db.execute, ADD), len(rows))
            yield seconds


def with_sqlalchemy(path: Path, is_fenced: bool, *, uses_core: bool) -> Iterator[float]:
    from sqlalchemy import NullPool, create_engine, text
    from sqlalchemy.orm import Session

    from fencedlock.fencing.sqlalchemy import SQLAlchemyFence

    engine = create_engine(f"sqlite:///{path}", poolclass=NullPool)
    while True:
        with Session(engine) as session, session.begin():
            db = session.connection() if uses_core else session
            if is_fenced:
                SQLAlchemyFence().check(session, TOKEN)
            seconds = cpu_seconds(partial(db.execute, text(ADD)), 300)
        yield seconds


class Router:
    """A router without an opinion. The fence examines queries only in a project that has one."""


@cache
def set_up_django(path: Path) -> None:
    import django
    from django.conf import settings

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
    settings.configure(
        DATABASES={"default": {**database}, "other": {**database}}, DATABASE_ROUTERS=[Router()]
    )
    django.setup()


def with_django(path: Path, is_fenced: bool, *, alias: str, is_inside: bool) -> Iterator[float]:
    set_up_django(path)
    from django.db import connections, transaction

    from fencedlock.fencing.django import DjangoFence

    fence = DjangoFence(other_databases=["other"])
    with closing(connections["default"]), closing(connections["other"]):
        # The cheapest statement shows the cost best. A query of the ORM takes far longer.
        query = partial(connections[alias].cursor().execute, "SELECT 1")
        while True:
            with transaction.atomic():
                if is_fenced:
                    fence.check("default", TOKEN)
                inside = cpu_seconds(query, 1000)
            yield inside if is_inside else cpu_seconds(query, 1000)


PROGRAMS: dict[str, Program] = {
    "sqlite3, in a checked transaction": partial(with_sqlite3, many=False),
    "sqlite3, one row of executemany()": partial(with_sqlite3, many=True),
    "SQLAlchemy's Session, in a checked transaction": partial(with_sqlalchemy, uses_core=False),
    "SQLAlchemy's Connection, in a checked transaction": partial(with_sqlalchemy, uses_core=True),
    "Django with a router, in a checked transaction": partial(
        with_django, alias="default", is_inside=True
    ),
    "Django with a router, after the transaction": partial(
        with_django, alias="default", is_inside=False
    ),
    "Django with a router, on another database": partial(
        with_django, alias="other", is_inside=True
    ),
}


def compare(program: Program, path: Path, rounds: int) -> list[str]:
    """Return the cells of one row."""
    runs: list[Any] = [program(path, False), program(path, True)]
    times: list[list[float]] = [[], []]
    with ThreadPoolExecutor(1) as plain, ThreadPoolExecutor(1) as fenced:
        threads = [plain, fenced]
        for number in range(rounds + 1):
            for side in (number % 2, 1 - number % 2):
                times[side].append(threads[side].submit(next, runs[side]).result())
        for thread, run in zip(threads, runs, strict=True):
            thread.submit(run.close).result()
    without, with_fence = times[0][1:], times[1][1:]  # The first round is a warm-up.
    medians = [f"{1e6 * statistics.median(each):.1f}" for each in (without, with_fence)]
    return [*medians, ratio(with_fence, without)]


def measure(folder: Path, rounds: int) -> Table:
    path = folder / "shop.db"
    with closing(sqlite3.connect(path)) as db, db:
        SQLiteFence().create(db)
        db.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
        db.execute("INSERT INTO accounts VALUES (1, 0)")
    headings = [
        "CPU time of one statement",
        "Without a fence, µs",
        "With a fence, µs",
        "Relative time",
    ]
    rows = [[label, *compare(program, path, rounds)] for label, program in PROGRAMS.items()]
    return Table("fences", headings, rows)
