"""Makes a backend from a URL or from a ready client object."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from fencedlock._backends.etcd.connect import settings_of
from fencedlock._backends.redis.clients import (
    client_of,
    master_of,
    nodes_of,
    nodes_of_client,
    servers_of,
)
from fencedlock._backends.urls import Address, Host
from fencedlock._core.backend import Backend, BackendFactory, BackendSettings
from fencedlock._errors import ConfigurationError

if TYPE_CHECKING:
    from fencedlock._backends.etcd.connections import Connections


def backend_factory(target: Any, settings: BackendSettings) -> BackendFactory:
    """Return a function that makes the backend of one client for this target.

    The target is an :class:`Address` or a ready client object.

    Raises ConfigurationError, before any I/O, for an invalid target.
    """
    is_quorum = (
        target.scheme.endswith("+quorum")
        if isinstance(target, Address)
        else isinstance(target, (list, tuple))
    )
    if settings.quarantine_seconds is not None and not is_quorum:
        raise ConfigurationError(
            "quarantine is for a quorum of independent Redis servers, and not for a single one: "
            "leave it out"
        )
    if isinstance(target, Address):
        if target.scheme not in _SCHEMES:
            raise ConfigurationError(
                f"unknown kind of lock server {f'{target.scheme}://'!r}: write one of "
                f"{', '.join(f'{scheme}://' for scheme in _SCHEMES)}; Valkey speaks redis://, too"
            )
        return _SCHEMES[target.scheme](target, settings)
    from fencedlock._backends.etcd.connections import is_ready_client

    if is_ready_client(target):
        return _ready_etcd3_client(target, settings)
    if any((cls.__module__, cls.__name__) in _CLUSTERS for cls in type(target).__mro__):
        remap = getattr(target.nodes_manager, "address_remap", None)
        return _cluster(*nodes_of_client(target), settings, remap)
    if is_quorum:
        return _quorum(target, settings)
    return _ready_client(target, settings)


_CLUSTERS = {("redis.cluster", "RedisCluster"), ("valkey.cluster", "ValkeyCluster")}
"""The classes of ready clients of a cluster. Comparing their names needs no import."""

MIN_SERVERS = 3
"""The least number of servers of a quorum."""


def _redis_url(address: Address, settings: BackendSettings) -> BackendFactory:
    return _ready_client(client_of(address, settings.socket_timeout_seconds), settings)


def _sentinel_url(address: Address, settings: BackendSettings) -> BackendFactory:
    return _ready_client(master_of(address, settings.socket_timeout_seconds), settings)


def _cluster_url(address: Address, settings: BackendSettings) -> BackendFactory:
    return _cluster(*nodes_of(address, settings.socket_timeout_seconds), settings)


def _cluster(
    first: Sequence[tuple[str, int]],
    client_of: Callable[[tuple[str, int]], Any],
    settings: BackendSettings,
    reached_at: Callable[[tuple[str, int]], tuple[str, int]] | None = None,
) -> BackendFactory:
    """Return a function that makes the backend of a cluster.

    ``first`` are some of its nodes, and ``client_of`` makes a ready client of a node.
    """
    from fencedlock._backends.redis.cluster import ClusterBackend, ClusterNodes

    nodes = ClusterNodes(first, client_of, reached_at)
    for place in first:
        nodes.connector_of(place)  # raises ConfigurationError now instead of at the first use
    return partial(ClusterBackend, nodes, settings)


def _quorum_url(address: Address, settings: BackendSettings) -> BackendFactory:
    return _quorum(servers_of(address, settings.socket_timeout_seconds), settings)


def _quorum(clients: Sequence[Any], settings: BackendSettings) -> BackendFactory:
    """Return a function that makes the backend of a quorum of these servers."""
    from fencedlock._backends.redis.connector import Connector
    from fencedlock._backends.redis.quorum.backend import QuorumBackend

    if len(clients) < MIN_SERVERS:
        raise ConfigurationError(
            f"a quorum needs at least {MIN_SERVERS} independent Redis servers, and there "
            f"{'is' if len(clients) == 1 else 'are'} {len(clients)}: with fewer, no server may fail"
        )
    settings.refuse_replicas("a quorum, whose servers confirm each grant themselves")
    if settings.lock_delay_seconds:
        raise QuorumBackend.capabilities.refusal("lock_delay")
    places = [Connector(client).where for client in clients]  # raises ConfigurationError
    if len(set(places)) < len(places):
        (twice, _), *_ = Counter(places).most_common(1)
        raise ConfigurationError(
            f"the servers of a quorum have to be independent, and {twice} is named twice"
        )
    return partial(QuorumBackend, clients, settings)


def _ready_client(client: Any, settings: BackendSettings) -> BackendFactory:
    return partial(_redis_backend, client, settings)


def _embedded(address: Address, settings: BackendSettings) -> BackendFactory:
    if os.name != "posix":
        raise ConfigurationError(
            "embedded:// needs a POSIX system: run a redis-server and use its redis:// URL"
        )
    address.refuse_other_options((), "it takes no options of a server")
    if address.user or address.password or address.hosts != (Host("", None),):
        raise address.error(
            "can name a folder, but no user and no host: write embedded://, or "
            "embedded:///absolute/folder with three slashes"
        )
    settings.refuse_replicas("the embedded server")
    from fencedlock._backends.embedded.server import EmbeddedServer

    url = f"embedded://{quote(address.path)}"
    EmbeddedServer(url)  # raises ConfigurationError now instead of at the first use

    def make(client_id: str) -> Backend:
        server = EmbeddedServer(url)  # a forked child makes one of its own
        return _redis_backend(server.client(), settings, client_id, on_close=server.leave)

    return make


def _memory(address: Address, settings: BackendSettings) -> BackendFactory:
    address.refuse_other_options((), "it has no server")
    settings.refuse_replicas("memory://")
    from fencedlock._backends.memory.backend import MemoryBackend

    return partial(MemoryBackend, f"{address.hosts}{address.path}", settings)


def _redis_backend(
    client: Any,
    settings: BackendSettings,
    client_id: str,
    *,
    on_close: Callable[[], None] = lambda: None,
) -> Backend:
    from fencedlock._backends.redis.backend import RedisBackend
    from fencedlock._backends.redis.connector import Connector
    from fencedlock._backends.redis.sentinels import SentinelConnector

    watched = hasattr(getattr(client, "connection_pool", None), "sentinel_manager")
    connector = SentinelConnector(client) if watched else Connector(client)
    timeout_seconds = min(
        settings.socket_timeout_seconds,
        connector.socket_timeout_seconds or settings.socket_timeout_seconds,
    )
    settings = settings._replace(socket_timeout_seconds=timeout_seconds)
    return RedisBackend(connector, settings, client_id, on_close=on_close)


def _etcd_url(address: Address, settings: BackendSettings) -> BackendFactory:
    of_etcd = settings_of(address)
    from fencedlock._backends.etcd.connections import Connections

    return _etcd_backend(partial(Connections, of_etcd), settings)


def _ready_etcd3_client(client: Any, settings: BackendSettings) -> BackendFactory:
    from fencedlock._backends.etcd.connections import ReadyConnections

    return _etcd_backend(partial(ReadyConnections, client, os.getpid()), settings)


def _etcd_backend(connect: Callable[[], Connections], settings: BackendSettings) -> BackendFactory:
    if settings.token_memory_seconds is not None:
        raise ConfigurationError(
            "token_memory is for Redis: leave it out with etcd, whose tokens are the revision of "
            "the cluster and need no memory for each lock"
        )
    settings.refuse_replicas("etcd, where a majority of the members confirms each grant")
    from fencedlock._backends.etcd.backend import EtcdBackend

    return lambda _client_id: EtcdBackend(connect(), settings)


_SCHEMES: dict[str, Callable[[Address, BackendSettings], BackendFactory]] = {
    "redis": _redis_url,
    "rediss": _redis_url,
    "unix": _redis_url,
    "redis+sentinel": _sentinel_url,
    "rediss+sentinel": _sentinel_url,
    "redis+cluster": _cluster_url,
    "rediss+cluster": _cluster_url,
    "redis+quorum": _quorum_url,
    "rediss+quorum": _quorum_url,
    "etcd": _etcd_url,
    "etcds": _etcd_url,
    "embedded": _embedded,
    "memory": _memory,
}
