"""The default client of a process, and how a worker inherits it from its parent."""

from __future__ import annotations

import multiprocessing
import os
import secrets
import signal
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, TypedDict, Unpack

from fencedlock._api import django_tests
from fencedlock._api.client import Client, Recipe, realm_of, recipe_of, state_of
from fencedlock._api.django_tests import (
    close_with_test_databases,
    inherit_databases,
)
from fencedlock._api.parent_settings import (
    IMPLICIT_SITE,
    Call,
    ParentSettings,
    cannot_inherit,
    current_call,
    other_locks,
)
from fencedlock._backends.postgresql import django
from fencedlock._backends.registry import backend_factory, place_of
from fencedlock._backends.url_objects import unwrapped
from fencedlock._backends.urls import parsed
from fencedlock._core.backend import BackendSettings
from fencedlock._core.checks import (
    MAX_TTL_SECONDS,
    MIN_TTL_SECONDS,
    checked_namespace,
    checked_seconds,
    refuse_unknown,
)
from fencedlock._core.passwords import Password
from fencedlock._core.wording import for_several_processes
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.log import logger
from fencedlock._platform.process import (
    SHUTDOWN_SIGNALS,
    finalizing_error,
    in_child,
    reset_if_forked,
    unlock_in_child,
)
from fencedlock._platform.workers import (
    is_isolated_interpreter,
    is_starting_by_forkserver,
    is_worker,
    send_to_workers,
)
from fencedlock._runtime.callbacks import Callbacks, LossCallback, RiskCallback, SafetyCallback
from fencedlock._runtime.statistics import Statistics
from fencedlock.errors import ConfigurationError

URL_VARIABLE = "FENCEDLOCK_URL"
NAMESPACE_VARIABLE = "FENCEDLOCK_NAMESPACE"
DEFAULT_NAMESPACE = "fencedlock"

MIN_TIMEOUT_SECONDS = 0.001
MAX_SECONDS = 10 * 365 * 86400
"""The most that any setting in seconds can be: ten years."""

MAX_CONNECTIONS = 100
"""The highest value of ``max_connections``."""

MAX_UNPICKLED = 32
"""The number of clients made for unpickled locks that are kept when no handle uses them."""

mutex = make_mutex()
"""Guards the changes of the variables below and those of ``default.py``, for all threads.

It must be reentrant: :func:`default_client` and :func:`unpickle_client` hold it while they create a
client, which takes it again to register that client.
"""
unlock_in_child(mutex)
_default: Client | None = None
_reconnect: Callable[[], Client] | None = None
"""Repeats the last call of :func:`configure`. None if there was no such call."""
_sites: dict[str, Callable[[], Client]] = {}
"""The value that ``_reconnect`` got from the last call of :func:`configure` at each site."""
_parent_settings: ParentSettings | None = None
"""The default client of the parent, if this is a worker. See also ``_has_forked_default``."""
_has_forked_default = False
"""True in a forked child until its first :func:`configure`, which sets ``_parent_settings``."""
_has_asked = False
"""True if this worker has called :func:`configure` after it had started, and not by an import."""
_followers: list[Callable[[Client], None]] = []
"""The functions to call with a client before it becomes the default client."""
_by_origin: weakref.WeakValueDictionary[str, Client] = weakref.WeakValueDictionary()
"""The clients of this process that can be pickled, by origin.

A forked child also finds the clients that it has inherited.
"""
_connected_here: weakref.WeakSet[Client] = weakref.WeakSet()
"""The clients in ``_by_origin`` that were not created by unpickling."""
_unpickled: dict[str, Client] = {}
"""The clients that were made last for unpickled locks, by origin.

They are kept alive so that locks that arrive one after another share one client and its threads.
"""


class Settings(TypedDict, total=False):
    """The keyword arguments of :func:`connect`, which explains them."""

    ttl: float | timedelta | None
    namespace: str | None
    outage_timeout: float | timedelta | None
    on_lost: LossCallback | None
    on_at_risk: RiskCallback | None
    on_safe: SafetyCallback | None
    socket_timeout: float | timedelta | None
    token_memory: float | timedelta | None
    min_replicas: int | None
    lock_delay: float | timedelta | None
    quarantine: float | timedelta | None
    max_connections: int | None
    password: str | Callable[[], str] | None


