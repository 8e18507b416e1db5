"""The tables and functions are created at first use, or by a migration, in any database."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import fencedlock
from fencedlock._backends.postgresql import constants
from fencedlock._backends.postgresql.schema import DDL
from fencedlock._cli.main import main
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.backends.postgresql.databases import Database, NewDatabase, NewPostgreSQL
from tests.backends.postgresql.helpers import exercise
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender
from tests.support.programs import ROOT
from tests.support.waiting import eventually, is_free, queue_up

STARTERS = 20


START_TOGETHER = """
import multiprocessing, sys
import fencedlock, psycopg

def start(url):
    with fencedlock.connect(url, socket_timeout=60, ttl=200) as client:
        barrier.wait(100)
        lock = fencedlock.RLock(client.id, client=client)
        assert lock.acquire(blocking=False)  # This is not retried.
        lock.release()

forks = multiprocessing.get_context("fork")
barrier = forks.Barrier(len(sys.argv) - 1)
for url in sys.argv[1:]:
    forks.Process(target=start, args=[url]).start()
"""


@pytest.mark.parametrize("case", ["direct", "pgbouncer", "two roles", "serializable"])
def test_many_processes_start_on_an_empty_database(case: str, new_database: NewDatabase) -> None:
    database = new_database("pgbouncer" if case == "pgbouncer" else "direct")
    roles = ["postgres", "postgres"]
    if case == "two roles":  # Neither may replace the functions of the other.
        roles = [database.new_role(), database.new_role()]
        both = ", ".join(roles)
        database.sql(f"GRANT CREATE ON DATABASE {database.name} TO {both}")
        for kind in ("SCHEMAS", "TABLES"):
            database.sql(f"ALTER DEFAULT PRIVILEGES FOR ROLE {both} GRANT ALL ON {kind} TO {both}")
    elif case == "serializable":
        database.set("default_transaction_isolation = serializable")
    urls = [database.url(roles[number % 2]) for number in range(STARTERS)]
    command = [sys.executable, "-c", START_TOGETHER, *urls]
    assert subprocess.run(command, capture_output=True, text=True, cwd=ROOT).stderr == ""
    assert database.sql("SELECT count(*) FROM fencedlock.locks") == [STARTERS]


def test_an_installation_that_times_out_is_not_blamed_on_the_client(
    database: Database, connect: Connect
) -> None:
    """It gets ``socket_timeout``, so its caller wakes long after its own timeout."""
    lock = fencedlock.RLock("x", client=connect(database.url(), socket_timeout=2))
    with database.connect() as migration:
        migration.execute("BEGIN; CREATE SCHEMA fencedlock")
        with pytest.raises(fencedlock.BackendUnavailableError) as caught:
            lock.acquire(timeout=0.1)
    assert "has woken" not in str(caught.value)


def test_the_sql_has_no_long_number_without_a_name() -> None:
    files = Path(constants.__file__).parent.glob("sql/*.sql")
    sql = re.sub("--.*", "", "".join(file.read_text() for file in files))
    assert "CREATE TABLE" in sql
    assert not re.findall(r"\b\d{4,}", sql)


def grants_in_error(client: fencedlock.Client, words: str) -> str:
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=words) as caught:
        fencedlock.RLock("x", client=client).acquire()
    message = str(caught.value)
    return message[message.index("GRANT ") :]


@pytest.mark.parametrize("is_hardened", [False, True])
def test_a_permission_error_lists_the_required_grants(
    is_hardened: bool, database: Database, connect: Connect, contender: NewContender
) -> None:
    role = f'The "app" of {database.name}'
    database.sql(f'CREATE ROLE "The ""app"" of {database.name}" LOGIN')
    if is_hardened:
        database.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
    client = connect(database.url(role), outage_timeout=3600)
    grants = grants_in_error(client, "in a migration")
    database.sql(DDL)
    assert grants_in_error(client, "permission denied") == grants
    database.sql(grants)
    exercise(client, contender)


def test_a_role_needs_only_a_schema_of_its_own(database: Database, connect: Connect) -> None:
    role = database.new_role()
    database.sql(f"CREATE SCHEMA fencedlock AUTHORIZATION {role}")
    assert visit(fencedlock.RLock("x", client=connect(database.url(role))))


def test_a_release_is_retried_until_privileges_are_restored(
    database: Database, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    role = database.new_role("SUPERUSER")
    database.sql(DDL)
    client = connect(database.url(role), ttl=3600)
    lock = fencedlock.RLock("held", client=client)
    lock.acquire()
    database.sql(f"ALTER ROLE {role} NOSUPERUSER")
    lock.release()
    assert "GRANT" in caplog.text
    database.sql(f"ALTER ROLE {role} SUPERUSER")
    eventually(lambda: is_free(client, "held"), 20)


def test_the_migration_can_run_again_while_a_lock_is_held(
    database: Database, connect: Connect
) -> None:
    client = connect(database.url())
    with fencedlock.RLock("x", client=client) as token:
        database.sql(DDL)
        assert client.inspect("x").token_number == int(token)


@pytest.mark.parametrize(
    "harm",
    [
        "DROP SCHEMA fencedlock CASCADE",
        "DROP TABLE fencedlock.locks CASCADE",
        "TRUNCATE fencedlock.locks, fencedlock.waiters, fencedlock.sweeps",
        "TRUNCATE fencedlock.locks",
    ],
)
def test_tokens_keep_rising_when_the_data_is_removed_under_running_clients(
    harm: str, database: Database, connect: Connect, contender: NewContender
) -> None:
    client = connect(database.url())
    lock = fencedlock.FairLock("x", client=client)
    lock.acquire()
    before = lock.token
    waiter = contender("thread", connect(database.url()))
    queue_up(client, "x", waiter, ttl=1)
    database.sql(harm)
    assert waiter.answer()
    assert waiter.ask("token", "x") > before
    with pytest.raises(fencedlock.LockLostError):
        lock.release()
    waiter.ask("release", "x")
    exercise(client, contender, "y")


def test_tokens_keep_rising_after_a_restart_without_data(
    start: NewPostgreSQL, connect: Connect
) -> None:
    server = start()
    client = connect(server.url)
    first = visit(fencedlock.RLock("x", client=client))
    server.erase()
    server.start()
    assert (
        first
        < visit(fencedlock.RLock("x", client=connect(server.url)))
        < visit(fencedlock.RLock("x", client=client))
    )


@pytest.mark.parametrize(
    ("kind", "setting"),
    [
        ("direct", "default_transaction_isolation = serializable"),
        ("pgbouncer", "default_transaction_isolation = 'repeatable read'"),
        ("direct", "search_path = ''"),
        ("direct", "search_path = decoy"),
        ("direct", "standard_conforming_strings = off"),
        ("direct", "statement_timeout = '10s'"),
        ("direct", "client_min_messages = debug1"),
        ("direct", "client_encoding = SJIS"),
        ("direct", "extra_float_digits = -15"),
        ("direct", "timezone = 'Pacific/Chatham'"),
        ("postgresql", "plpgsql.variable_conflict = use_column"),
    ],
)
def test_locks_work_with_unusual_database_settings(
    kind: str,
    setting: str,
    new_database: NewDatabase,
    connect: Connect,
    contender: NewContender,
    capfd: pytest.CaptureFixture[str],
) -> None:
    database = new_database(kind)
    database.sql(
        "CREATE SCHEMA decoy; CREATE TABLE decoy.locks (); CREATE TABLE decoy.waiters ();"
        "CREATE FUNCTION decoy.now_v1() RETURNS bigint LANGUAGE sql AS 'SELECT 0'"
    )
    database.set(setting)
    exercise(connect(database.url()), contender, "\\'); \u20ac")
    assert capfd.readouterr() == ("", "")


PLANT = """
DO $$ DECLARE
    f record;
    body text := 'BEGIN RAISE ''a planted object was used''; END';
