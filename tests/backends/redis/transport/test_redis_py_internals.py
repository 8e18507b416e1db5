"""The private names of redis-py and valkey-py that the backend uses."""

import socket
from collections.abc import Callable
from typing import Any

import pytest
import redis
import valkey

import fencedlock
from fencedlock._backends.redis.transport.redis_py import (
    error_parser_of,
    parse_cluster_errors,
    socket_of,
    with_socket_wrapper,
)
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer

each_package = pytest.mark.parametrize("package", [redis, valkey], ids=["redis", "valkey"])


@pytest.fixture(scope="module")
def server_kind() -> str:
    return "valkey"


@each_package
def test_a_connection_uses_the_socket_that_the_wrapper_returns(
    package: Any, server: RedisServer
) -> None:
    opened: dict[socket.socket, float] = {}

    def wrap(connect: Callable[[], socket.socket], timeout_seconds: float) -> socket.socket:
        sock = connect()
        opened[sock] = timeout_seconds
        return sock

    connection = with_socket_wrapper(package.Connection, wrap)(port=server.port, socket_timeout=7)
    assert socket_of(connection) is None
    connection.connect()
    assert opened == {socket_of(connection): 7}
    connection.disconnect()
    assert socket_of(connection) is None


@each_package
def test_error_replies_become_the_exceptions_of_the_package(package: Any) -> None:
    parse = error_parser_of(package.Connection())
    assert type(parse("NOSCRIPT No matching script.")) is package.exceptions.NoScriptError
    assert type(parse("ERR something else")) is package.exceptions.ResponseError


@each_package
def test_the_redirections_of_a_cluster_have_their_own_classes(package: Any) -> None:
    connection = package.Connection()
    parse_cluster_errors(connection, package.__name__)
    parse = error_parser_of(connection)
    assert type(parse("MOVED 1 host:7000")) is package.exceptions.MovedError
    assert type(parse("ASK 1 host:7000")) is package.exceptions.AskError
    assert type(parse("TRYAGAIN Multiple keys")) is package.exceptions.TryAgainError


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (lambda cls: with_socket_wrapper(cls, lambda connect, _: connect()), "_connect"),
        (lambda cls: socket_of(cls()), "_sock"),
        (lambda cls: error_parser_of(cls()), "_parser"),
    ],
)
def test_a_missing_private_attribute_is_reported(use: Callable[[type], object], name: str) -> None:
    class Rewritten:
        """A connection class of a future release."""

    with pytest.raises(
        fencedlock.BackendMisconfiguredError, match=f"Rewritten.*no attribute {name}.*upgrade"
    ):
        use(Rewritten)


def test_a_missing_parser_is_reported_before_a_lock_is_requested(
    server: RedisServer, connect: Connect, name: str
) -> None:
    class WithoutParser(redis.Connection):
        def connect(self) -> None:
            super().connect()
            self.renamed_parser = vars(self).pop("_parser")

        def disconnect(self, *arguments: Any, **options: Any) -> None:
            vars(self).setdefault("_parser", vars(self).get("renamed_parser"))
            super().disconnect(*arguments, **options)

    pool = redis.ConnectionPool(connection_class=WithoutParser, port=server.port)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=r"WithoutParser.*_parser"):
        fencedlock.RLock(name, client=connect(redis.Redis(connection_pool=pool))).acquire(timeout=5)
    assert not fencedlock.RLock(name, client=connect(server.url)).locked()


@pytest.mark.parametrize(
    ("kind", "option"),
    [
        ("valkey", ""),
        ("valkey", "protocol=3"),
        ("sentinel", "protocol=3&sentinel_protocol=3"),
        ("cluster", ""),
        ("quorum", ""),
    ],
)
def test_a_url_does_not_depend_on_the_names_of_internal_settings(
    kind: str,
    option: str,
    own_server: Callable[..., RedisServer],
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("fencedlock._backends.redis.transport.connector._UNCOPIED_SETTINGS", ())
    url = own_server(kind).url
    with fencedlock.Lock("x", client=connect(f"{url}?{option}" if option else url)):
        pass