def connect(target: Any = None, **settings: Unpack[Settings]) -> Client:
    """Create a client of a lock server.

    The client does not connect until it is first used. To make it the default for all locks, call
    :func:`configure` instead.

    The scheme of the URL selects the kind of :term:`lock server`:

    - ``redis://host:6379/0`` or ``unix:///path/to.sock``: a single Redis or Valkey server.
    - ``redis+sentinel://h1:26379,h2:26379/service/0``: Redis Sentinel.
    - ``redis+cluster://h1:6379,h2:6379``: Redis Cluster.
    - ``redis+quorum://h1:6379,h2:6379,h3:6379/0``: a :term:`quorum` of three or more independent
      Redis servers.
    - ``etcd://h1:2379,h2:2379``: an etcd cluster.
    - ``postgresql://user@host:5432/database``: a PostgreSQL database. The URL can have any
      connection parameter of libpq. See :doc:`/deployment/postgresql`.
    - ``django://`` or ``django://alias``: a PostgreSQL database in Django's ``DATABASES``, or its
      test database while tests run. See :doc:`/howto/django`.
    - ``embedded://``: a local server that starts on demand. The current user's processes on this
      host share it.
    - ``memory://`` or ``memory://name``: locks within this process only, for tests.

    For TLS, write ``rediss`` instead of ``redis``, or ``etcds`` instead of ``etcd``. On
    PostgreSQL, add ``?sslmode=verify-full``. You can also write ``valkey`` instead of ``redis``,
    with either server. Percent-encode special characters in user names, passwords and options.

    Every setting except the functions can also go in the URL, as in
    ``redis://host/0?ttl=10&namespace=shop``. A keyword argument overrides the URL, unless its value
    is None. See :doc:`/reference/settings` for all URL options and environment variables.

    Args:
        target: A URL. It can be a string, a ``URL`` of SQLAlchemy such as ``engine.url``, or a
            pydantic type such as ``PostgresDsn``, ``RedisDsn`` or ``SecretStr``. You can also pass
            one of these existing client objects:

            - a ``redis.Redis``, ``valkey.Valkey`` or ``redis.cluster.RedisCluster``
            - the result of ``sentinel.master_for("service")``
            - the result of ``etcd3.client()``
            - a list of Redis clients, which form a quorum

            Defaults to the URL in the environment variable ``FENCEDLOCK_URL``.
        **settings: The keyword arguments below.

    Keyword Args:
        ttl: The default length of a :term:`lease` in seconds or as a ``timedelta``, at least 0.1.
            If a holder's process dies, others wait at most this long. Defaults to 30.
        namespace: The prefix of every key on the server. Defaults to the environment variable
            ``FENCEDLOCK_NAMESPACE``, or else to ``"fencedlock"``.
        outage_timeout: How long a call waits for a server that refuses connections or is silent, in
            seconds or as a ``timedelta``. Defaults to 30. It applies even if the call has a longer
            timeout, but does not limit the wait for a busy lock. See :ref:`server-outage`. If the
            client has never reached the server and the connection is refused, the call fails at
            once, because the URL is probably wrong.
        on_lost: Called as ``on_lost(lock, reason)`` when a lease is lost, unless the lock has an
            ``on_lost`` of its own. Defaults to None.

            All three callbacks receive the object that acquired the lock: a lock, a
            :class:`Permit` or a :class:`Term`. Use its ``name`` to tell the locks apart. If that
            object has been garbage-collected, they receive a stand-in that has only ``name``.
            Callbacks run on background threads, and the callbacks of one lock run in the order of
            their events.
        on_at_risk: Called as ``on_at_risk(lock, remaining)`` when the renewal of any lock of this
            client fails. The lease expires in ``remaining`` seconds unless a retry succeeds, so do
            not start new work. Either ``on_safe`` or ``on_lost`` is always called afterwards, even
            if you release the lock first. Defaults to None.
        on_safe: Called as ``on_safe(lock)`` when that lease is no longer at risk. Defaults to None.
        socket_timeout: How long one request waits for its response, in seconds or as a
            ``timedelta``. Defaults to 5. A request for a lock never waits longer than 30% of that
            lock's lease.
        token_memory: How long Redis remembers that an unused lock was abandoned, or that
            :meth:`Client.raise_floor` has raised its tokens, in seconds or as a ``timedelta``. Must
            be at least 60, and at least ``ttl`` plus ``lock_delay``. Defaults to 7 days. Not
            supported on etcd or PostgreSQL. Use the same value in all clients.

            A lock that was released normally is forgotten after a minute, and its next token is
            still higher. Redis Cluster forgets it after ten minutes, or after ``token_memory`` if
            you set that to more. There, the next token is higher unless a clock was set back by
            more than that time.
        min_replicas: The number of Redis replicas that must confirm each acquisition and renewal. A
            failover to one of those replicas then loses no lock. If too few replicas confirm, the
            call raises :class:`BackendUnavailableError`. Defaults to 0. Use the same value in all
            clients.
        lock_delay: How long a lock stays unavailable after its holder has lost it instead of
            releasing it, in seconds or as a ``timedelta``. The delay gives the old holder's last
            writes time to finish, which helps if your resource cannot check tokens. Defaults to 0.
            Not supported with a quorum of Redis servers. Use the same value in all clients.
        quarantine: How long a quorum ignores one of its servers after that server restarts, in
            seconds or as a ``timedelta``. A restarted server may have forgotten who holds the
            locks, so it must not vote until the leases from before the restart have expired. For
            the same reason, a lease longer than the quarantine is rejected. Give every client a
            quarantine of at least the longest ``ttl`` that any client uses. Defaults to ``ttl``. 0
            disables the quarantine, which is safe only for servers that never lose data.
        max_connections: The most connections that the client keeps to PostgreSQL, at least 2.
            Defaults to 3: one for requests, one for notifications, and one that is opened only if a
            slow request holds up a renewal. Each further connection lets one more request run
            concurrently. With 2, waiters poll. Not supported on other servers. See
            :ref:`postgresql-connections`.
        password: The password, or a function without arguments that returns it. Use a function for
            passwords that expire, such as IAM tokens. It is called in a background thread for each
            new connection, or on etcd for each login. Overrides the password in the URL, and needs
            a Redis, etcd or PostgreSQL URL. Defaults to None. See :ref:`expiring-passwords`.

    Returns:
        A new client.

    Raises:
        ConfigurationError: The target, a setting or an environment variable is invalid, or there is
            neither a target nor ``FENCEDLOCK_URL``. The message never contains a password.
        TypeError: A keyword argument is unknown.

    Example:
        >>> client = fencedlock.connect("memory://", namespace="shop")
        >>> with fencedlock.RLock("orders/42", client=client):
        ...     print("acquired")
        acquired
        >>> client.close()
    """
    refuse_unknown("connect", settings, Settings.__annotations__, {})
    return client_factory(target, settings)()


