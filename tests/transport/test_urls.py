"""URL parsing and validation in connect(), for every scheme.

An invalid URL is rejected before any I/O. No repr, error or log message shows a password.
"""

import json
import logging
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import redis
import redis.asyncio
import redis.sentinel
import trustme
from hypothesis import given
from hypothesis import strategies as st

import fencedlock
from fencedlock._backends.etcd.connect import settings_of
from fencedlock._backends.redis.scripts import scripts_of
from fencedlock._backends.redis.transport.clients import client_of
from fencedlock._backends.registry import _SCHEMES
from fencedlock._base.handle import handle_of
from fencedlock._cli.main import main
from fencedlock._client import default as defaults
from fencedlock._client.client import config_of, server_and_namespace_of
from fencedlock._transport.urls import Host, parsed, without_password
from tests.support.fixture_types import Connect, NewRedis, ServerOf
from tests.support.servers import RedisServer, free_port
from tests.support.told_secrets import SECRET, everything_told

SHOWN = {
    "redis://:S3cret@h:1/0": "redis://h:1/0",
    "redis://onepassword:1?namespace=password:reset": "redis://onepassword:1",
    "redis://joe:S3cret@h/3": "redis://h/3",
    "redis://joe:S3cret%40%3A%2F%3F%23@[::1]:1/0": "redis://[::1]:1/0",
    "redis://joe:S3cret:@more%@h:1/0": "redis://h:1/0",
    "redis://joe:[S3cret\u2100@h:1/0": "redis://h:1/0",
    "redis://h:1?username=S3cret&password=S3cret&db=4": "redis://h:1?db=4",
    " REDIS://joe:S3cret@h:1/0\n": "redis://h:1/0",
    "rediss://joe:S3cret@h:1/0?ssl_password=S3cret": "rediss://h:1/0",
    "unix://joe:S3cret@/run/p.sock?db=2": "unix:///run/p.sock?db=2",
    "redis+sentinel://:S3cret%2F@a,[::1]:2/service/0?sentinel_password=S3cret": (
        "redis+sentinel://a,[::1]:2/service/0"
    ),
    "redis+cluster://joe:S3cret%40@a:1,b": "redis+cluster://a:1,b",
    "rediss+quorum://joe:S3cret,%3A@a,b:2,c/1": "rediss+quorum://a,b:2,c/1",
    "etcd://joe:S3cret%2F@h1:1,h2,[::1]:3": "etcd://h1:1,h2,[::1]:3",
    "etcds://joe:S3cret,x@h:1": "etcds://h:1",
    "valkey://joe:S3cret@h:1/0": "valkey://h:1/0",
    "VALKEYS://joe:S3cret@h:1/0": "valkeys://h:1/0",
    "valkey+unix://joe:S3cret@/run/p.sock": "valkey+unix:///run/p.sock",
    "valkeys+sentinel://:S3cret@a,b/service": "valkeys+sentinel://a,b/service",
    "valkey+cluster://:S3cret@a,b": "valkey+cluster://a,b",
    "valkeys+quorum://:S3cret@a,b,c": "valkeys+quorum://a,b,c",
}

REFUSED = [
    "S3cret",
    "joe:S3cret@h:1",
    "redis:joe:S3cret@h",
    "http://joe:S3cret@h",
    "redis://joe:S3cret",
    "redis://joe:S3cret/more@h:1/0",
    "redis://joe:1/S3cret@h:1/0",
    "redis://joe:1?S3cret=@h:1/0",
    "redis://joe:1#S3cret@h:1/0",
    "redis://joe:S3cret@h:port/0",
    "redis://joe:S3cret@h:99999/0",
    "redis://joe:S3cret@h:0/0",
    "redis://joe:S3cret@h 1/0",
    "redis://joe:S3cret@[::1/0",
    "redis://joe:S3cret@h1,h2/0",
    "redis://joe:S3cret@h/abc",
    "redis://h?password=S3cret@more",
    "redis://h?password=x&S3cret",
    "redis://h?passwort=S3cret",
    "redis://h?password=S3cret&db=one",
    "rediss://joe:S3cret@h?ssl_cert_reqs=never",
    "unix://joe:S3cret@h/run/p.sock",
    "unix://joe:S3cret@",
    "redis+sentinel://a/service?sentinel_password=S3cret&sentinel_db=one",
    "redis+cluster://:S3cret@a/x",
    "redis+quorum://:S3cret@a,a,b",
    "etcd://joe:S3cret@h1,,h2",
    "etcd://:S3cret@h",
    "etcd://joe:S3cret@h/path",
    "etcds://joe:S3cret@h?cert=own.pem",
    "embedded://joe:S3cret@/tmp",
]


