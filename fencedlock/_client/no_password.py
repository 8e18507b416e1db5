"""The backend of an unpickled client for which this process has no password.

The error is raised when the client is used, because an error during unpickling makes a ``Pool``
hang. Nothing is sent to the server, since libpq would offer it the password in ``PGPASSWORD``.
"""

import math
from typing import Any, NoReturn

from fencedlock._core.backend import Backend
from fencedlock._core.capabilities import Capabilities, Feature
from fencedlock._transport.urls import without_password
from fencedlock.errors import ConfigurationError


def _refuse(self: NoPasswordBackend | _Lock, /, *_args: Any, **_kwargs: Any) -> NoReturn:
    raise ConfigurationError(
        f"a pickled lock or client carries no password, and this process has none for {self.server}"
        " and the same user: before you unpickle it, call fencedlock.configure() or set "
        "FENCEDLOCK_URL, with the password and with the host, port and user written in the same way"
    )


class _Lock:
    """Implements :class:`~fencedlock._core.claims.BoundLock`."""

    def __init__(self, name: str, server: str) -> None:
        self.name: str = name
        self.server: str = server

    begin = acquire = release = withdraw = inspect = force_release = raise_floor = _refuse


class NoPasswordBackend(Backend):
    """Lets any kind of lock be created, and refuses every request."""

    request_timeout_seconds: float = 1.0
    lock_delay_seconds: float = 0.0
    max_lease_seconds: float = math.inf

    def __init__(self, url: str) -> None:
        self.server: str = without_password(url)
        self.capabilities: Capabilities = Capabilities(
            server=self.server, features=frozenset({Feature.SHARED_LOCKS, Feature.DETACH})
        )

    keep_alive = renew = calls_of_loop = lock_names = ping = diagnose = _refuse

    def bind_lock(self, name: str) -> _Lock:
        return _Lock(name, self.server)

    def close(self, timeout_seconds: float) -> None:
        """Do nothing, because there are no connections."""

    def forget_connections(self) -> None:
        """Do nothing, because there are no connections."""
