"""Connecting to PostgreSQL: addresses, passwords and TLS, and the errors if they are wrong."""

import logging
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
import trustme

import fencedlock
from fencedlock._cli.main import main
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.support.connection_errors import CALLS, FOR_EVER, web_server
from tests.support.contenders import visit
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewContender
from tests.support.logs import messages_except_pauses
from tests.support.postgresql_programs import give_to_server
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.servers import RedisServer, free_port
from tests.support.told_secrets import SECRET, everything_told
from tests.support.waiting import eventually, queue_up

__all__ = ["web_server"]

pytest.importorskip("psycopg", reason="psycopg is not installed", exc_type=ImportError)

PASSWORD = f"{SECRET} @:/?#%+&='\\\u00e4"

AssertTold = Callable[[str, str], None]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return messages_except_pauses(caplog, logging.WARNING)


@pytest.fixture
def assert_told(connect: Connect, caplog: pytest.LogCaptureFixture) -> AssertTold:
    """Checks that every kind of call fails at once with these words, and shows no password."""
    caplog.set_level(logging.DEBUG)

    def check(url: str, words: str) -> None:
        with connect(url, outage_timeout=FOR_EVER) as client:
            for call in CALLS:
                with pytest.raises(fencedlock.BackendError, match=words) as caught:
                    call(client)
                assert SECRET not in everything_told(caught.value)
        assert SECRET not in caplog.text
        warnings = " ".join(warnings_in(caplog))
        for noise in ("lease", "waiters poll", "removal of a waiter"):
            assert noise not in warnings

    return check


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgreSQLLockServer]:
    """A server on which ``joe`` needs a password, and ``ann`` may not connect."""
    server = PostgreSQLLockServer(tmp_path_factory.mktemp("guarded"), any_postgresql()).start()
    server.sql("CREATE ROLE ann LOGIN; CREATE ROLE joe LOGIN SUPERUSER")
    with server.connect() as connection:
        secret = connection.pgconn.encrypt_password(PASSWORD.encode(), b"joe", b"scram-sha-256")
    server.sql(f"ALTER ROLE joe PASSWORD '{secret.decode()}'")
    rules = "host all postgres all trust\nhost all joe all scram-sha-256\n"
    (server.data / "pg_hba.conf").write_text(rules)
    server.sql("SELECT pg_reload_conf()")
    loaded = "SELECT 1 WHERE pg_conf_load_time() > pg_postmaster_start_time()"
    eventually(lambda: server.sql(loaded))
    yield server
    server.close()


# --- successful connections


def test_a_client_connects_by_unix_socket_or_a_list_of_hosts(
    postgresql: PostgreSQLLockServer, connect: Connect, name: str
) -> None:
    folder = str(postgresql.socket_folder)
    with fencedlock.RLock(name, client=connect(postgresql.url)):
        for rest in (
            f"{quote(folder, safe='')}:{postgresql.port}/postgres",
            f"/postgres?host={folder}&port={postgresql.port}",
            f"127.0.0.1:{free_port()},localhost:{postgresql.port}",
        ):
            assert connect(f"postgresql://postgres@{rest}").inspect(name).locked