def client_factory(target: Any, settings: Settings) -> Callable[[], Client]:
    """Return a function that does the work of :func:`connect`, and that can be called again.

    The environment is read now, because a later change must not move the locks.
    """
    if sys.is_finalizing():
        raise finalizing_error()
    target = _url_from_environment() if target is None else unwrapped(target)
    if isinstance(target, str) and target and target == os.environ.get(URL_VARIABLE):
        return partial(_connect_to_environment, target, settings, default_namespace())
    return partial(_connect, target, settings, default_namespace())


def _url_from_environment() -> str:
    url = os.environ.get(URL_VARIABLE)
    if not url and is_worker():
        raise ConfigurationError(
            "no lock server is configured in this worker: call fencedlock.configure(url) before "
            f"the parent starts its workers, or in each worker, or set {URL_VARIABLE}"
        )
    if not url:
        local = "memory://" if sys.platform == "win32" else "embedded://"
        raise ConfigurationError(
            "no lock server is configured: call fencedlock.configure('redis://host:6379/0') or set "
            f"the environment variable {URL_VARIABLE}. To try fencedlock without installing a "
            f"server, use the URL {local!r}"
        )
    return url


def default_namespace() -> str:
    """Return the namespace for code that has not chosen one, or raise ConfigurationError."""
    try:
        return checked_namespace(os.environ.get(NAMESPACE_VARIABLE) or DEFAULT_NAMESPACE)
    except ConfigurationError as error:
        raise ConfigurationError(f"{NAMESPACE_VARIABLE} is invalid: {error}") from None