@pytest.mark.parametrize("url", SHOWN)
def test_a_client_shows_no_password(url: str, connect: Connect) -> None:
    client = connect(url)
    assert repr(client).startswith(f"<fencedlock.Client of {SHOWN[url]!r}, id ")
    assert without_password(url) == SHOWN[url]
    lock = fencedlock.RLock("x", client=client)
    assert SECRET not in repr(lock) + repr(config_of(client)) + repr(client) + repr(
        client._state.backend
    )
    client.close()
    assert SECRET not in repr(client)


@pytest.mark.parametrize("url", REFUSED)
def test_an_error_shows_no_password(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(fencedlock.ConfigurationError) as caught:
        fencedlock.connect(url)
    assert SECRET not in everything_told(caught.value)
    monkeypatch.setattr(defaults, "_default", None)
    monkeypatch.setenv("FENCEDLOCK_URL", url)
    with pytest.raises(fencedlock.ConfigurationError, match=r"FENCEDLOCK_URL") as caught:
        fencedlock.RLock("x").acquire()
    assert SECRET not in everything_told(caught.value)


@given(
    st.sampled_from(["redis", "unix", "redis+cluster", "etcd", "embedded", "http"]),
    st.text(alphabet=":/@?#[]%&=+,; \n.ü1a", max_size=6),
    st.text(alphabet=":/@?#[]%&=+,; \n.ü1a", max_size=6),
)
def test_a_password_with_special_characters_is_never_shown(
    scheme: str, before: str, after: str
) -> None:
    """The secret is never shown, whatever surrounds it in the user part of the URL."""
    try:
        with fencedlock.connect(f"{scheme}://joe:{before}{SECRET}{after}@h:1/0") as client:
            told = repr(client)
    except fencedlock.ConfigurationError as error:
        told = everything_told(error)
    assert SECRET not in told


SEPARATORS = ["&", "?", ";", ",", " ", "#", "/", ":", "", "&amp;", "%3F", "%26", "\n"]

BEGINNINGS = [
    *("redis://h/0", "redis://h/0?ttl=10", "redis://h?namespace=a", "redis://h?db=1"),
    *("unix:///run/p.sock", "redis+sentinel://h/service", "redis+cluster://h?min_replicas=1"),
    *("redis+quorum://a,b,c?quarantine=1", "etcd://h?ttl=1", "embedded:///tmp/x", "memory://a/b"),
    *("postgresql://h/db", "postgresql://%2Ftmp", "postgresql://h/db?sslmode=require"),
    *("postgresql://h?user=joe", "postgresql://h?options=-ca=b", "postgresql:///db?host=h"),
]


def assert_hides_secret(url: str) -> None:
    """Check that the URL is rejected without showing the secret, or uses it only as a password."""
    try:
        with fencedlock.connect(url) as client:
            address = parsed(url)
            others = [value for name, value in address.options.items() if name != "password"]
            told = repr((client, server_and_namespace_of(client), address.user, others))
    except fencedlock.ConfigurationError as error:
        told = everything_told(error)
    assert SECRET not in told, url


@pytest.mark.parametrize("beginning", BEGINNINGS)
def test_a_wrong_separator_does_not_show_the_password(beginning: str) -> None:
    for separator in SEPARATORS:
        for option in ("password=", "passwort=", "PWD=", "password%3D"):
            assert_hides_secret(f"{beginning}{separator}{option}{SECRET}")


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://joe%3Asecret@h/db",
        "postgresql://joe;secret@h/db",
        "postgresql://joe secret@h/db",
        "postgresql://joe@secret@h/db",
        "postgresql://user=joe&password=secret@h/db",
        "postgresql://joe%3Asecret%40h/db",
        "postgresql:///joe:secret%40h/db",
        "postgresql://h/joe:secret",
        "postgresql://h/db?user=joe:secret",
        "postgresql:///db?host=joe:secret@h",
        "postgresql://h/?dbname=postgresql%3A%2F%2Fjoe%3Asecret%40h",
        "postgresql://h/db?listen_url=postgresql://h/db%26password=secret",
        "postgresql://h/db?password=my&secret",
        "redis://h?password=my&secret=1",
        "redis://h?passwordsecret",
        "redis+sentinel://h/service?sentinel_password=my&secret",
    ],
)
def test_a_misplaced_password_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError) as caught:
        fencedlock.connect(url)
    assert "secret" not in everything_told(caught.value)


