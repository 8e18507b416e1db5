"""The functions that make clients: connect, configure, and the default client of a process."""

from __future__ import annotations

import os
import secrets
import signal
import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TypedDict, Unpack

from fencedlock._api.base_client import find_default_client_by, state_of
from fencedlock._api.client import Client, Recipe
from fencedlock._backends.registry import backend_factory
from fencedlock._backends.urls import parsed
from fencedlock._core.backend import BackendSettings
from fencedlock._core.checks import (
    MAX_TTL_SECONDS,
    MIN_TTL_SECONDS,
    checked_namespace,
    checked_seconds,
    refuse_unknown,
)
from fencedlock._errors import ConfigurationError
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.process import unlock_in_child
from fencedlock._runtime.callbacks import Callbacks, LossCallback, RiskCallback, SafetyCallback

URL_VARIABLE = "FENCEDLOCK_URL"

MIN_TIMEOUT_SECONDS = 0.001
MAX_SECONDS = 10 * 365 * 86400
"""The most that any setting in seconds can be: ten years."""

MAX_UNPICKLED = 32
"""The number of clients made for unpickled locks that are kept when no handle uses them."""

_mutex = make_mutex()
unlock_in_child(_mutex)
_default: Client | None = None
_by_origin: weakref.WeakValueDictionary[str, Client] = weakref.WeakValueDictionary()
"""The clients of this process that can be pickled, by origin.

A forked child also finds the clients that it has inherited.
"""
_connected_here: weakref.WeakSet[Client] = weakref.WeakSet()
"""Those of them that were not made by unpickling."""
_unpickled: dict[str, Client] = {}
"""The clients that were made last for unpickled locks, by origin.

They are kept alive so that locks that arrive one after another share one client and its threads.
"""


class Settings(TypedDict, total=False):
    """The keyword arguments of :func:`connect`, which explains them."""

    ttl: float | None
    namespace: str | None
    outage_timeout: float | None
    on_lost: LossCallback | None
    on_at_risk: RiskCallback | None
    on_safe: SafetyCallback | None
    socket_timeout: float | None
    token_memory: float | None
    min_replicas: int | None
    lock_delay: float | None
    quarantine: float | None