def _connect_to_environment(url: str, given: Settings, namespace: str) -> Client:
    try:
        return _connect(url, given, namespace)
    except ConfigurationError as error:
        raise ConfigurationError(f"can't use {URL_VARIABLE}: {error}") from None


def _connect(
    target: Any, given: Mapping[str, Any], namespace: str, *, origin: str | None = None
) -> Client:
    """Implement :func:`connect`.

    ``namespace`` applies if neither the arguments nor the URL have one.
    ``origin`` is passed if the client is being unpickled.
    """
    callbacks = Callbacks(*(given.get(name) for name in Callbacks._fields)).checked()
    address = parsed(target) if isinstance(target, str) else None
    settings = resolved_settings(given, {} if address is None else address.options, namespace)
    password = given.get("password")
    recipe = None
    if address is not None:
        recipe = Recipe(
            unpickle_client,
            target,
            {**settings, **callbacks._asdict(), "password": password},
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
                settings["max_connections"],
                None if password in (None, "") else Password(password),
            ),
        ),
        namespace=settings["namespace"],
        ttl=settings["ttl"],
        outage_timeout=settings["outage_timeout"],
        callbacks=callbacks,
        recipe=recipe,
        place=place_of(target) if address is None else "",
        takes_over=sys.platform == "linux" and not (settings["lock_delay"] or _is_memory(target)),
    )
    if address is not None and address.scheme == "django":
        close_with_test_databases(client)
    if recipe is not None:
        with mutex:
            _by_origin[recipe.origin] = client
            if origin is None:
                _connected_here.add(client)
    return client


def _is_memory(target: object) -> bool:
    return isinstance(target, str) and parsed(target).scheme == "memory"


def unpickle_client(url: str, settings: dict[str, Any], origin: str) -> Client:
    """Return the open client that has this origin, or create it.

    Stored pickles depend on the name and the arguments of this function.
    """
    with mutex:
        client = _by_origin.get(origin)
        if client is None or client.closed:
            # A worker gets its error when it uses the lock. An error here would make a Pool hang.
            if _is_memory(url) and not is_worker():
                raise ConfigurationError(
                    "a memory:// lock or client can't be passed to another process: use "
                    f"{for_several_processes()}"
                )
            client = _connect(url, settings, DEFAULT_NAMESPACE, origin=origin)
            _unpickled.pop(origin, None)
            _unpickled[origin] = client
            while len(_unpickled) > MAX_UNPICKLED:
                del _unpickled[next(iter(_unpickled))]
        return client


def adopt(client: Client) -> None:
    """Count an unpickled client among those that this process has created itself."""
    with mutex:
        _connected_here.add(client)


def own_clients() -> list[Client]:
    """Return the clients that this process has created from a URL, and not by unpickling."""
    with mutex:
        return list(_connected_here)


class ClientForLock:
    """Stands for the client in the pickle of a lock, and is unpickled as the client to use."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name

    def __reduce__(self) -> tuple[Any, ...]:
        _, arguments = self._client.__reduce__()
        return unpickle_client_of_lock, (*arguments, self._name)


def unpickle_client_of_lock(url: str, settings: dict[str, Any], origin: str, name: str) -> Client:
    """Return the client for a lock that is being unpickled.

    Stored pickles depend on the name and the arguments of this function.

    A lock from another process prefers a client that this process has created for the same server,
    so that it is reentrant with this process's own lock of the same name.
    """
    with mutex:
        client = unpickle_client(url, settings, origin)
        return client if client in own_clients() else _own_client_like(client, name)


def _own_client_like(unpickled: Client, lock_name: str) -> Client:
    """Return the best of this process's own clients for an unpickled lock, or ``unpickled``."""
    with suppress(ConfigurationError):
        default_client()  # the locks of this process would make it at their next use
    own = [each for each in own_clients() if not each.closed and _can_replace(each, unpickled)]

    def preference(client: Client) -> tuple[bool, bool]:
        return bool(state_of(client).entries_of(lock_name)), client is existing_default_client()

    return max([*own, unpickled], key=preference)


