"""Creates redis-py clients from URLs, for one server, Sentinel, a cluster or a quorum."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from urllib.parse import quote, urlencode

from fencedlock._backends.urls import Address, Host

REDIS_PORT = 6379


SENTINEL_PORT = 26379


_OF_SENTINELS = "sentinel_"
"""The beginning of the options of a URL that are for the connections to sentinels."""


Place = tuple[str, int]


def client_of(
    address: Address, timeout_seconds: float, pool_class: Any = None, **pool_arguments: Any
) -> Any:
    """Return a client of redis-py for a ``redis://``, ``rediss://`` or ``unix://`` URL.

    Raises ConfigurationError if the URL names several hosts, and for anything else in it that
    redis-py does not accept.
    """
    import redis

    if len(address.hosts) > 1:
        raise address.error(
            "names several hosts, and a lock on Redis lives on one server: name one"
        )
    if address.scheme == "unix":
        if any(address.hosts[0]) or not address.path.strip("/"):
            raise address.error("must name a socket, and no host: write unix:///path/to.sock")
    elif not re.fullmatch("/?[0-9]*", address.path):
        raise address.error(
            "must have the number of a database after the host, as in redis://host:6379/0"
        )
    with_tls = address.scheme == "rediss"
    connection_class = redis.SSLConnection if with_tls else redis.Connection
    known = {"max_connections"}
    for cls in connection_class.__mro__[:-1]:  # without object
        known.update(inspect.signature(cls).parameters)
    address.refuse_other_options(known, "it takes those of redis-py's connections")
    if with_tls and address.options.get("ssl_cert_reqs") != "none":
        # By default, redis-py before 6 accepts a certificate for any host name.
        pool_arguments["ssl_check_hostname"] = True
    try:
        login = f"{quote(address.user, safe='')}:{quote(address.password, safe='')}"
        pool = (pool_class or redis.ConnectionPool).from_url(
            f"{address.scheme}://{login}@{address.hosts[0]}{quote(address.path)}"
            f"?{urlencode(address.options)}",
            socket_timeout=timeout_seconds,
            **pool_arguments,
        )
        pool.connection_class(**pool.connection_kwargs)  # raises errors that would come later
    except (TypeError, ValueError, AttributeError, redis.RedisError):
        # The error of redis-py may quote a value.
        options = ", ".join(f"{name}=" for name in address.options) or "none"
        raise address.error(
            f"is refused by redis-py: correct the values of its options, which are {options}"
        ) from None
    return redis.Redis(connection_pool=pool)


def master_of(address: Address, timeout_seconds: float) -> Any:
    """Return a client of redis-py for the master of a ``redis+sentinel://`` URL.

    The user, the password and the options are those of the master. An option of the sentinels
    begins with ``sentinel_``.

    Raises what :func:`client_of` raises.
    """
    from redis import sentinel

    scheme = address.scheme.partition("+")[0]
    service, _, database = address.path.strip("/").partition("/")
    if not service:
        raise address.error(
            "names no service: write redis+sentinel://host1:26379,host2:26379/service/0"
        )
    of_master, of_sentinels = {}, {}
    for name, value in address.options.items():
        if name.startswith(_OF_SENTINELS):
            of_sentinels[name.removeprefix(_OF_SENTINELS)] = value
        else:
            of_master[name] = value
    manager = sentinel.Sentinel([])
    manager.sentinels = [
        client_of(
            Address(
                scheme, (host._replace(port=host.port or SENTINEL_PORT),), "", "", "", of_sentinels
            ),
            timeout_seconds,
        )
        for host in address.hosts
    ]
    return client_of(
        replace(
            address, scheme=scheme, hosts=(Host("", None),), path=f"/{database}", options=of_master
        ),
        timeout_seconds,
        sentinel.SentinelConnectionPool,
        connection_class=(
            sentinel.SentinelManagedSSLConnection
            if scheme == "rediss"
            else sentinel.SentinelManagedConnection
        ),
        service_name=service,
        sentinel_manager=manager,
    )


def nodes_of(
    address: Address, timeout_seconds: float
) -> tuple[list[Place], Callable[[Place], Any]]:
    """Return the nodes of a ``redis+cluster://`` URL, and a function that makes a node's client.

    Raises what :func:`client_of` raises. Only Valkey 9 has other databases than 0 in a cluster.
    """

    def client_at(place: Place) -> Any:
        return servers_of(replace(address, hosts=(Host(*place),)), timeout_seconds)[0]

    places = [(host.name or "localhost", host.port or REDIS_PORT) for host in address.hosts]
    return places, client_at


def nodes_of_client(cluster: Any) -> tuple[list[Place], Callable[[Place], Any]]:
    """Return the same for a ready ``redis.cluster.RedisCluster``, whose settings are used."""
    manager = cluster.nodes_manager
    make = getattr(manager, "create_redis_node", None) or manager.create_valkey_node
    settings = {
        name: value
        for name, value in cluster.get_connection_kwargs().items()
        if not name.endswith("_connect_func")  # which is for reading from replicas
    }
    prepare = getattr(cluster, "user_on_connect_func", None)
    if prepare is not None:
        (name,) = cluster.get_connection_kwargs().keys() - settings.keys()
        settings[name] = lambda connection: (connection.on_connect(), prepare(connection))
    # With dynamic_startup_nodes=False, these are names that stay while addresses change.
    nodes = (*cluster.get_nodes(), *manager.startup_nodes.values())
    places = list(dict.fromkeys((node.host, node.port) for node in nodes))
    return places, lambda place: make(*place, **settings)


def servers_of(address: Address, timeout_seconds: float) -> list[Any]:
    """Return a client for each host of the URL.

    Raises what :func:`client_of` raises.
    """
    scheme = address.scheme.partition("+")[0]
    return [
        client_of(replace(address, scheme=scheme, hosts=(host,)), timeout_seconds)
        for host in address.hosts
    ]
