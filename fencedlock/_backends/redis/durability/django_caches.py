"""Finds a cache in Django's settings whose ``clear()`` would flush the database of the locks."""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from fencedlock._backends.redis.transport.clients import REDIS_PORT
from fencedlock._backends.redis.transport.connector import Connector, Database

_FLUSHING_MODULES = ("django.core.cache.backends.redis", "django_redis.", "django_valkey.")
"""Where ``clear()`` is defined as ``FLUSHDB``."""

_THIS_HOST = ("localhost", "127.0.0.1", "::1")


def flushing_cache(connector: Connector) -> str | None:
    """Return the alias of a cache that would flush the connector's database, if there is one.

    Host names are not resolved, because a provider can serve many databases at one IP address.
    """
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    ours = set(map(_normalized, connector.databases))
    for alias, cache in settings.CACHES.items():
        # A cache that is never used can have any settings. If Django can't use it, it flushes none.
        with suppress(AttributeError, ImportError, LookupError, TypeError, ValueError):
            if not ours.isdisjoint(map(_normalized, _databases_of(cache))) and _flushes(cache):
                return str(alias)
    return None


def _normalized(database: Database) -> Database:
    host = database.host.lower()
    host = _THIS_HOST[0] if host in _THIS_HOST else host
    return database._replace(host=host, service=database.service.lower())


def _databases_of(cache: Mapping[str, Any]) -> Iterator[Database]:
    """Read the locations of a cache. As in redis-py, the database of a URL overrides an option."""
    locations = cache["LOCATION"]
    options = cache.get("OPTIONS") or {}
    pool_options = options.get("CONNECTION_POOL_KWARGS", options)  # Only Django's own has none.
    for location in re.split("[;,]", locations) if isinstance(locations, str) else locations:
        url = urlsplit(location)
        is_socket = url.scheme == "unix"
        in_path = "" if is_socket else url.path.strip("/")
        number = int(dict(parse_qsl(url.query)).get("db") or in_path or pool_options.get("db", 0))
        host = url.hostname or "localhost"
        if is_socket:
            yield Database(unquote(url.path), 0, number)
        elif sentinels := options.get("SENTINELS"):
            yield from (Database(each[0], int(each[1]), number, host) for each in sentinels)
        else:
            yield Database(host, url.port or REDIS_PORT, number)


def _flushes(cache: Mapping[str, Any]) -> bool:
    module, _, name = cache["BACKEND"].rpartition(".")
    clear = getattr(import_module(module), name).clear
    return bool(clear.__module__.startswith(_FLUSHING_MODULES))