def _can_replace(own: Client, unpickled: Client) -> bool:
    """Return True if a client has the same locks as another one, and protects them as well."""
    ours = recipe_of(own).settings
    theirs = recipe_of(unpickled).settings
    protections = ("token_memory", "min_replicas", "lock_delay", "quarantine")
    return (
        realm_of(own) == realm_of(unpickled)
        and all(ours[name] == theirs[name] for name in protections)
        and all(ours[name] is not None or theirs[name] is None for name in Callbacks._fields)
    )


def configure(
    target: Any = None, *, exit_on_sigterm: bool = False, **settings: Unpack[Settings]
) -> Client:
    """Create a client and make it the default client of this process.

    Locks that are created without ``client=`` use the default client. You can create locks before
    you call this function, for example at import time.

    If you call this function again, those locks move to the new client and use its settings. A lock
    that this process holds or waits for stays with the previous client until it is no longer in
    use. The previous client is not closed. See :ref:`changing-the-default-client`.

    Worker processes that you start afterwards inherit these settings, with every start method of
    ``multiprocessing``. If a worker's imports repeat one of your earlier calls, that call does not
    change the worker's default client. If they select another server, database or namespace in any
    other way, the worker's locks raise :class:`ConfigurationError`. To give a worker other locks,
    call this function in its initializer or in a task. See :doc:`/howto/process-pools`.

    Args:
        target: The server's URL, or an existing Redis or etcd client. See :func:`connect`. Defaults
            to the URL in the environment variable ``FENCEDLOCK_URL``.
        exit_on_sigterm: If True, SIGTERM raises ``SystemExit`` in the main thread, so that the
            program exits normally and releases its locks. On Windows, Ctrl-Break does the same. An
            existing signal handler is not replaced. Defaults to False.
        **settings: Any keyword argument of :func:`connect`, such as ``ttl`` or ``namespace``.

    Returns:
        The new default client.

    Raises:
        ConfigurationError: The target or a setting is invalid, or ``exit_on_sigterm=True`` was
            passed outside the main thread.
        TypeError: A keyword argument is unknown.

    Example:
        >>> client = fencedlock.configure("memory://", ttl=10)
        >>> fencedlock.default_client() is client
        True
    """
    refuse_unknown("configure", settings, [*Settings.__annotations__, "exit_on_sigterm"], {})
    reconnect = client_factory(target, settings)
    client = reconnect()
    if exit_on_sigterm:
        _exit_on_shutdown_signals()
    call = current_call()
    if not _may_become_default(client, call):
        return client
    _warn_about_running_workers(client)
    with mutex:
        _sites[call.site] = reconnect
        return become_default(client, reconnect)


def _may_become_default(client: Client, call: Call) -> bool:
    """Apply the rule that a worker gets other locks than its parent only if it asks for them."""
    global _parent_settings, _has_forked_default, _has_asked
    reset_if_forked()
    with mutex:
        if _has_forked_default:
            _parent_settings = _default_settings()
            _has_forked_default = False
        if call.is_by_import:
            return not _has_asked and not _defer_to_parent(client, call.site)
        _has_asked = is_worker()
        django.allow_other_databases()
        return True


def _warn_about_running_workers(new: Client) -> None:
    """Log a warning if workers have started with other locks than those of a new default client."""
    if not multiprocessing.active_children():
        return
    try:
        old = default_client()
    except ConfigurationError:
        return  # The workers get this error too.
    if realm_of(old) != realm_of(new):
        logger.warning(
            "configure() has changed the lock server or the namespace, but the worker processes "
            "that are already running keep the old one, and do not share locks with this process: "
            "call configure() before you start them"
        )


def _exit_on_shutdown_signals() -> None:
    for number in SHUTDOWN_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            try:
                signal.signal(number, lambda received, _frame: sys.exit(128 + received))
            except ValueError:
                raise ConfigurationError(
                    "exit_on_sigterm works only in the main thread: move the call that passes it "
                    "to the main thread"
                ) from None


