"""Behind Pgpool-II, every statement reaches the primary, and the doctor names unsafe settings."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock._cli.main import main
from fencedlock.fencing.postgresql import PostgreSQLFence, PostgreSQLLockFence
from tests.backends.postgresql.helpers import exercise
from tests.support.fixture_types import Connect, NewContender
from tests.support.postgresql_drivers import done, each_driver, opened
from tests.support.postgresql_servers import PgpoolServer, PostgreSQLLockServer

UNSAFE = {
    "failover_on_backend_shutdown": "on",
    "disable_load_balance_on_write": "off",
    "allow_sql_comments": "on",
}


@pytest.fixture(scope="module")
def primary(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgreSQLLockServer]:
    with closing(PostgreSQLLockServer(tmp_path_factory.mktemp("primary"), "postgresql")) as server:
        server.start().standby(log_statement="all")
        yield server


@pytest.fixture(scope="module")
def pgpool(
    primary: PostgreSQLLockServer,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[PgpoolServer]:
    """Pgpool-II, which has never seen the schema of the locks."""
    primary.sql("DROP SCHEMA IF EXISTS fencedlock CASCADE")
    folder = tmp_path_factory.mktemp("pgpool")
    with closing(PgpoolServer(folder, primary)) as server:
        yield server.start()


def test_no_request_goes_to_the_standby(
    pgpool: PgpoolServer, connect: Connect, contender: NewContender, name: str
) -> None:
    exercise(connect(pgpool.url, outage_timeout=5), contender, name)
    main(["doctor", "--url", pgpool.url])
    log = (pgpool.direct.standbys[0].folder / "log").read_text()
    assert not [word for word in ("fencedlock.", "search_path", "LISTEN") if word in log]


async def is_on_standby(driver: str, db: Any) -> bool:
    sql = "SELECT current_setting('in_hot_standby') = 'on'"
    if driver == "asyncpg":
        return bool(await db.fetchval(sql))
    if driver.startswith("sqlalchemy"):
        from sqlalchemy import text

        return bool(await done(db.scalar(text(sql))))
    cursor = db.cursor()
    await done(cursor.execute(sql))
    return bool((await done(cursor.fetchone()))[0])


@each_driver
def test_a_checked_transaction_reads_from_the_primary(
    driver: str, pgpool: PgpoolServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    client = connect(pgpool.url, outage_timeout=5)
    fences: list[Any] = [PostgreSQLLockFence(client)]
    if not driver.startswith(("django", "sqlalchemy")):
        pgpool.sql(PostgreSQLFence().ddl())
        fences += [PostgreSQLFence(), PostgreSQLFence(strict=True)]

    async def work(fence: Any) -> None:
        async with opened(driver, pgpool.url) as db:
            assert await is_on_standby(driver, db)
            await done(fence.check(db, token))
            assert not await is_on_standby(driver, db)

    with fencedlock.Lock(name, client=client) as token:
        for fence in fences:
            asyncio.run(work(fence))


def doctor(url: str, capfd: pytest.CaptureFixture[str], label: str) -> str:
    """Return the doctor's lines with this label."""
    main(["doctor", "--url", url])
    return "\n".join(line for line in capfd.readouterr().out.splitlines() if line.startswith(label))


@pytest.mark.parametrize("setting", UNSAFE)
def test_the_doctor_warns_of_an_unsafe_setting(
    setting: str, primary: PostgreSQLLockServer, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with closing(PgpoolServer(tmp_path, primary, **{setting: UNSAFE[setting]})) as pgpool:
        warnings = doctor(pgpool.start().url, capfd, "warn")
    assert [each for each in UNSAFE if each in warnings] == [setting]


def test_doctor_does_not_mention_pgpool_on_a_direct_url(
    primary: PostgreSQLLockServer, capfd: pytest.CaptureFixture[str]
) -> None:
    assert "Pgpool" not in doctor(primary.url, capfd, "ok")
    assert "Pgpool" not in doctor(primary.url, capfd, "warn")
