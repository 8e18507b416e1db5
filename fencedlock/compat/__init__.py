"""Locks with the interfaces of other libraries, so that a program changes one line to use ours.

These libraries know a holder by a text that it chooses. Here that is the note of its hold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote, unquote_to_bytes

import redis

from fencedlock.client import Client
from fencedlock.clock import now_seconds
from fencedlock.connecting import connect
from fencedlock.core.backend import LockInfo
from fencedlock.core.checks import MIN_TTL_SECONDS
from fencedlock.core.claims import KEPT
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    LockLostError,
    NotOwnedError,
)
from fencedlock.handle import SelfOwned

_ADDRESS = ("host", "port", "path", "db", "username", "password", "credential_provider", "ssl_")
_clients: dict[str, Client] = {}


def client_of(server: Any) -> Client:
    """Return our client for the server of one of redis-py. There is one for each address."""
    pool: Any = getattr(server, "connection_pool", None)
    given = getattr(pool, "connection_kwargs", {})
    address = {key: value for key, value in given.items() if key.startswith(_ADDRESS)}
    watchers = getattr(pool, "sentinel_manager", None)
    kind = "" if pool is None or watchers else pool.connection_class.__name__
    key = repr((kind or (watchers, pool.service_name) if pool else id(server), address))
    if key not in _clients or _clients[key].closed:
        if isinstance(server, (redis.asyncio.Redis, redis.asyncio.RedisCluster)):
            if not hasattr(redis, kind):
                raise ConfigurationError(
                    "for this kind of asyncio client, make a subclass of the lock that has "
                    "client = fencedlock.connect(URL)"
                )
            server = redis.Redis(
                connection_pool=redis.ConnectionPool(getattr(redis, kind), **address)
            )
        _clients[key] = connect(server)
    return _clients[key]


def handle(
    cls: Any, client: Client, name: str, holder: bytes, seconds: float | None, renews: bool
) -> Any:
    """Return a Lock of this class for a holder. Unless it is renewed, it ends after the seconds."""
    ttl = max(seconds, MIN_TTL_SECONDS) if seconds else None
    made = cls(name, client=client, ttl=ttl, max_hold=None if renews else ttl)
    made._handle_owner.note = " " + quote(holder)
    return made


def outlast(lock: SelfOwned, seconds: float | None) -> None:
    """Keep the lock closed for so long from now on, if it is dropped or its program ends.

    Programs take such locks without a release, so that something happens once in that time.
    """
    hold = lock._hold()
    if hold is not None:
        hold.leave_to(KEPT if seconds else "", seconds or 0, now_seconds())


def holder_of(info: LockInfo) -> bytes | None:
    """Return the text of whoever holds the lock."""
    return None if info.holder is None else unquote_to_bytes(info.holder.partition(" ")[2])


def release_for(client: Client, name: str, holder: bytes) -> None:
    """End the hold of another object or process with this text. Raises NotOwnedError."""
    info = client.inspect(name)
    if holder_of(info) != holder or not client.force_release(name, info.token):
        raise NotOwnedError(f"lock {name!r} is not held with this id", lock=name)


@contextmanager
def translated(not_owned: Callable[[str], Exception]) -> Iterator[None]:
    """Raise the errors that the program expects in place of ours."""
    try:
        yield
    except (LockLostError, NotOwnedError) as error:
        raise not_owned(str(error)) from error
    except BackendUnavailableError as error:
        raise redis.ConnectionError(str(error)) from error
    except BackendError as error:
        if "; WRONGPASS: " in str(error) or "; NOAUTH: " in str(error):
            raise redis.AuthenticationError(str(error)) from error
        raise redis.ResponseError(str(error)) from error