def become_default(client: Client, reconnect: Callable[[], Client] | None) -> Client:
    global _default, _reconnect
    with mutex:
        for follow in _followers:
            follow(client)
        _reconnect = reconnect
        _default = client
    send_to_workers(_Inheritance())  # again, for the packages that were imported after this one
    return client


def default_client() -> Client:
    """Return the client that locks use when they are created without ``client=``.

    Returns:
        The client from the most recent call of :func:`configure`. If that client was closed, a new
        default client is created with the same target and settings. If :func:`configure` was never
        called, a :doc:`worker process </howto/process-pools>` uses the settings of its parent's
        default client. Otherwise the client is created from ``FENCEDLOCK_URL``.

    Raises:
        ConfigurationError: :func:`configure` was never called, and ``FENCEDLOCK_URL`` is not set.
            The library never falls back to a local server, because each host would then silently
            get its own separate locks.
        ConfigurationError: This is a worker that can't inherit the settings of its parent, or whose
            imports or environment select other locks than its parent's.
    """
    if django_tests.has_clients:
        django_tests.close_outdated_clients()
    client = _default
    if client is not None and not client.closed:
        return client  # without the mutex, because every outermost acquisition comes here
    if sys.is_finalizing():
        raise finalizing_error()
    with mutex:
        if _default is not None and not _default.closed:
            return _default
        return become_default((_reconnect or _connect_unconfigured)(), _reconnect)


def existing_default_client() -> Client | None:
    """Return the default client, which may be closed, without creating one."""
    return _default


def _connect_unconfigured() -> Client:
    """Create the default client of a process that has not called :func:`configure`."""
    if is_isolated_interpreter():
        raise cannot_inherit("it runs in a subinterpreter")
    if _parent_settings is None:
        return connect()
    recipe = _parent_settings.recipe()
    # As in a forked child, the parent's client is this client when it arrives in a pickle.
    client = unpickle_client(recipe.url, recipe.settings, recipe.origin)
    if realm_of(client) != _parent_settings.realm:
        raise other_locks("its environment", realm_of(client), _parent_settings.realm)
    adopt(client)
    return client


