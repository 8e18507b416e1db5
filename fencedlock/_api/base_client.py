"""The part of a client that locks need, and the way to the default client.

``Client`` creates locks, and every lock refers to its client. Locks depend on this module instead
of ``client.py``, so that the imports go in one direction.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from fencedlock._core.capabilities import Capabilities
from fencedlock._core.info import LockInfo
from fencedlock._runtime.client_state import ClientState


class BaseClient(ABC):
    """The part of ``Client`` that locks use. The reference shows it as ``Client``."""

    _state: ClientState

    @abstractmethod
    def _realm(self) -> str:
        """See :func:`realm_of`."""

    @abstractmethod
    def inspect(self, name: str) -> LockInfo:
        """Fetch a lock's current holders and waiters from the server."""

    @abstractmethod
    def __reduce__(self) -> tuple[Any, ...]: ...


def state_of(client: BaseClient) -> ClientState:
    """Return the runtime state of a client. The rest of the package has no other way to it."""
    return client._state  # noqa: SLF001 - this module defines the field


def realm_of(client: BaseClient) -> str:
    """Return a string that identifies the server and the namespace of a client.

    Clients that were created with the same URL and namespace have the same realm, in any process.
    """
    return client._realm()  # noqa: SLF001 - this module defines the method


class ClientForLock:
    """Stands for the client in the pickle of a lock, and is unpickled as the client to use."""

    def __init__(self, client: BaseClient, name: str) -> None:
        self._client = client
        self._name = name

    def __reduce__(self) -> tuple[Any, ...]:
        make, arguments = self._client.__reduce__()
        return make, (*arguments, self._name)


_find_default_client: Callable[[], BaseClient]
_existing_default_client: Callable[[], BaseClient | None]
_default_capabilities: Callable[[], Capabilities | None]


def find_default_client_by(
    find: Callable[[], BaseClient],
    existing: Callable[[], BaseClient | None],
    capabilities: Callable[[], Capabilities | None],
) -> None:
    """Register the implementations of the functions below, once, when the package is imported."""
    global _find_default_client, _existing_default_client, _default_capabilities
    _find_default_client = find
    _existing_default_client = existing
    _default_capabilities = capabilities


def find_default_client() -> BaseClient:
    """Return the default client of this process, or raise ConfigurationError if there is none."""
    return _find_default_client()


def existing_default_client() -> BaseClient | None:
    """Return the default client, which may be closed, without creating one."""
    return _existing_default_client()


def default_capabilities() -> Capabilities | None:
    """Return what the default client supports, without creating it. None if that is not known."""
    return _default_capabilities()
