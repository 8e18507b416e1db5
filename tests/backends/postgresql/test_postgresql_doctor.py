"""The findings of ``fencedlock doctor`` on PostgreSQL and behind PgBouncer."""

import json
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.backends.postgresql.databases import Database, NewDatabase, NewPostgreSQL
from tests.support.waiting import eventually


def findings(url: str, capfd: pytest.CaptureFixture[str]) -> str:
    main(["doctor", "--json", "--url", url])
    found = json.loads(capfd.readouterr().out)["findings"]
    return "\n".join(f"{each['severity']}: {each['text']}" for each in found)


def test_doctor_warns_of_settings_that_can_lose_a_grant(
    start: NewPostgreSQL, capfd: pytest.CaptureFixture[str]
) -> None:
    server = start(autovacuum="off")
    server.sql("CREATE ROLE joe LOGIN; GRANT CREATE ON DATABASE postgres TO joe")
    report = findings(f"{server.url}?user=joe", capfd)
    assert "ok: waiters are woken by notifications" in report
    for risk in ("fsync is off", "autovacuum is off"):
        assert f"warning: {risk}" in report
    assert "survive a crash" not in report
    assert "durable=false" in findings(f"{server.url}?durable=false", capfd)


def test_the_doctor_says_that_waiters_poll_behind_a_pooler(
    new_database: NewDatabase, capfd: pytest.CaptureFixture[str]
) -> None:
    database = new_database("pgbouncer")
    report = findings(database.url(), capfd)
    assert "waiters poll" in report
    assert "listen_url=" in report
    assert "error:" not in report
    assert "woken by" in findings(database.url(listen_url=database.direct_url()), capfd)


def test_doctor_advises_a_separate_role_only_if_the_role_is_shared(
    new_database: NewDatabase, capfd: pytest.CaptureFixture[str]
) -> None:
    import psycopg

    database = new_database("pgbouncer")
    own_role = database.new_role("SUPERUSER")
    with closing(psycopg.connect(database.url(application_name="shop"))) as application:
        application.execute("SELECT 1")
        shared = findings(database.url(), capfd)
        separate = findings(database.url(own_role), capfd)
    assert "warning: another program uses the same role" in shared
    assert "another program" not in separate
    assert "a role of their own" not in separate
    assert "VACUUM FULL" not in separate
    assert "a role of their own" not in findings(database.direct_url(), capfd)


def sessions_after(database: Database, query: str) -> list[int]:
    """Return the process ids of the idle sessions whose last statement was this one."""
    return database.sql(
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
        " AND state = 'idle' AND query = %s",
        [query],
    )


def test_a_spare_session_of_the_pooler_is_not_another_program(
    own_server: Callable[..., Any], capfd: pytest.CaptureFixture[str]
) -> None:
    database = Database(own_server("pgbouncer", pgbouncer_min_pool_size="8"))
    with fencedlock.connect(database.url()) as client:
        client.ping()  # PgBouncer only fills a pool that has a client.
        eventually(lambda: len(sessions_after(database, "")) >= 6)
        report = findings(database.url(), capfd)
        assert sessions_after(database, "")
    assert "another program" not in report


def test_a_session_that_the_pooler_has_reset_is_not_another_program(
    own_server: Callable[..., Any], capfd: pytest.CaptureFixture[str]
) -> None:
    database = Database(own_server("pgbouncer", pgbouncer_pool_mode="session"))
    with ExitStack() as clients:
        for _ in range(6):
            clients.enter_context(fencedlock.connect(database.url())).ping()
    eventually(lambda: len(sessions_after(database, "DISCARD ALL")) >= 6)
    assert "another program" not in findings(database.url(), capfd)
