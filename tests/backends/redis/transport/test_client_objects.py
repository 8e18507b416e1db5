"""``connect()`` with redis-py and valkey-py client objects, URL options and namespaces."""

import pickle
import threading
from collections.abc import Callable
from typing import Any

import pytest
import redis
import redis.asyncio
import redis.backoff
import redis.retry
import valkey

import fencedlock
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

CLIENTS: dict[str, Callable[[RedisServer], Any]] = {
    "plain": lambda server: redis.Redis(port=server.port),
    "decoding": lambda server: redis.Redis(port=server.port, decode_responses=True),
    "RESP2": lambda server: redis.Redis(port=server.port, protocol=2),
    "RESP3": lambda server: redis.Redis(port=server.port, protocol=3, decode_responses=True),
    "retrying": lambda server: redis.Redis(
        port=server.port, retry=redis.retry.Retry(redis.backoff.ConstantBackoff(1), 5)
    ),
    "no timeout": lambda server: redis.Redis(
        port=server.port, socket_timeout=None, health_check_interval=1
    ),
    "pool of one": lambda server: redis.Redis(
        connection_pool=redis.BlockingConnectionPool(port=server.port, max_connections=1, timeout=1)
    ),
    "unix socket": lambda server: redis.Redis(unix_socket_path=server.socket, db=1),
    "latin-1": lambda server: redis.Redis(
        port=server.port, encoding="latin-1", decode_responses=True
    ),
    "single connection": lambda server: redis.Redis(
        port=server.port, single_connection_client=True
    ),
    "valkey": lambda server: valkey.Valkey(port=server.port),
    "valkey RESP3": lambda server: valkey.Valkey(
        port=server.port, protocol=3, decode_responses=True
    ),
}


@pytest.mark.parametrize("kind", CLIENTS)
def test_locks_work_with_each_client_configuration(
    kind: str, server: RedisServer, connect: Connect, name: str
) -> None:
    ready = CLIENTS[kind](server)
    client = connect(ready, ttl=5)
    lock = fencedlock.FairLock(f"{name}/ü", client=client)
    tokens = []
    with lock as token, lock:
        assert lock.info().depth == 2
        waiter = threading.Thread(
            target=lambda: tokens.append(visit(fencedlock.FairLock(lock.name, client=client)))
        )
        waiter.start()
        eventually(lambda: lock.info().waiters)
        lock.renew()
    waiter.join(10)
    assert tokens[0] > token
    assert [info.name for info in client.locks(name)] == []
    assert ready.ping()  # the user's client still works
    ready.close()
    ready.connection_pool.disconnect()  # close() does not disconnect a pool that was passed in


def test_an_asyncio_client_is_refused() -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="a synchronous client"):
        fencedlock.connect(redis.asyncio.Redis())


@pytest.mark.parametrize("target", [42, object(), b"redis://localhost"])
def test_connect_rejects_a_target_that_is_not_a_url_or_client(target: object) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="pass a URL or a synchronous client"):
        fencedlock.connect(target)


def test_the_database_and_options_of_a_url_are_used(
    server: RedisServer, connect: Connect, name: str
) -> None:
    client = connect(f"redis://127.0.0.1:{server.port}/3?client_name=billing&socket_timeout=1")
    with fencedlock.RLock(name, client=client), redis.Redis(port=server.port, db=3) as raw:
        assert raw.exists(f"fencedlock:{{{name}}}")
        assert "billing" in {connection["name"] for connection in raw.client_list()}
    unix = connect(f"unix://{server.socket}?db=3")
    assert unix.inspect(name).locked is False


def test_locks_in_different_namespaces_are_independent(
    server: RedisServer, connect: Connect, name: str
) -> None:
    one, two = connect(server.url), connect(server.url, namespace="other")
    with fencedlock.RLock(name, client=one), fencedlock.RLock(name, client=two):
        assert [info.name for info in two.locks(name)] == [name]


def test_a_lock_that_uses_a_client_object_cannot_be_pickled(
    server: RedisServer, connect: Connect, name: str
) -> None:
    with (
        redis.Redis(port=server.port) as ready,
        pytest.raises(TypeError, match="pass a URL"),
    ):
        pickle.dumps(fencedlock.RLock(name, client=connect(ready)))