def connect(target: Any = None, **settings: Unpack[Settings]) -> Client:
    """Return a client of the lock server at ``target``.

    ``target`` is a URL, or a ready ``redis.Redis``, ``valkey.Valkey`` or ``etcd3.client()`` object,
    or a list of ready Redis clients, which makes a quorum.
    Without it, the URL is that of the variable ``FENCEDLOCK_URL``, and variables such as
    ``FENCEDLOCK_TTL`` give the settings that are not given otherwise. The URLs are:

    - ``redis://host:6379/0``
    - ``rediss://host:6379/0`` (TLS); the certificate must be trusted, and be the host's
    - ``unix:///path/to.sock``
    - ``redis+sentinel://h1:26379,h2:26379/service/0``, the master of a Sentinel service; or
      ``rediss+sentinel://``. A ready ``sentinel.master_for("service")`` does the same.
    - ``redis+cluster://h1:6379,h2:6379``, a Redis Cluster; or ``rediss+cluster://``, or a ready
      ``redis.cluster.RedisCluster``
    - ``redis+quorum://h1:6379,h2:6379,h3:6379/0``, three or more independent Redis servers, of
      which most have to grant a lock; or ``rediss+quorum://``
    - ``embedded://``, a real local server that is started on demand and shared by the processes of
      this host and user
    - ``memory://`` or ``memory://name``, locks inside this process alone, for tests
    - ``etcd://user:password@h1:2379,h2:2379``
    - ``etcds://h1?ca=ca.pem&cert=own.pem&key=own.key`` (TLS); the query is optional

    The query of a redis URL may contain options of redis-py. In user names, passwords and options,
    characters that have a meaning in URLs must be percent-encoded.

    The settings are keyword arguments. None is the same as leaving one out:

    - ``ttl``: the length of a lease in seconds, at least 0.1, and 30 by default. It is how long
      others wait after the process of a holder has died.
    - ``namespace``: the beginning of every key on the server, ``"fencedlock"`` by default.
    - ``outage_timeout``: for how many seconds an ``acquire`` without a timeout waits for a server
      that does not answer. 30 by default.
    - ``on_lost``: is called as ``on_lost(lock, reason)`` when a lease is lost.
    - ``on_at_risk``: is called as ``on_at_risk(lock, remaining)`` when a beat for a held lock was
      not answered. ``remaining`` is the number of seconds until the lease ends. Begin no new work.
    - ``on_safe``: is called as ``on_safe(lock)`` when beats are answered again after that.
      These three are called on background threads, those of one lock one after another.
    - ``socket_timeout``: for how many seconds one request waits for its answer, 5 by default. A
      request about a short lease waits at most 0.3 of that lease.
    - ``token_memory``: for how many seconds at least a Redis server remembers the last token of a
      lock after its last use; 7 days by default, at least 60, and not less than ``ttl``. When a
      name is forgotten, its tokens still rise, because they follow the server's clock, but its
      floor from ``raise_floor`` is forgotten too. All clients of a lock should have the same
      setting. Outside a cluster, a name with fewer than 100 holds is forgotten an hour after a
      plain release, and its tokens still rise. With etcd the setting raises ConfigurationError.
    - ``min_replicas``: a grant or a renewal counts only when so many replicas of the Redis server
      have confirmed it, so that a failover to one of them forgets no lock. Otherwise the call
      raises BackendUnavailableError. 0 by default. All clients of a lock should have the same
      setting.
    - ``lock_delay``: for how many seconds a lock stays closed after a lease that has ended
      without a release. The writes of its holder may still be under way, and not every store can
      check tokens. 0 by default. All clients of a lock should have the same setting. A quorum does
      not have it.
    - ``quarantine``: for how many seconds a server of a quorum does not count after it has
      restarted, because it may have forgotten who holds its locks. By default it is ``ttl``. Give
      all clients the longest ``ttl`` of any lock, because longer leases are refused. 0 turns it
      off, for servers that forget nothing.

    All settings but the three functions may also be given in the query of any URL, as in
    ``redis://host/0?ttl=10&namespace=shop``. An argument takes precedence over the URL.

    The client connects when it is first used. Raises ConfigurationError, before any I/O, if the
    target or a setting is wrong. No error shows a password.
    """
    refuse_unknown("connect", settings, Settings.__annotations__, {})
    if target is not None:
        return _connect(target, settings)
    url = os.environ.get(URL_VARIABLE)
    if not url:
        raise ConfigurationError(
            "no lock server is configured: call fencedlock.configure('redis://host:6379/0'), "
            f"or set the environment variable {URL_VARIABLE}, or pass client= to the lock. For "
            "one host, 'embedded://' starts a local server"
        )
    try:
        return _connect(url, settings, environment=os.environ)
    except ConfigurationError as error:
        raise ConfigurationError(
            f"in the environment ({URL_VARIABLE} and the settings beside it): {error}"
        ) from None


def _connect(
    target: Any,
    given: Mapping[str, Any],
    *,
    origin: str | None = None,
    environment: Mapping[str, str] | None = None,
) -> Client:
    """Do what :func:`connect` does.

    ``environment`` is passed if the URL comes from there. Then it may have the settings too.
    """
    callbacks = Callbacks(*(given.get(name) for name in Callbacks._fields)).checked()
    address = parsed(target) if isinstance(target, str) else None
    settings = {}
    for name, (default, checked) in _SETTINGS.items():
        # What remains in the address are options of the server.
        text = address.options.pop(name, "") if address else ""
        text = text or (environment or {}).get(f"FENCEDLOCK_{name.upper()}", "")
        value = given.get(name)
        if value is None and text:
            value = text if name == "namespace" else _value_of(text)
        settings[name] = default if value is None else checked(name, value)
    recipe = None
    if address is not None:
        recipe = Recipe(
            connect_again,
            str.__str__(target),
            {**settings, **callbacks._asdict()},
            origin or secrets.token_hex(16),
        )
    client = Client(
        backend_factory(
            address or target,
            BackendSettings(
                settings["namespace"],
                settings["socket_timeout"],
                settings["token_memory"],
                settings["ttl"],
                settings["min_replicas"],
                settings["lock_delay"],
                settings["quarantine"],
            ),
        ),
        namespace=settings["namespace"],
        ttl=settings["ttl"],
        outage_timeout=settings["outage_timeout"],
        callbacks=callbacks,
        recipe=recipe,
        takes_over=sys.platform == "linux" and not (settings["lock_delay"] or _is_memory(target)),
    )
    if recipe is not None:
        with _mutex:
            _by_origin[recipe.origin] = client
            if origin is None:
                _connected_here.add(client)
    return client


def _is_memory(target: object) -> bool:
    return isinstance(target, str) and parsed(target).scheme == "memory"


