"""Which errors of PostgreSQL, libpq and PgBouncer are outages, and which need a change."""

from collections.abc import Callable

import pytest

import fencedlock
from fencedlock._backends.postgresql.transport.errors import of_connection
from fencedlock._backends.postgresql.transport.settings import Target
from fencedlock._transport.failures import is_final
from tests.backends.postgresql.databases import Database
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer

pytest.importorskip("psycopg", reason="psycopg is not installed", exc_type=ImportError)

TARGET = Target("db", {})
REFUSED = 'connection failed: connection to server at "db", port 5432 failed: FATAL: '


@pytest.mark.parametrize("name", ["certificates-db", "pg_hba.conf", "it's invalid data"])
@pytest.mark.parametrize(
    "template",
    [
        "failed to resolve host {name!r}: [Errno -2] Name or service not known",
        'connection to server at "{name}" (10.0.0.1), port 5432 failed: Connection refused',
        'connection to server on socket "/run/{name}/.s.PGSQL.5432" failed: No such file',
        "FATAL: zu viele Verbindungen für Datenbank »{name}«",
    ],
)
def test_an_outage_is_recognized_whatever_the_names_are(template: str, name: str) -> None:
    error = of_connection(template.format(name=name), TARGET, was_reached=True)
    assert type(error) is fencedlock.BackendUnavailableError
    assert name in str(error)


@pytest.mark.parametrize("name", ["too%20many", "certificates", "hot%20standby%20mode"])
def test_a_missing_database_is_recognized_whatever_its_name_is(
    name: str, postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    client = connect(f"postgresql://postgres@127.0.0.1:{postgresql.port}/{name}", socket_timeout=30)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="names of the user and the"):
        client.ping()


@pytest.mark.parametrize(
    "words",
    [
        'database "shop" is not currently accepting connections',
        "terminating connection due to administrator command",
        "could not fork new process for connection: Resource temporarily unavailable",
        "out of memory",
        # The others are from PgBouncer.
        'database "shop" is disabled',
        "client connections exceeded (max_db_client_connections)",
        "pooler is shutting down",
        "query_wait_timeout",
        "(EMAXCONN) max client connections reached, limit: 200",
        "(EMAXCONNSESSION) max clients reached in session mode",
        "Too many connections to this endpoint. Please try again later.",
        "Couldn't connect to compute node",
        "client_login_timeout (server down)",
        "server login has been failing, try again later (server_login_retry)",
        "server login has been failing, cached error: connect failed (server_login_retry)",
    ],
)
def test_a_temporary_refusal_of_the_first_connection_is_retried(words: str) -> None:
    error = of_connection(REFUSED + words, TARGET, was_reached=False)
    assert type(error) is fencedlock.BackendUnavailableError
    assert not is_final(error)
    assert "check the address" not in str(error)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("SSL required", "check sslmode"),
        ("login rejected", "auth_hba_file"),
        ("no authentication method is found", "auth_hba_file"),
        ("server login failed: wrong password type", "check the user and the password"),
        ("unsupported options startup parameter: only '-c config=val'", "remove that parameter"),
        ("unsupported startup parameter: certificate", "remove that parameter"),
        ("no such database: too many", "check the name of the database"),
        (
            'server login has been failing, cached error: database "shop" does not exist',
            "check the names of the user and the database",
        ),
    ],
)
def test_a_lasting_refusal_of_pgbouncer_says_what_to_change(words: str, advice: str) -> None:
    error = of_connection(REFUSED + words, TARGET, was_reached=True)
    assert type(error) is fencedlock.BackendMisconfiguredError
    assert advice in str(error)


def test_a_new_client_waits_for_the_server_behind_pgbouncer(
    own_server: Callable[..., PgBouncerServer], connect: Connect
) -> None:
    server = own_server("pgbouncer", pgbouncer_client_login_timeout="1")
    server.direct.kill()
    with pytest.raises(fencedlock.BackendUnavailableError, match="login") as caught:
        connect(server.url, socket_timeout=30).ping()
    assert not is_final(caught.value)


def test_a_table_that_can_not_be_updated_is_no_outage(database: Database, connect: Connect) -> None:
    lock = fencedlock.Lock("x", client=connect(database.url(), socket_timeout=30))
    with lock:
        pass
    database.sql("ALTER TABLE fencedlock.locks REPLICA IDENTITY NOTHING")
    database.sql("CREATE PUBLICATION everything FOR ALL TABLES")
    with pytest.raises(fencedlock.BackendError, match="SQLSTATE 55000") as caught:
        lock.acquire(blocking=False)
    assert not isinstance(caught.value, fencedlock.BackendUnavailableError)