class _Inheritance:
    """Is pickled whenever a worker starts, and calls :func:`_inherit` when it is unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        variables = _our_variables() if is_starting_by_forkserver() else None
        settings = _default_settings()
        databases = django.databases_for_workers()
        if settings is None and not variables and databases is None:
            return object, ()  # The worker need not import fencedlock.
        return _inherit, (settings, variables, databases)


def _inherit(
    settings: ParentSettings | None,
    variables: dict[str, str] | None,
    databases: django.Databases | None,
) -> _Inheritance:
    """Give a new worker the settings that it would have had after a fork.

    Args:
        settings: The parent's default client.
        variables: The parent's environment variables, if the worker's may be out of date. A fork
            server keeps the environment that the parent had when it started its first worker.
        databases: What ``django://`` stands for in the parent.

    Returns:
        The object to send to this worker's own workers.
    """
    global _parent_settings, _has_forked_default, _has_asked
    if variables is not None:
        for name in _our_variables().keys() - variables.keys():
            del os.environ[name]
        os.environ.update(variables)
    with mutex:
        site = _default_site()  # The import of the main module may have created a default client.
        _parent_settings = settings
        _has_forked_default = False  # A fork server is not the parent.
        _has_asked = False
        if _default is not None and _defer_to_parent(_default, site):
            _forget_default()
    inherit_databases(databases)
    return _Inheritance()


def _note_fork() -> None:
    global _has_forked_default, _has_asked
    _has_forked_default = _default is not None
    _has_asked = False


def _forget_default() -> None:
    global _default, _reconnect
    _reconnect = None
    _default = None


def _defer_to_parent(client: Client, site: str) -> bool:
    """Return True if the parent's settings overrule a client that a worker's import has created."""
    global _parent_settings
    with mutex:
        if _parent_settings is None:
            return False
        if site in _parent_settings.superseded:
            return True
        if realm_of(client) == _parent_settings.realm:
            return False
        # Neither client is safe to use. The namespace may be random, or the file may have been
        # edited to get away from the parent's server.
        _parent_settings = _parent_settings.contradicted_by(client, site)
        _forget_default()
        return True


def _our_variables() -> dict[str, str]:
    return {name: text for name, text in os.environ.items() if name.startswith("FENCEDLOCK_")}


def _default_settings() -> ParentSettings | None:
    """Describe the default client without creating it. None if the environment will decide."""
    with mutex:
        client = _chosen_default()
        if client is None:
            return _parent_settings
        sites = [IMPLICIT_SITE, *_sites]
        if _parent_settings is not None:
            sites += [_parent_settings.site, *_parent_settings.superseded]
        return ParentSettings.of(client, _default_site(), sites)


def _default_site() -> str:
    """Return the site at which the default client was configured, or "" if that is unknown."""
    if _reconnect is None:
        return IMPLICIT_SITE if _parent_settings is None else _parent_settings.site
    sites = {reconnect: site for site, reconnect in _sites.items()}
    return sites.get(_reconnect, "")


def _chosen_default() -> Client | None:
    """Return the default client, unless it is closed and its successor may have other settings."""
    client = _default
    return None if client is None or (client.closed and _reconnect is None) else client


send_to_workers(_Inheritance())
in_child("clients", _note_fork)


def follow_statistics(
    client: Client | None, groups: Iterable[str], use: Callable[[Statistics], object]
) -> None:
    """Call ``use`` with the statistics of a client, or else once with those of each default client.

    Raises:
        ConfigurationError: The statistics were already enabled with different groups.
    """
    if client is not None:
        use(client.statistics(groups))
        return
    with mutex:
        first = default_client().statistics(groups)
        seen = weakref.WeakSet([first])
        use(first)

        def follow(default: Client) -> None:
            statistics = state_of(default).enable_statistics(first.groups).public
            if statistics not in seen:  # the pytest plugin restores its client before each test
                seen.add(statistics)
                use(statistics)

        _followers.append(follow)


def resolved_settings(
    given: Mapping[str, Any], url_options: dict[str, str], namespace: str
) -> dict[str, Any]:
    """Return the checked value of each setting that a URL can have.

    Args:
        given: The keyword arguments, which override the URL.
        url_options: The options of the URL. The settings are removed, which leaves the options of
            the server.
        namespace: The namespace to use if neither of those has one.
    """
    settings = {}
    for name, (default, checked) in SETTINGS.items():
        text = url_options.pop(name, "")
        value = given.get(name)
        if value is None and name == "namespace":
            value = text or namespace
        elif value is None and text:
            value = _value_of(text)
        settings[name] = default if value is None else checked(name, value)
    return settings


def _value_of(text: str) -> Any:
    """Convert a setting from the URL to a number, if it looks like one."""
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


def _checked_connections(name: str, value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value > MAX_CONNECTIONS:
        raise ConfigurationError(
            f"{name} must be a whole number, at most {MAX_CONNECTIONS}, not {value!r}"
        )
    return value


def _from(min_seconds: float, max_seconds: float) -> Callable[[str, Any], float]:
    return lambda name, value: checked_seconds(name, value, min_seconds, max_seconds)


SETTINGS: dict[str, tuple[Any, Callable[[str, Any], Any]]] = {
    "ttl": (30.0, _from(MIN_TTL_SECONDS, MAX_TTL_SECONDS)),
    "namespace": (DEFAULT_NAMESPACE, lambda _name, value: checked_namespace(value)),
    "outage_timeout": (30.0, _from(MIN_TIMEOUT_SECONDS, MAX_SECONDS)),
    "socket_timeout": (5.0, _from(MIN_TIMEOUT_SECONDS, MAX_SECONDS)),
    "token_memory": (None, _from(60.0, MAX_SECONDS)),
    "min_replicas": (0, _checked_count),
    "lock_delay": (0.0, _from(0.0, MAX_TTL_SECONDS)),
    "quarantine": (None, _from(0.0, MAX_TTL_SECONDS)),
    "max_connections": (None, _checked_connections),
}
"""The default value of each setting, and the function that checks another one."""