def connect_again(
    url: str, settings: dict[str, Any], origin: str, lock_name: str | None = None
) -> Client:
    """Return the open client of this process that has this origin, or else make it.

    Unpickled locks and clients call it. A lock from another process prefers a client that this
    process has made for the same server, so that it re-enters this process's lock of its name.
    """
    with _mutex:
        client = _by_origin.get(origin)
        if client is None or client.closed:
            if _is_memory(url):
                raise ConfigurationError(
                    "memory:// is for one process: use embedded:// for several"
                )
            client = _connect(url, settings, origin=origin)
            _unpickled.pop(origin, None)
            _unpickled[origin] = client
            while len(_unpickled) > MAX_UNPICKLED:
                del _unpickled[next(iter(_unpickled))]
        if lock_name is None or client in _connected_here:
            return client
        return _own_client_like(client, lock_name)


def _own_client_like(unpickled: Client, lock_name: str) -> Client:
    """Return this process's own client for the locks of an unpickled one, or else that one."""
    if os.environ.get(URL_VARIABLE):
        with suppress(ConfigurationError):
            default_client()  # the locks of this process would make it at their first use
    own = [each for each in _connected_here if not each.closed and _can_replace(each, unpickled)]

    def preference(client: Client) -> tuple[bool, bool]:
        return bool(state_of(client).entries_of(lock_name)), client is _default

    return max([*own, unpickled], key=preference)


def _can_replace(own: Client, unpickled: Client) -> bool:
    """Return True if a client has the same locks as another one, and protects them as well."""
    assert own.recipe is not None
    assert unpickled.recipe is not None
    ours = own.recipe.settings
    theirs = unpickled.recipe.settings
    protections = ("token_memory", "min_replicas", "lock_delay", "quarantine")
    return (
        own.realm == unpickled.realm
        and all(ours[name] == theirs[name] for name in protections)
        and all(ours[name] is not None or theirs[name] is None for name in Callbacks._fields)
    )


def configure(
    target: Any = None, *, exit_on_sigterm: bool = False, **settings: Unpack[Settings]
) -> Client:
    """Make the default client of this process, and return it.

    Locks that are made without ``client=`` use it. The arguments and errors are those of
    :func:`connect`. Locks may be made before, but one that was used keeps its client.

    With ``exit_on_sigterm``, SIGTERM raises SystemExit in the main thread, so that the program ends
    as after Ctrl-C and releases its locks. A handler that the program has installed stays. Raises
    ConfigurationError if this is asked for outside of the main thread.
    """
    refuse_unknown("configure", settings, [*Settings.__annotations__, "exit_on_sigterm"], {})
    client = connect(target, **settings)
    if exit_on_sigterm and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        try:
            signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
        except ValueError:
            raise ConfigurationError("pass exit_on_sigterm in the main thread") from None
    return _become_default(client)


def _become_default(client: Client) -> Client:
    global _default
    with _mutex:
        _default = client
    return client


def default_client() -> Client:
    """Return the client of :func:`configure`, or else make one from ``FENCEDLOCK_URL``.

    Raises ConfigurationError if neither is there. There is no default server, because a forgotten
    setting must not turn one lock for all hosts into one lock on each host.
    """
    with _mutex:
        if _default is not None and not _default.closed:
            return _default
        return _become_default(connect())


find_default_client_by(default_client)


def _value_of(text: str) -> Any:
    """Return the number in a text of the URL or the environment, or else the text itself."""
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            pass
    return text


def _checked_count(name: str, value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise ConfigurationError(f"{name} must be a whole number, 0 or more, not {value!r}")
    return value


def _from(min_seconds: float, max_seconds: float) -> Callable[[str, Any], float]:
    return lambda name, value: checked_seconds(name, value, min_seconds, max_seconds)


_SETTINGS: dict[str, tuple[Any, Callable[[str, Any], Any]]] = {
    "ttl": (30.0, _from(MIN_TTL_SECONDS, MAX_TTL_SECONDS)),
    "namespace": ("fencedlock", lambda _name, value: checked_namespace(value)),
    "outage_timeout": (30.0, _from(MIN_TIMEOUT_SECONDS, MAX_SECONDS)),
    "socket_timeout": (5.0, _from(MIN_TIMEOUT_SECONDS, MAX_SECONDS)),
    "token_memory": (None, _from(60.0, MAX_SECONDS)),
    "min_replicas": (0, _checked_count),
    "lock_delay": (0.0, _from(0.0, MAX_TTL_SECONDS)),
    "quarantine": (None, _from(0.0, MAX_TTL_SECONDS)),
}
"""The default value of each setting, and the function that checks another one."""
