"""The findings of ``fencedlock doctor`` on PostgreSQL and behind PgBouncer."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from fencedlock._cli.main import main
from tests.backends.postgresql.databases import NewDatabase, NewPostgreSQL

pytestmark = pytest.mark.slow


def findings(url: str, capfd: pytest.CaptureFixture[str]) -> str:
    main(["doctor", "--json", "--url", url])
    found = json.loads(capfd.readouterr().out)["findings"]
    return "\n".join(f"{each['severity']}: {each['text']}" for each in found)


def test_doctor_warns_of_settings_that_can_lose_a_grant(
    start: NewPostgreSQL, capfd: pytest.CaptureFixture[str]
) -> None:
    server = start(autovacuum="off")
    server.standby()
    server.sql("CREATE ROLE joe LOGIN; GRANT CREATE ON DATABASE postgres TO joe")
    report = findings(f"{server.url}?user=joe", capfd)
    assert "ok: waiters are woken by notifications" in report
    for risk in ("fsync is off", "autovacuum is off", "replication is asynchronous"):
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
