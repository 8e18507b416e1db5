"""A string from a console or from another library's settings works, or gets the right advice."""

import re
from pathlib import Path
from typing import Any

import pytest
import redis
import trustme
import valkey

import fencedlock
from fencedlock import ConfigurationError
from tests.support.fixture_types import Connect, NewRedis
from tests.support.servers import RedisServer, free_port
from tests.support.told_secrets import SECRET, everything_told


def refusal(target: object) -> str:
    """Return the message with which connect() refuses a target, without showing its password."""
    with pytest.raises(ConfigurationError) as caught:
        fencedlock.connect(target)
    assert SECRET not in everything_told(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "scheme"),
    [
        ("h:6380,password=S3cret=,ssl=True,abortConnect=False", "rediss"),
        ("h:6380,password=S3cret@:5432,ssl=True", "rediss"),
        ("h:6379,password=S3cret,ssl=False", "redis"),
        ("redis://h:6380,password=S3cret,ssl=True", "rediss"),
        ("a:6379,b:6379,serviceName=main,password=S3cret", "redis+sentinel"),
        ("redis-cli --tls -u redis://default:S3cret@h:6379", "rediss"),
        ("redis-cli -h h -p 6380 -a S3cret --tls", "rediss"),
        ("host=h, port=6379, password=S3cret", "redis"),
        ("clustercfg.shop.example:6379", "redis+cluster"),
        ("tcp://10.0.0.1:6379", "redis"),
        ("tls://h:6379?password=S3cret", "rediss"),
        ("rediss://:S3cret@h:port/0", "rediss"),
        ("redis://:S3cret@etcd-and-postgres:port/0", "redis"),
        ("redis://a:6379/0,redis://b:6379/0", "redis+cluster"),
        ("redis+socket:///run/redis.sock", "unix"),
        ("rediscluster://:S3cret@h", "redis+cluster"),
        ("rediss+quorum://a, b, c", "rediss+quorum"),
        ("sentinel://:S3cret@a:26379", "redis+sentinel"),
        ("sentinel://:S3cret@a:1;sentinel://:S3cret@b:1", "redis+sentinel"),
        ("redis-sentinel://S3cret@a,b/0#main", "redis+sentinel"),
        ("http://a:2379", "etcd"),
        ("http://a:1,http://b:1", "etcd"),
        ("https://a:2379,https://b:2379", "etcds"),
        ("etcdctl --endpoints=https://a:2379", "etcds"),
        ("etcd3+https://a:2379", "etcds"),
        ("etcd://http://a:2379", "etcd"),
        ("etcd://a:1,etcd://b:1", "etcd"),
        ("etcds://joe:S3cret@a:1, b:1", "etcds"),
        ("jdbc:postgresql://h/shop?user=joe&password=S3cret", "postgresql"),
        ("psql 'postgresql://joe:S3cret@h/shop'", "postgresql"),
        ("PGPASSWORD=S3cret psql -h h -p 5432", "postgresql"),
        ("REDIS_URL=postgres://joe:S3cret@h/shop", "postgresql"),
        ("Server=h;Port=5432;User Id=joe;Password=S3cret", "postgresql"),
        ("postgis://joe:S3cret@h/shop", "postgresql"),
        ("db+postgresql://joe:S3cret@h/shop", "postgresql"),
        ("postgresql://a/shop,postgresql://b/shop", "postgresql"),
    ],
)
def test_the_advice_names_the_right_scheme(text: str, scheme: str) -> None:
    assert re.findall(r"(?:write it as|stand for) ([\w+]+)://", refusal(text)) == [scheme]


