"""Opens a transaction with each driver for PostgreSQL."""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from io import BufferedRWPair
from typing import Any

import pytest

psycopg = pytest.importorskip("psycopg", exc_type=ImportError)

DRIVERS = [
    "psycopg",
    "psycopg async",
    "psycopg2",
    "asyncpg",
    "django",
    "sqlalchemy psycopg Connection",
    "sqlalchemy psycopg2 Session",
    "sqlalchemy pg8000 Session",
    "sqlalchemy psycopg AsyncConnection",
    "sqlalchemy asyncpg AsyncSession",
]

each_driver = pytest.mark.parametrize("driver", DRIVERS)


async def done(result: Any) -> Any:
    """Await the result if the driver is asynchronous, so that one test serves all drivers."""
    return await result if inspect.isawaitable(result) else result


def django_connection(url: str) -> Any:
    from django.db import connections

    from tests.fencing.stores import django_alias

    parts = psycopg.conninfo.conninfo_to_dict(url)
    alias = django_alias("postgresql", {key: str(each) for key, each in parts.items()})
    connections.settings[alias]["PORT"] = parts["port"]
    return connections[alias]


@asynccontextmanager
async def opened(driver: str, url: str, *, in_transaction: bool = True) -> AsyncIterator[Any]:
    """Yield a connection. Its transaction commits at the end, unless there is an error."""
    db: Any
    if driver == "psycopg":
        with psycopg.connect(url, autocommit=not in_transaction) as db:
            yield db
    elif driver == "psycopg async":
        async with await psycopg.AsyncConnection.connect(url, autocommit=not in_transaction) as db:
            yield db
    elif driver == "psycopg2":
        with closing(pytest.importorskip("psycopg2").connect(url)) as db:
            db.autocommit = not in_transaction
            yield db
            db.commit()
    elif driver == "asyncpg":
        db = await pytest.importorskip("asyncpg").connect(url)
        try:
            await db.execute("BEGIN" if in_transaction else "SELECT")
            yield db
            await db.execute("COMMIT")
        finally:
            await db.close()
    elif driver == "django":
        atomic = pytest.importorskip("django.db.transaction").atomic
        with closing(django_connection(url)) as db:
            if in_transaction:
                with atomic(using=db.alias):
                    yield db
            else:
                yield db
    else:
        async with opened_by_sqlalchemy(driver, url, in_transaction=in_transaction) as db:
            yield db


@asynccontextmanager
async def opened_by_sqlalchemy(
    driver: str, url: str, *, in_transaction: bool
) -> AsyncIterator[Any]:
    from sqlalchemy import NullPool, create_engine, event
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
    from sqlalchemy.orm import Session

    import fencedlock.fencing.sqlalchemy  # noqa: F401  # It must see each transaction begin.

    _, package, kind = driver.split()
    pytest.importorskip(package)
    create: Callable[..., Any] = create_async_engine if "Async" in kind else create_engine
    engine = create(
        url.replace("postgresql", f"postgresql+{package}", 1),
        poolclass=NullPool,
        isolation_level="READ COMMITTED" if in_transaction else "AUTOCOMMIT",
    )
    # pg8000 1.31.8 leaves the file of its socket open if the server has ended the connection. The
    # garbage collector would report that in a later test.
    files: list[BufferedRWPair] = []
    if package == "pg8000":
        event.listen(engine, "connect", lambda connection, _: files.append(connection._sock))
    session = {"Session": Session, "AsyncSession": AsyncSession}.get(kind)
    db = session(engine) if session else await done(engine.connect())
    try:
        yield db
        await done(db.commit())
    finally:
        await done(db.close())
        for file in files:
            with suppress(OSError):
                file.close()
