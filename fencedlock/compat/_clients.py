"""The native clients that bridges use, one for each server that a redis-py client connects to.

A bridge is a drop-in lock that also holds a native fencedlock lock (see ``_bridge.py``). Only
:func:`client_of` changes the cache of clients, under ``_mutex``.
"""

from __future__ import annotations

import hashlib
from typing import Any, Protocol

import redis

from fencedlock._api.client import Client
from fencedlock._api.connecting import connect
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.process import unlock_in_child
from fencedlock.errors import ConfigurationError

_OPTIONS = ("host", "port", "path", "db", "username", "password", "credential_provider", "ssl_")
"""The prefixes of the connection options that identify the server and the user."""

_clients: dict[str, Client] = {}
_mutex = make_mutex()
unlock_in_child(_mutex)


class _BridgeLock(Protocol):
    @property
    def client(self) -> object: ...


def client_of(server: object) -> Client:
    """Return the fencedlock client that bridge locks use for a redis-py client's server.

    Args:
        server: A ``redis.Redis``, ``redis.asyncio.Redis`` or ``redis.RedisCluster``, or the master
            of a blocking ``Sentinel``. A fakeredis client is mapped to ``memory://``.

    Returns:
        A :class:`~fencedlock.Client` with the default settings. The function returns the same
        ``Client`` for all redis-py clients that have the same address.

    Raises:
        ConfigurationError: ``server`` is an asyncio client for a cluster or for Sentinel.
    """
    identity = _identity_of(server)
    with _mutex:
        if identity not in _clients or _clients[identity].closed:
            _clients[identity] = connect(_target_of(server, identity))
        return _clients[identity]


def client_of_bridge(lock: _BridgeLock, server: object) -> Client:
    """Return the native client of a bridge: its ``client`` attribute, or that of its server."""
    if isinstance(lock.client, Client):
        return lock.client
    # A subclass of the original may store its redis-py client in an instance attribute of the same
    # name.
    if lock.client is not None and "client" not in vars(lock):
        raise ConfigurationError(
            f"the client attribute of {type(lock).__name__} must be what fencedlock.connect() "
            f"returns, not a {type(lock.client).__name__}"
        )
    return client_of(server)


def refuse_client(lock: object) -> None:
    """Raise ConfigurationError if a lock that is not a bridge was given a native client."""
    if isinstance(getattr(lock, "client", None), Client):
        raise ConfigurationError(
            f"{type(lock).__name__} has a client attribute, which works only in a bridge lock: "
            "make the class a subclass of BridgeLock or AsyncBridgeLock"
        )


def _identity_of(server: Any) -> str:
    """Return a string that is equal for all redis-py clients of the same server."""
    if hasattr(server, "nodes_manager"):
        nodes = sorted(server.nodes_manager.startup_nodes)
        return repr((nodes, _address_in(server.get_connection_kwargs())))
    pool = server.connection_pool
    address = _address_in(pool.connection_kwargs)
    if hasattr(pool, "sentinel_manager"):
        return repr((pool.sentinel_manager, pool.service_name, address))
    if not _is_fake(pool):
        return repr((pool.connection_class.__name__, address))
    shared = pool.connection_kwargs.get("server")
    location = [address.get(name) for name in ("host", "port", "path")]
    return repr(("fakeredis", id(shared) if shared else location, address.get("db")))


def _target_of(server: Any, identity: str) -> object:
    """Return the argument of ``connect`` for this server."""
    pool: Any = getattr(server, "connection_pool", None)
    if pool is not None and _is_fake(pool):
        return f"memory://fakeredis-{hashlib.sha256(identity.encode()).hexdigest()}"
    if not isinstance(server, (redis.asyncio.Redis, redis.asyncio.RedisCluster)):
        return server
    blocking_class = pool and getattr(redis, pool.connection_class.__name__, None)
    if blocking_class is None or hasattr(pool, "sentinel_manager"):
        raise ConfigurationError(
            "a bridge lock can't get the server's address from this asyncio Redis client: "
            "subclass AsyncBridgeLock, and set client = fencedlock.connect(URL) in the class"
        )
    address = _address_in(pool.connection_kwargs)
    return redis.Redis(connection_pool=redis.ConnectionPool(blocking_class, **address))


def _address_in(options: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name.startswith(_OPTIONS)}


def _is_fake(pool: Any) -> bool:
    packages = {cls.__module__.partition(".")[0] for cls in pool.connection_class.__mro__}
    return "fakeredis" in packages
