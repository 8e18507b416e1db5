"""Keeps passwords out of pickles, and finds this process's own password for a pickle's server.

A pickle that has lost a password is marked. Its receiver connects with a URL of its own, into which
it copies only the pickle's database. So a pickle decides neither where a password goes, nor how the
connection is encrypted.
"""

import os
import pickle
import sys
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from dataclasses import replace
from multiprocessing.context import get_spawning_popen
from typing import Any, NamedTuple

from fencedlock._client.settings import SETTINGS, URL_VARIABLE
from fencedlock._transport.urls import Address, parsed
from fencedlock.errors import ConfigurationError

NEEDS_PASSWORD = "needs_password"  # noqa: S105
"""The key that marks the settings in a pickle. Stored pickles depend on it."""

_FROM_PICKLE = ("db", "dbname", *SETTINGS)
"""The URL options that concern the locks, and not the way to the server."""


class Login(NamedTuple):
    """The URL and the ``password`` argument of a client."""

    url: str
    password: str | Callable[[], str] | None = None
    origin: str = ""

    @property
    def has_password(self) -> bool:
        address = parsed(self.url)
        return bool(self.password) or address.without_secrets() != address

    def __repr__(self) -> str:
        return f"Login({parsed(self.url).shown!r})"


_latest: dict[Hashable, Login] = {}
"""The last login for each server and user, since a pickle can outlive its client."""
_inherited: list[bytes] = []
"""The pickled logins of this worker's parent. Loading one can import a password function."""


def is_importable(function: object) -> bool:
    """Return False for a lambda, a nested function, or a callable that has state.

    A pickled method would act on a copy of its object, which the worker's own code never sees.
    """
    module = sys.modules.get(getattr(function, "__module__", ""))
    return getattr(module, getattr(function, "__qualname__", ""), None) is function


def for_pickle(url: str, settings: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the URL and the settings of a client without their passwords."""
    if get_spawning_popen() is not None:
        return url, settings  # This goes through the pipe that starts a worker.
    password = settings["password"]
    # Other functions can be pickled with their variables: cloudpickle does so for the main module.
    is_only_a_name = callable(password) and is_importable(password)
    is_only_a_name = is_only_a_name and password.__module__ != "__main__"
    if not Login(url, None if is_only_a_name else password).has_password:
        return url, settings
    return parsed(url).without_secrets().url, {**settings, "password": None, NEEDS_PASSWORD: True}


def remember(login: Login) -> None:
    """Keep a password for the pickles that arrive after its client is gone."""
    if login.has_password and not callable(login.password):  # A method could keep its client alive.
        _latest[parsed(login.url).server_and_user] = login


def own_login(url: str, origin: str, of_clients: Iterable[Login]) -> Login | None:
    """Return this process's login for the server, the user and the database of a pickle, if any.

    Args:
        url: The URL in the pickle.
        origin: The origin in the pickle. The login of that client is preferred.
        of_clients: The logins of the existing clients, in order of preference.
    """
    wanted = parsed(url)
    known = [*of_clients, *_latest.values(), *_parents_logins(), *_login_in_environment()]
    # libpq and Django have further sources of passwords.
    has_sources = wanted.scheme in ("postgresql", "django")
    usable = [
        login
        for login in known
        if parsed(login.url).server_and_user == wanted.server_and_user
        and (login.has_password or has_sources)
    ]
    if not usable:
        return None
    best = max(usable, key=lambda login: (login.origin == origin, login.has_password))
    return best._replace(url=_with_locks_of(wanted, parsed(best.url)).url)


def _with_locks_of(pickled: Address, own: Address) -> Address:
    options = {name: text for name, text in own.options.items() if name not in _FROM_PICKLE}
    options |= {name: text for name, text in pickled.options.items() if name in _FROM_PICKLE}
    combined = replace(own, path=pickled.path, options=options)
    if combined.canonical != own.canonical:
        options.pop("listen_url", None)  # It leads to the notifications of another database.
    return combined


def _login_in_environment() -> list[Login]:
    url = os.environ.get(URL_VARIABLE, "")
    try:
        parsed(url)
    except ConfigurationError:
        return []
    return [Login(url)]


def _parents_logins() -> list[Login]:
    logins = []
    for pickled in _inherited:
        with suppress(AttributeError, ImportError):
            logins.append(pickle.loads(pickled))  # noqa: S301 - from our own parent
    return logins


def logins_for_workers(of_clients: Iterable[Login]) -> list[bytes]:
    """Return the passwords that a worker would have after a fork, as far as they can be sent."""
    own = [
        pickle.dumps(login)
        for login in [*of_clients, *_latest.values()]
        if login.has_password and (not callable(login.password) or is_importable(login.password))
    ]
    return [*dict.fromkeys([*own, *_inherited])]


def inherit_logins(logins: list[bytes]) -> None:
    """In a new worker, keep the result of the parent's :func:`logins_for_workers`."""
    _inherited[:] = logins