BEGIN
    CREATE SCHEMA planted;
    FOR f IN
        SELECT oid, proname, oidvectortypes(proargtypes) AS arguments FROM pg_proc
        WHERE pronamespace = 'pg_catalog'::regnamespace AND NOT EXISTS (
            SELECT FROM pg_type
            WHERE oid = ANY (proargtypes) AND typtype = 'p' AND typname !~ '^any(element|array)'
        )
    LOOP
        EXECUTE format(
            'CREATE FUNCTION planted.%I(%s) RETURNS bool LANGUAGE plpgsql AS %L',
            f.proname, f.arguments, body
        );
    END LOOP;
    FOR f IN
        SELECT oprname, oprleft::regtype, oprright::regtype, proname FROM pg_operator
        JOIN pg_proc AS built_in ON built_in.oid = oprcode WHERE oprleft <> 0 AND EXISTS (
            SELECT FROM pg_proc WHERE pronamespace = 'planted'::regnamespace
                AND proname = built_in.proname AND proargtypes = built_in.proargtypes
        )
    LOOP
        EXECUTE format(
            'CREATE OPERATOR planted.%s (LEFTARG = %s, RIGHTARG = %s, FUNCTION = planted.%I)',
            f.oprname, f.oprleft, f.oprright, f.proname
        );
    END LOOP;
    FOR f IN SELECT unnest(ARRAY['text', 'json', 'tid', 'regclass', 'pg_locks', 'pg_class',
        'pg_namespace', 'pg_trigger', 'pg_stat_activity', 'pg_stat_replication']) AS name
    LOOP
        EXECUTE format('CREATE TABLE planted.%I ()', f.name);
    END LOOP;
END $$
"""
"""Shadows nearly all built-in functions and operators, and some types and views."""


def test_no_object_is_taken_from_the_search_path(
    database: Database, connect: Connect, contender: NewContender, capfd: pytest.CaptureFixture[str]
) -> None:
    database.sql(PLANT)
    port = database.server.port
    url = database.url(
        options="-c search_path=planted,pg_catalog", host="127.0.0.1,127.0.0.1", port=str(port)
    )
    client = connect(url)
    exercise(client, contender)
    assert main(["doctor", "--url", url]) in (0, 1)
    assert "woken by notifications" in capfd.readouterr().out
    with database.connect(options="-c search_path=planted,pg_catalog") as db, db.transaction():
        db.execute(DDL)
        assert db.execute("SHOW search_path").fetchall() == [("planted,pg_catalog",)]
        db.execute("COMMIT AND CHAIN")
        db.execute("SELECT fencedlock.now_v1(), fencedlock.is_listening_v1(1)")
        db.execute("SELECT fencedlock.mutex_v1('x'), fencedlock.gate_v1('x')")
        with fencedlock.Semaphore("s", 2, client=client) as token:
            PostgreSQLLockFence(client).check(db, token)
        with fencedlock.RLock("x", client=client) as token:
            PostgreSQLLockFence(client).check(db, token)
        with fencedlock.RLock("x", client=client).within(60) as token:
            PostgreSQLLockFence(client).check(db, token)
    without_own_path = database.sql(
        "SELECT proname FROM pg_proc WHERE pronamespace = 'fencedlock'::regnamespace"
        " AND NOT coalesce('search_path=pg_catalog, pg_temp' = ANY (proconfig), false)"
    )
    assert set(without_own_path) == {
        "now_v1",
        "with_release_v1",
        "is_listening_v1",
        "mutex_v1",
        "gate_v1",
        "token_gate_v1",
    }
