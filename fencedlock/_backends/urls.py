"""Reads the URLs of lock servers: their syntax, and the options of Redis and of etcd.

URLs are not split by ``urllib``, because its errors may quote a password, and because it refuses a
list of hosts that contains an IPv6 address.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlencode

from fencedlock._errors import ConfigurationError

_URL = re.compile(
    # There is no @ after the hosts. A password that is not percent-encoded could end there.
    r"([a-z][a-z0-9+.-]*)://(?:([^/?#]*)@)?([^/?#@]*)(/[^?#@]*)?(?:\?([^#@]*))?",
    re.IGNORECASE,
)
_HOST = re.compile(r"(\[[0-9a-f:.]+(?:%25[\w.~-]+)?\]|[\w.-]*)(?::([0-9]{1,5}))?", re.IGNORECASE)

_INVALID = (
    "this is not a valid URL of a lock server: write it as redis://host:6379/0, with a port from 1 "
    "to 65535, and an IPv6 address in brackets. Percent-encode each of : / ? # @ % & and blanks in "
    "a user name, a password and an option, as urllib.parse.quote(text, safe='') does"
)


class Host(NamedTuple):
    """One host of a URL."""

    name: str
    """An IPv6 address has no brackets here. Empty if the URL names no host."""
    port: int | None

    def __str__(self) -> str:
        name = f"[{quote(self.name, safe=':')}]" if ":" in self.name else self.name
        return name if self.port is None else f"{name}:{self.port}"


@dataclass(frozen=True, slots=True)
class Address:
    """The parts of a URL, decoded."""

    scheme: str
    hosts: tuple[Host, ...]
    """At least one host."""
    path: str
    user: str = field(repr=False)
    password: str = field(repr=False)
    options: dict[str, str] = field(repr=False)
    """The options in the query."""

    @property
    def shown(self) -> str:
        """The URL without its user, password and options. Only the option ``db`` is included."""
        database = self.options.get("db")
        return f"{self._server}{self.path}{f'?db={database}' if database else ''}"

    @property
    def _server(self) -> str:
        return f"{self.scheme}://{','.join(map(str, self.hosts))}"

    def error(self, problem: str) -> ConfigurationError:
        """Return an error about this URL. ``problem`` says what is wrong, and what to do."""
        return ConfigurationError(f"the URL {self._server!r} {problem}")

    def refuse_other_options(self, known: Collection[str], takes: str) -> None:
        """Raise ConfigurationError if the query has an option that is not known.

        ``takes`` says in the error which options the server has.
        """
        for name in self.options:
            if name not in known:
                # Another text may be the end of a password that is not percent-encoded.
                shown = f" {name}=" if re.fullmatch("[a-z_]+", name) else ""
                raise self.error(
                    f"has the unknown option{shown} in its query: {takes}, besides the settings of "
                    "fencedlock.connect() such as ttl="
                )


def parsed(url: str) -> Address:
    """Return the parts of a URL. White space around it is ignored.

    Raises ConfigurationError if the URL is not valid. The error does not quote it.
    """
    found = _URL.fullmatch(url.strip())
    if found is None:
        raise ConfigurationError(_INVALID)
    scheme, login, hosts, path, query = found.groups("")
    user, _, password = login.partition(":")
    return Address(
        scheme.lower(),
        tuple(map(_host, hosts.split(","))),
        unquote(path),
        unquote(user),
        unquote(password),
        dict(parse_qsl(query, keep_blank_values=True)),
    )


def _host(text: str) -> Host:
    found = _HOST.fullmatch(text)
    if found is None or not 0 < int(found[2] or 1) < 2**16:
        raise ConfigurationError(_INVALID)
    return Host(unquote(found[1].strip("[]")), int(found[2]) if found[2] else None)


def without_password(url: str) -> str:
    """Return the part of a valid URL that may be shown."""
    return parsed(url).shown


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


ETCD_PORT = 2379

_FILES = ("ca", "cert", "key")


@dataclass(frozen=True, slots=True)
class Settings:
    """The addresses of an etcd cluster, and the credentials to use there."""

    endpoints: tuple[str, ...]
    """The endpoints, each as ``host:port``."""
    tls: bool = False
    ca: str | None = None
    """The file of the authorities that sign the servers' certificates. None means those of the
    system.
    """
    cert: str | None = None
    """The file of this client's own certificate, for mutual TLS."""
    key: str | None = None
    """The file of the private key of ``cert``."""
    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)


def settings_of(address: Address) -> Settings:
    """Return the settings in an ``etcd://`` or ``etcds://`` URL.

    Examples are ``etcd://user:password@host:2379,host2:2379`` and
    ``etcds://host?ca=file&cert=file&key=file``. Raises ConfigurationError if they are invalid, and
    if the packages for etcd are not installed.
    """
    if not (find_spec("grpc") and find_spec("google") and find_spec("google.protobuf")):
        raise ConfigurationError("etcd needs grpcio and protobuf: pip install 'fencedlock[etcd]'")
    if not all(host.name for host in address.hosts):
        raise address.error(f"lacks a host: name each as host:{ETCD_PORT}, separated by commas")
    if address.path.strip("/"):
        raise address.error("has a path, and an etcd URL has none: keys begin with the namespace")
    if bool(address.user) != bool(address.password):
        raise address.error(
            "must name a user and a password, as etcd://user:password@host, or neither"
        )
    tls = address.scheme == "etcds"
    address.refuse_other_options(
        _FILES if tls else (), "etcds:// takes ca=, cert= and key=, a file each"
    )
    files = address.options
    if ("cert" in files) != ("key" in files):
        raise address.error("must have both cert= and key= for mutual TLS")
    for name, path in files.items():
        if not Path(path).is_file():
            raise address.error(f"has {name}= in its query, which names no file that can be seen")
    endpoints = tuple(str(host._replace(port=host.port or ETCD_PORT)) for host in address.hosts)
    return Settings(
        endpoints, tls, user=address.user or None, password=address.password or None, **files
    )