@pytest.mark.parametrize("way", ["login", "query", "variables", "pgpass", "service"])
def test_a_password_can_come_from_the_url_the_environment_or_a_file(
    way: str,
    guarded: PostgreSQLLockServer,
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    place = f"127.0.0.1:{guarded.port}/postgres"
    file = tmp_path / ".pgpass"
    file.touch(0o600)
    variables = {}
    if way == "login":
        url = f"postgresql://joe:{quote(PASSWORD, safe='')}@{place}"
    elif way == "query":
        url = f"postgresql://{place}?user=joe&password={quote(PASSWORD, safe='')}"
    elif way == "variables":
        url = "postgresql://"
        variables = {"PGHOST": "127.0.0.1", "PGPORT": str(guarded.port), "PGDATABASE": "postgres"}
        variables |= {"PGUSER": "joe", "PGPASSWORD": PASSWORD}
    elif way == "pgpass":
        url = f"postgresql://joe@{place}"
        escaped = PASSWORD.replace("\\", "\\\\").replace(":", "\\:")
        file.write_text(f"127.0.0.1:*:*:joe:{escaped}\n", "utf-8")
        variables = {"HOME": str(tmp_path)}
    else:
        url = "postgresql://?service=locks"
        lines = f"host=127.0.0.1\nport={guarded.port}\ndbname=postgres\nuser=joe"
        file.write_text(f"[locks]\n{lines}\npassword={PASSWORD}\n", "utf-8")
        variables = {"PGSERVICEFILE": str(file)}
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    assert visit(fencedlock.RLock("x", client=connect(url)))


def test_tls_works_and_wrong_tls_options_are_reported(
    own_server: Callable[..., PostgreSQLLockServer],
    connect: Connect,
    contender: NewContender,
    assert_told: AssertTold,
    tmp_path: Path,
) -> None:
    server = own_server("postgresql")  # The wheel's server is built without TLS.
    authority = trustme.CA()
    own = server.data / "own.pem"
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(str(own))
    own.chmod(0o600)
    give_to_server(own)
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    assert_told(f"{server.url}?sslmode=require", "check sslmode")
    server.kill()
    server.settings |= {"ssl": "on", "ssl_cert_file": str(own), "ssl_key_file": str(own)}
    server.start()
    url = f"{server.url}?ssl=true&sslmode=verify-full&sslrootcert={tmp_path / 'ca.pem'}"
    assert_told(url, "check the TLS options")

    client = connect(url.replace("127.0.0.1", "localhost"))
    name = "'" * 4096  # The request needs several TLS records.
    waiter = contender("thread", client)
    with fencedlock.FairLock(name, client=client):
        queue_up(client, name, waiter)
        assert server.sql("SELECT bell > 0 FROM fencedlock.waiters") == [(True,)]
    assert waiter.answer()


# --- connection errors


def test_a_closed_port_is_reported_as_a_wrong_address(assert_told: AssertTold) -> None:
    url = f"postgresql://joe:{SECRET}@127.0.0.1:{free_port()},127.0.0.1:{free_port()}/db"
    assert_told(url, r"127\.0\.0\.1.*check the address")


def test_a_failure_of_the_listener_does_not_hide_the_advice_to_check_the_address(
    connect: Connect,
) -> None:
    """The listener connects concurrently, and takes each of its own failures for an outage."""
    client = connect(f"postgresql://127.0.0.1:{free_port()},127.0.0.1:{free_port()}/db")
    with pytest.raises(fencedlock.BackendUnavailableError):
        client.ping()
    client._state.listen(60)
    hosts = client._state.backend._server._hosts  # type: ignore[attr-defined]
    assert re.search("refused.*check the address", str(hosts.timeout_error(was_reached=False)))


def test_a_missing_socket_is_reported_as_a_wrong_address(assert_told: AssertTold) -> None:
    assert_told(f"postgresql://joe:{SECRET}@%2Fno%2Fsuch/db", "/no/such.*check the address")


@pytest.mark.parametrize("host", ["a.invalid", "a..b"])
def test_an_unknown_host_is_reported_as_a_wrong_address(host: str, connect: Connect) -> None:
    with pytest.raises(fencedlock.BackendError, match="check the address"):
        fencedlock.RLock(
            "x", client=connect(f"postgresql://{host}/db", outage_timeout=FOR_EVER)
        ).acquire()


@pytest.mark.parametrize("sslmode", ["prefer", "disable"])
def test_a_web_server_is_reported_as_a_wrong_address(
    sslmode: str, web_server: str, assert_told: AssertTold
) -> None:
    assert_told(f"postgresql://joe:{SECRET}@{web_server}/db?sslmode={sslmode}", "check the address")


def test_a_redis_or_etcd_server_is_reported_as_a_wrong_address(
    server: RedisServer, etcd_server: EtcdServer, connect: Connect
) -> None:
    for address in (f"127.0.0.1:{server.port}", etcd_server.endpoint):
        client = connect(f"postgresql://{address}/db", socket_timeout=0.2, outage_timeout=0.3)
        with pytest.raises(fencedlock.BackendUnavailableError, match="check the address"):
            fencedlock.RLock("x", client=client).acquire()


@pytest.mark.parametrize(
    ("scheme", "words"),
    [
        ("redis", "not be a Redis server|that Redis or Valkey listens"),
        ("etcd", "is not etcd|that etcd listens"),
    ],
)
def test_a_redis_or_etcd_url_that_points_at_postgresql_is_reported(
    scheme: str, words: str, postgresql: PostgreSQLLockServer, connect: Connect
) -> None:
    client = connect(f"{scheme}://127.0.0.1:{postgresql.port}", outage_timeout=FOR_EVER)
    with pytest.raises(fencedlock.BackendError, match=words):
        fencedlock.RLock("x", client=client).acquire()


@pytest.mark.parametrize(
    ("login", "rest", "words"),
    [
        (f"joe:{SECRET}", "postgres", "check the user and the password"),
        ("joe", "postgres", "check the user and the password"),
        ("joe", f"postgres?password={SECRET}", "check the user and the password"),
        # Masking the word "password" in the message would reveal that it is the password.
        ("joe:password", "postgres", "password authentication failed"),
        (f"ann:{SECRET}", "postgres", "allow this client in pg_hba.conf"),
        (f"postgres:{SECRET}", "missing", '"missing" does not exist'),
        (f"postgres:{SECRET}", "postgres?sslmode=always", "check the address and the options"),
        (f"postgres:{SECRET}", "postgres?connect_timeout=x", "connect_timeout"),
        (f"postgres:{SECRET}", "postgres?service=missing", "service"),
        (f"postgres:{SECRET}", "postgres?options=-cno_such%3D1", "no_such.*options"),
        (f"postgres:{SECRET}\udcff", "postgres", "encode"),
    ],
    ids=ascii,
)
def test_a_failed_login_reports_its_cause(
    login: str, rest: str, words: str, guarded: PostgreSQLLockServer, assert_told: AssertTold
) -> None:
    assert_told(f"postgresql://{login}@127.0.0.1:{guarded.port}/{rest}", words)


def test_a_missing_connect_privilege_is_reported(
    database: Database, assert_told: AssertTold
) -> None:
    database.sql(f"REVOKE CONNECT ON DATABASE {database.name} FROM PUBLIC")
    assert_told(database.url(database.new_role(), password=SECRET), "CONNECT privilege")


def test_options_and_users_that_pgbouncer_rejects_are_reported(
    new_database: NewDatabase, assert_told: AssertTold
) -> None:
    database = new_database("pgbouncer")
    assert_told(database.url(options="-c work_mem=1MB"), "pooler does not accept")
    assert_told(database.url("nobody", password=SECRET), "check the .*user")


@pytest.mark.parametrize("fault", ["password", "port"])
def test_a_wrong_listen_url_is_logged_without_its_password(
    fault: str,
    guarded: PostgreSQLLockServer,
    connect: Connect,
    contender: NewContender,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
) -> None:
    caplog.set_level(logging.DEBUG)
    port = guarded.port if fault == "password" else free_port()
    listen_url = quote(f"postgresql://joe:{SECRET}@127.0.0.1:{port}/postgres", safe="")
    url = f"{guarded.url}?listen_url={listen_url}"
    client = connect(url)
    waiter = contender("thread", client)
    with fencedlock.FairLock(fault, client=client):
        queue_up(client, fault, waiter)
    assert waiter.answer()
    (warning,) = eventually(lambda: warnings_in(caplog))
    assert "waiters poll" in warning
    assert str(port) in warning
    main(["doctor", "--url", url])
    printed = "".join(capfd.readouterr())
    assert "waiters poll" in printed
    assert SECRET not in caplog.text + printed


@pytest.mark.parametrize("command", ["ls", "doctor", "demo", "run x"])
def test_cli_commands_report_a_wrong_address_without_the_password(
    command: str, capfd: pytest.CaptureFixture[str]
) -> None:
    program = ["--", "true"] if command == "run x" else []
    url = f"postgres://joe:{SECRET}@127.0.0.1:{free_port()}/db?outage_timeout={FOR_EVER}"
    assert main([*command.split(), "--url", url, *program]) == (125 if program else 2)
    printed = "".join(capfd.readouterr())
    assert "check the address" in printed
    assert SECRET not in printed