@pytest.mark.parametrize(
    "words", [["doctor", "{}"], ["{}", "ls"], ["wait", "x", "-w", "{}"], ["ls", "--uri={}"]]
)
def test_a_misplaced_url_on_the_command_line_is_not_shown(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main([word.format(f"redis://:{SECRET}@h") for word in words])
    assert SECRET not in capsys.readouterr().err


def test_the_repr_of_a_parsed_url_hides_the_credentials() -> None:
    address = parsed("etcd://S3cret:S3cret@h")
    settings = settings_of(address)
    assert (settings.user, settings.password) == (SECRET, SECRET)
    assert SECRET not in repr(settings) + repr(address)


@pytest.mark.parametrize("scheme", ["redis", "unix", "rediss"])
def test_a_server_that_is_not_there_is_named_without_the_password(
    scheme: str, connect: Connect, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    place = f"/{tmp_path}/s" if scheme == "unix" else f"127.0.0.1:{free_port()}/0"
    client = connect(f"{scheme}://joe:S3cret@{place}")
    with pytest.raises(fencedlock.BackendUnavailableError) as caught:
        fencedlock.RLock("x", client=client).acquire(False)
    assert SECRET not in everything_told(caught.value) + caplog.text


def test_a_refused_password_is_not_shown(own_server: NewRedis, connect: Connect) -> None:
    server = own_server()
    with server.client() as raw:
        raw.config_set("requirepass", "another")
    with pytest.raises(fencedlock.BackendError) as caught:
        connect(f"redis://:S3cret@127.0.0.1:{server.port}/0").inspect("x")
    assert SECRET not in everything_told(caught.value)


def test_a_quoted_password_can_contain_special_characters(
    own_server: NewRedis, connect: Connect
) -> None:
    server, password = own_server(), "a:b/c@d#e?f%g h+i&j=[k]"
    with server.client() as raw:
        raw.config_set("requirepass", password)
    port = server.port
    for url in (
        f"redis://:{quote(password, safe='')}@127.0.0.1:{port}/0",
        f"redis://127.0.0.1:{port}/0?password={quote(password, safe='')}",
        f"unix://:{quote(password, safe='')}@{server.socket}",
        f"unix://{server.socket}?password={quote(password, safe='')}&db=1",
    ):
        assert not connect(url).inspect("x").locked
        with fencedlock.RLock("x", client=connect(url)):
            pass
    with redis.Redis(port=port, password=password) as raw:
        raw.config_set("requirepass", "")


# --- URL parsing


@pytest.mark.parametrize("topology", ["", "+sentinel", "+cluster", "+quorum"])
@pytest.mark.parametrize(("alias", "scheme"), [("valkey", "redis"), ("valkeys", "rediss")])
def test_valkey_schemes_are_aliases_of_redis_schemes(
    alias: str, scheme: str, topology: str
) -> None:
    assert parsed(f"{alias}{topology}://h").scheme == scheme + topology


def test_all_spellings_of_a_url_have_the_same_locks(own_server: NewRedis, connect: Connect) -> None:
    server = own_server()
    client = connect(server.url)
    alias = connect(server.url.replace("redis", "valkey"))
    assert server_and_namespace_of(alias) == server_and_namespace_of(client)
    with pickle.loads(pickle.dumps(fencedlock.RLock("x", client=alias))):
        for url in (server.url, f"valkey+unix://{server.socket}", f"redis+unix://{server.socket}"):
            assert connect(url).inspect("x").locked


@pytest.mark.parametrize(
    ("address", "example"),
    [
        ("localhost:6379", "redis://"),
        ("localhost", "redis://"),
        ("redis:6379/0", "redis://"),
        ("10.0.0.1:6379", "redis://"),
        ("[::1]:6379", "redis://"),
        ("//h:6379", "redis://"),
        ("joe:S3cret@h:6379", "redis://"),
        ("joe:2379,S3cret@h", "redis://"),
        ("h?password=S3cret", "redis://"),
        ("/run/redis/server", "unix:///"),
        ("redis.sock", "unix:///"),
        ("h1:2379,h2:2379", "etcd://"),
        ("h1:26379,h2:26379", "redis+sentinel://"),
        ("h1:7000,h2:7000", "redis+cluster://"),
    ],
)
def test_an_address_without_a_scheme_is_rejected_with_an_example(
    address: str, example: str
) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="scheme is missing") as caught:
        fencedlock.connect(address)
    assert f"write it as {example}" in str(caught.value)
    assert SECRET not in everything_told(caught.value)


def test_a_url_is_split_into_percent_decoded_parts() -> None:
    address = parsed("redis://joe:s%40@[fe80::1%25eth0]:7,b/%30?a=%26+b&c=")
    assert (address.scheme, address.user, address.password) == ("redis", "joe", "s@")
    assert address.hosts == (Host("fe80::1%eth0", 7), Host("b", None))
    assert str(address.hosts[0]) == "[fe80::1%25eth0]:7"
    assert (address.path, address.options) == ("/0", {"a": "& b", "c": ""})


def plain(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that a URL can contain, without the objects that redis-py adds."""
    return {name: value for name, value in settings.items() if isinstance(value, (str, int, float))}


@pytest.mark.parametrize(
    "url",
    [
        "redis://",
        "redis://:6380",
        "redis://joe@h",
        "redis://joe:s%40%2F%25@h:1/2",
        "redis://joe:s@:t@h/2?db=3",
        "redis://h?username=joe&password=p%26w&client_name=a%20b&socket_keepalive=no",
        "redis://joe:pw@h?username=other&password=other",
        "redis://[::1]:7/0",
        "unix://joe:pw@/run/p%20q.sock?db=3",
    ],
)
def test_redis_urls_are_parsed_as_in_redis_py(url: str) -> None:
    ours = client_of(parsed(url), 5.0).connection_pool
    theirs = redis.ConnectionPool.from_url(url, protocol=2)
    assert ours.connection_class is theirs.connection_class
    assert plain(ours.connection_kwargs) == {**plain(theirs.connection_kwargs), "socket_timeout": 5}


# --- options and settings


SCHEMES = {
    "redis": "redis://localhost:1/0",
    "rediss": "rediss://localhost:1/0",
    "unix": "unix:///nowhere/p.sock",
    "redis+sentinel": "redis+sentinel://localhost:1/service",
    "redis+cluster": "redis+cluster://localhost:1",
    "redis+quorum": "redis+quorum://a,b,c",
    "etcd": "etcd://localhost:1",
    "etcds": "etcds://localhost:1",
    "embedded": "embedded:///tmp/fencedlock-test-of-urls",
}
QUERY = "ttl=12.5&namespace=shop%2Fa&outage_timeout=7&socket_timeout=2"


@pytest.mark.parametrize("url", SCHEMES.values(), ids=SCHEMES)
class TestSettings:
    def test_settings_are_read_from_the_query_string(self, url: str, connect: Connect) -> None:
        client = connect(f"{url}?{QUERY}")
        table = client._state
        assert (table.ttl, table.outage_timeout) == (12.5, 7)
        assert table.backend.request_timeout_seconds == 2
        assert client._namespace == "shop/a"

    def test_an_argument_overrides_the_query_string(self, url: str, connect: Connect) -> None:
        client = connect(
            f"{url}?{QUERY}", ttl=30, namespace="fencedlock", outage_timeout=30, socket_timeout=5
        )
        table = client._state
        assert (table.ttl, table.outage_timeout) == (30, 30)
        assert table.backend.request_timeout_seconds == 5
        assert client._namespace == "fencedlock"

    @pytest.mark.parametrize("setting", ["ttl", "outage_timeout", "socket_timeout", "lock_delay"])
    @pytest.mark.parametrize("text", ["soon", "-1", "nan", "inf"])
    def test_an_invalid_duration_in_the_query_is_rejected(
        self, url: str, setting: str, text: str
    ) -> None:
        with pytest.raises(
            fencedlock.ConfigurationError, match=rf"{setting} must be a number of seconds .*{text}"
        ):
            fencedlock.connect(f"{url}?{setting}={text}")

    def test_an_unknown_query_option_is_rejected(self, url: str) -> None:
        for query in ("tll=3", "a=1&ttl=3", "tll"):
            with pytest.raises(
                fencedlock.ConfigurationError, match=r"unknown option (tll|a)=.* such as ttl="
            ):
                fencedlock.connect(f"{url}?{query}")


@pytest.mark.parametrize("text", ["%7Bx%7D", "%25", "a%0Ab"])
def test_an_invalid_namespace_in_the_query_is_rejected(text: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match=r"namespace must be a str without"):
        fencedlock.connect(f"redis://h?namespace={text}")


@pytest.mark.parametrize("scheme", ["redis", "embedded"])
def test_token_memory_is_read_from_the_query_or_an_argument(scheme: str, connect: Connect) -> None:
    backend = connect(f"{SCHEMES[scheme]}?token_memory=3600")._state.backend
    assert backend.scripts is scripts_of(3600.0)  # type: ignore[attr-defined]
    again = pickle.loads(
        pickle.dumps(fencedlock.RLock("x", client=connect(SCHEMES[scheme], token_memory=90)))
    )
    assert handle_of(again).client._state.backend.scripts is scripts_of(90.0)
    assert connect(SCHEMES[scheme])._state.backend.scripts is scripts_of()  # type: ignore[attr-defined]


def test_etcd_has_no_token_memory() -> None:
    for make in (
        lambda: fencedlock.connect("etcd://h?token_memory=3600"),
        lambda: fencedlock.connect("etcds://h", token_memory=3600),
        lambda: fencedlock.configure("etcd://h", token_memory=3600),
    ):
        with pytest.raises(
            fencedlock.ConfigurationError, match=r"token_memory applies only to Redis.*: remove"
        ):
            make()
    with fencedlock.connect("etcd://h", token_memory=None) as client:
        assert pickle.loads(pickle.dumps(fencedlock.RLock("x", client=client))) is not None


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fencedlock._backends.etcd.connect.find_spec", lambda _package: None)
    with pytest.raises(fencedlock.ConfigurationError, match=r"pip install 'fencedlock\[etcd\]'"):
        fencedlock.connect("etcd://h")


@pytest.mark.usefixtures("no_default")
class TestEnvironment:
    @pytest.fixture
    def no_default(self, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        monkeypatch.setattr(defaults, "_default", None)
        yield
        if defaults._default is not None:
            defaults._default.close()

    def test_settings_are_read_from_the_url_in_the_environment(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("FENCEDLOCK_URL", "redis://localhost:1/0?ttl=3&outage_timeout=7")
        monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "shop")
        state = handle_of(fencedlock.RLock("x")).client._state
        assert (state.ttl, state.outage_timeout, state.backend.request_timeout_seconds) == (3, 7, 5)
        assert state.backend.namespace == "shop"  # type: ignore[attr-defined]

    @pytest.mark.parametrize(
        ("variable", "value", "setting"),
        [
            ("FENCEDLOCK_URL", "redis://localhost:1/0?ttl={soon}", "ttl"),
            ("FENCEDLOCK_NAMESPACE", "{soon}", "namespace"),
        ],
    )
    def test_an_invalid_environment_variable_is_named_in_the_error(
        self, variable: str, value: str, setting: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("FENCEDLOCK_URL", "redis://localhost:1/0")
        monkeypatch.setenv(variable, value)
        message = f"{variable}.*: {setting} must be .*{{soon}}"
        with pytest.raises(fencedlock.ConfigurationError, match=message):
            fencedlock.RLock("x").acquire()

    def test_the_namespace_variable_applies_to_every_target(
        self, server: RedisServer, name: str, monkeypatch: pytest.MonkeyPatch, connect: Connect
    ) -> None:
        monkeypatch.setenv("FENCEDLOCK_URL", server.url)
        monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "shop")
        with (
            fencedlock.RLock(name, client=connect(server.url, namespace="shop")),
            redis.from_url(server.url) as ready,
        ):
            for target in (server.url, f"{server.url}?ttl=9", ready):
                assert connect(target).inspect(name).locked
            assert not connect(server.url, namespace="other").inspect(name).locked
            assert not connect(f"{server.url}?namespace=other").inspect(name).locked
            fencedlock.configure(f"{server.url}?ttl=9").close()
            monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "later")
            assert fencedlock.RLock(name).locked()  # The reopened client keeps its namespace.

    def test_an_invalid_namespace_variable_is_named_for_any_target(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "{soon}")
        with pytest.raises(fencedlock.ConfigurationError, match="FENCEDLOCK_NAMESPACE is invalid"):
            fencedlock.connect("memory://")


def test_client_objects_have_the_same_locks_only_for_the_same_place(connect: Connect) -> None:
    def places(*ports: int, db: int = 0) -> list[str]:
        servers = [redis.Redis(port=port, db=db, password="S3cret") for port in ports]
        sentinel: Any = redis.sentinel.Sentinel([("localhost", port) for port in ports])
        targets = [servers, sentinel.master_for("locks", db=db, password="S3cret")]
        return [server_and_namespace_of(connect(target)) for target in targets]

    assert places(1, 2, 3) == places(3, 1, 2)
    assert len({*places(1, 2, 3), *places(1, 2, 4), *places(1, 2, 3, db=1)}) == 6
    assert "S3cret" not in str(places(1, 2, 3))


# --- TLS


@pytest.fixture
def tls(own_server: NewRedis, tmp_path: Path) -> tuple[int, Path]:
    """The port of a server with another host's certificate, and the signing authority's file."""
    authority = trustme.CA()
    certificate = authority.issue_cert("elsewhere.example")
    own, trusted, port = tmp_path / "own.pem", tmp_path / "ca.pem", free_port()
    certificate.private_key_and_cert_chain_pem.write_to_path(str(own))
    authority.cert_pem.write_to_path(str(trusted))
    files = {"tls_cert_file": str(own), "tls_key_file": str(own), "tls_ca_cert_file": str(trusted)}
    try:
        own_server("redis", tls_port=str(port), tls_auth_clients="no", **files)
    except RuntimeError:
        pytest.skip("this redis-server was built without TLS")
    return port, trusted


class TestCertificates:
    def test_a_certificate_for_another_host_is_rejected(
        self, tls: tuple[int, Path], connect: Connect
    ) -> None:
        port, trusted = tls
        with pytest.raises(fencedlock.BackendError, match="certificate"):
            fencedlock.RLock(
                "x", client=connect(f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={trusted}")
            ).acquire(False)
        for option in ("ssl_check_hostname=no", "ssl_cert_reqs=none"):
            with fencedlock.RLock(
                "x", client=connect(f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={trusted}&{option}")
            ):
                pass

    def test_the_hostname_is_verified_by_default(self) -> None:
        """Versions of redis-py before 6 do not check it by default."""
        for url, checks in (
            ("rediss://h", True),
            ("rediss://h?ssl_check_hostname=0", False),
            ("rediss://h?ssl_cert_reqs=none", False),
        ):
            settings = client_of(parsed(url), 5.0).connection_pool.connection_kwargs
            assert settings.get("ssl_check_hostname") is checks


# --- other targets, and repeated options


@pytest.mark.parametrize(
    "target",
    [
        b"redis://:S3cret@h",
        Path("/run/S3cret"),
        {"url": "redis://:S3cret@h"},
        redis.Redis,
        redis.sentinel.Sentinel([("S3cret", 1)]),
        redis.ConnectionPool(password=SECRET),
        [redis.Redis(), "redis://:S3cret@h", redis.Redis()],
        json,
    ],
    ids=lambda target: type(target).__name__,
)
def test_a_target_of_an_unsupported_type_is_rejected_with_advice(target: Any) -> None:
    with pytest.raises(
        fencedlock.ConfigurationError,
        match=r"can't connect through a \w+: pass a URL or a synchronous client",
    ) as caught:
        fencedlock.connect(target)
    assert SECRET not in everything_told(caught.value)


@pytest.mark.parametrize("scheme", _SCHEMES)
def test_a_repeated_option_is_refused(scheme: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="repeats the option namespace= "):
        fencedlock.connect(f"{scheme}://h?namespace=a&ttl=5&n%61mespace=b")
    for query in ("password=S3cret&password=x", "password=x&S3cret=1&S3cret=2"):
        with pytest.raises(fencedlock.ConfigurationError, match="repeats the option") as caught:
            fencedlock.connect(f"{scheme}://h?{query}")
        assert SECRET not in everything_told(caught.value)


def test_an_option_may_be_repeated_with_the_same_value() -> None:
    assert parsed("redis://h?ttl=5&ttl=5").options == {"ttl": "5"}


def test_a_str_subclass_is_accepted_as_a_url(connect: Connect) -> None:
    class Hidden(str):
        __slots__ = ()

        def __str__(self) -> str:
            return "***"

    client = connect(Hidden("redis://:S3cret@h:1/0"))
    assert repr(client).startswith("<fencedlock.Client of 'redis://h:1/0'")
    assert type(config_of(client).url) is str


def test_the_password_is_hidden_in_client_repr_and_url_errors(connect: Connect) -> None:
    client = connect("redis://joe:sesame@127.0.0.1:1/0")
    assert "sesame" not in repr(client)
    assert "'redis://127.0.0.1:1/0'" in repr(client)
    with pytest.raises(fencedlock.ConfigurationError) as caught:
        connect("redis://:sesame@h:99999")
    assert "sesame" not in str(caught.value)


def test_an_asyncio_client_is_refused_with_what_to_pass_instead() -> None:
    for target in (redis.asyncio.Redis(password=SECRET), redis.asyncio.RedisCluster("h")):
        with pytest.raises(
            fencedlock.ConfigurationError, match="asyncio client: pass the URL"
        ) as caught:
            fencedlock.connect(target)
        assert SECRET not in everything_told(caught.value)


@pytest.mark.parametrize(
    "function", ["sqlalchemy.create_engine", "sqlalchemy.ext.asyncio.create_async_engine"]
)
def test_an_engine_is_refused_and_its_url_is_accepted(function: str) -> None:
    module, _, name = function.rpartition(".")
    engine = getattr(pytest.importorskip(module), name)(f"postgresql+psycopg://u:{SECRET}@h/shop")
    with pytest.raises(fencedlock.ConfigurationError, match=r"pass engine\.url") as caught:
        fencedlock.connect(engine)
    assert SECRET not in everything_told(caught.value)
    fencedlock.connect(engine.url).close()


def test_a_database_connection_is_refused_with_what_to_pass_instead(server_of: ServerOf) -> None:
    with pytest.importorskip("psycopg").connect(server_of("postgresql").url) as connection:
        with pytest.raises(fencedlock.ConfigurationError, match="pass a postgresql:// URL"):
            fencedlock.connect(connection)