@pytest.mark.parametrize("url", ["amqp://joe:S3cret@a:5672,b:5672", "mysql://joe:S3cret@h/shop"])
def test_no_scheme_is_guessed_for_another_kind_of_server(url: str) -> None:
    assert refusal(url).endswith("(valkey can replace redis in each)")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("jdbc:postgresql://h/shop", "Remove what precedes the scheme"),
        ("export FENCEDLOCK_URL=redis://h", "Remove what precedes the scheme"),
        ("redis://h:tcp://10.0.0.1:6379/0", "Kubernetes"),
        ("etcd://a:1,etcd://b:1", "Write the scheme and the login once"),
        ("etcd://a:1, b:1", "Remove the spaces"),
        ("redis://joe:S3cret /x@h", "Percent-encode"),
        ("redis+quorum://a,b,", "remove the extra comma"),
        ("redis+cluster://a,,b", "remove the extra comma"),
        ("redis+sentinel://a,b,/main", "remove the extra comma"),
        ("redis://h?ssl=True", "remove the option, and begin the URL with rediss://"),
        ("rediss://h?ssl=true", "remove the option"),
        ("valkey+cluster://h?tls=true", "rediss+cluster://"),
        ("redis://h?ssl_cert_reqs=none", "ssl_cert_reqs=: begin the URL with rediss://"),
        ("redis+sentinel://h/main?sentinel_ssl_ca_certs=ca.pem", "rediss+sentinel://"),
        ("rediss://h?ssl_cert_reqs=None", "write ssl_cert_reqs=required, or ssl_cert_reqs=none"),
    ],
)
def test_the_advice_names_what_to_change(text: str, words: str) -> None:
    assert words in refusal(text)


# --- the database


PLACES = ["redis://h", "redis+sentinel://h/main", "redis+cluster://h", "redis+quorum://a,b,c"]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("databases", ["/0?db=1", "/1?db=0", "/10?db=1"])
def test_two_different_databases_are_refused(place: str, databases: str) -> None:
    assert "keep only one of them" in refusal(place + databases)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("database", ["?db=1", "/?db=1", "/1?db=1", "/01?db=1", "/0?db=0"])
def test_one_database_may_be_named_twice(place: str, database: str, connect: Connect) -> None:
    connect(place + database)


# --- Celery's spelling of ssl_cert_reqs


def test_celerys_tls_options_decide_on_verification(
    own_server: NewRedis, connect: Connect, tmp_path: Path
) -> None:
    authority = trustme.CA()
    own, trusted, port = str(tmp_path / "own.pem"), str(tmp_path / "ca.pem"), free_port()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
    authority.cert_pem.write_to_path(trusted)
    files = {"tls_cert_file": own, "tls_key_file": own, "tls_ca_cert_file": trusted}
    try:
        own_server("redis", tls_port=str(port), tls_auth_clients="no", **files)
    except RuntimeError:
        pytest.skip("this redis-server was built without TLS")
    url = f"rediss://127.0.0.1:{port}/0?ssl_cert_reqs="
    connect(f"{url}CERT_NONE").ping()
    for mode in ("CERT_REQUIRED", "CERT_OPTIONAL"):
        connect(f"{url}{mode}&ssl_ca_certs={trusted}").ping()
        with pytest.raises(fencedlock.BackendError, match="certificate"):
            connect(f"{url}{mode}").ping()


@pytest.mark.parametrize(
    "url",
    [
        "rediss+sentinel://h/main?ssl_cert_reqs=CERT_NONE&sentinel_ssl_cert_reqs=CERT_REQUIRED",
        "rediss+cluster://h?ssl_cert_reqs=CERT_REQUIRED",
        "rediss+quorum://a,b,c?ssl_cert_reqs=CERT_REQUIRED",
    ],
)
def test_each_topology_accepts_celerys_tls_options(url: str, connect: Connect) -> None:
    connect(url)


# --- options in the URL of a client object


@pytest.mark.parametrize("package", [redis, valkey], ids=["redis", "valkey"])
@pytest.mark.parametrize("option", ["durable", "namespace", "family"])
def test_an_unknown_option_of_a_client_object_is_named(package: Any, option: str) -> None:
    clients = [
        package.from_url(f"redis://:{SECRET}@127.0.0.1:{port}?{option}=false") for port in (1, 2, 3)
    ]
    for target in (clients[0], clients):
        message = refusal(target)
        assert f"the unknown option {option!r}" in message
        assert "connect(client, durable=False)" in message


def test_an_invalid_option_of_a_client_object_is_refused() -> None:
    client = redis.from_url(f"rediss://127.0.0.1:1?ssl_cert_reqs={SECRET}")
    assert "an invalid option" in refusal(client)


def test_a_connection_class_may_have_options_of_its_own(
    server: RedisServer, connect: Connect
) -> None:
    class Connection(redis.Connection):
        def __init__(self, namespace: str, **options: Any) -> None:
            super().__init__(**options)
            self.namespace = namespace

    url = f"redis://127.0.0.1:{server.port}?namespace=shop"
    connect(redis.from_url(url, connection_class=Connection)).ping()
