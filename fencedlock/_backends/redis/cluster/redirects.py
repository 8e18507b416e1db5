"""The redirections of a cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.redis_py import ClientConnection, parse_cluster_errors
from fencedlock._backends.redis.scripts import pack
from fencedlock._backends.redis.wire import Wire
from fencedlock._errors import BackendUnavailableError, FencedLockError

Place = tuple[str, int]
"""The host and the port of a node."""


class NodeConnector(Connector):
    """Opens connections to one node. The errors that lead to another node are outages here."""

    def __init__(self, client: Any, place: Place, reached_at: Callable[[Place], Place]) -> None:
        super().__init__(client)
        self._place = place
        self._reached_at = reached_at

    def __call__(self) -> ClientConnection:
        connection = super().__call__()
        parse_cluster_errors(connection, self._package)
        return connection

    def error_for(self, error: Exception) -> FencedLockError:
        if not _is_redirection(error):
            return super().error_for(error)
        led: Any = error
        if not hasattr(led, "reached_at"):
            led.reached_at = self._reached_at(_place(led.host, int(led.port), self._place))
        return BackendUnavailableError(f"the lock server at {self.where} has given the slot away")


class _Asking:
    """Connections that say ASKING before a call, so that a node serves a slot that it imports."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connections, name)

    def converse(
        self,
        packed: bytes,
        seconds: float,
        now: float,
        attempts: int = 1,
        talk: Any = None,
        *_: Any,
    ) -> tuple[Any, int]:
        both = partial(Wire.ask_lines, count=2)
        replies, sent = self._connections.converse(
            pack("ASKING") + packed, seconds, now, attempts, both
        )
        return (replies[1] if talk is None else replies[1:]), sent

    def ask(self, packed: bytes, timeout_seconds: float) -> Any:
        return self._connections.ask(packed, timeout_seconds, first=pack("ASKING"))


def _asking(node: RedisBackend) -> RedisBackend:
    """Return the node for one call with one key, in a slot that is half moved."""
    return node.with_single_key(cast("Connections", _Asking(node.connections)))


def _is_half_moved(error: BaseException) -> bool:
    return type(error.__cause__).__name__ in ("AskError", "TryAgainError")


def _is_redirection(error: BaseException | None, kind: str = "AskError") -> bool:
    """Return True if an error names the node to ask. The class of MOVED is derived from ASK's."""
    return kind in [cls.__name__ for cls in type(error).__mro__]


def _leads_to(error: BaseException | None) -> tuple[Place, bool] | None:
    """Return the node that an error names, and True if the slot is there for good.

    Return None for any other error.
    """
    if not _is_redirection(error):
        return None
    led: Any = error
    return led.reached_at, _is_redirection(error, "MovedError")


def _place(host: str, port: int, asked: Place) -> Place:
    """Return the place that a node has named. Without a host, it is that of the node itself."""
    return host if host not in ("", "?") else asked[0], port
