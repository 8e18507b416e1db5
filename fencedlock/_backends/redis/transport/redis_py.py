"""The adapter for the private names of redis-py and valkey-py that the backend depends on.

There are three, all on the connection class: ``_connect``, ``_sock`` and ``_parser``. Each is used
by one function here. If a release of the client package drops one of them, opening a connection
fails with an error that names it, before any request for a lock is sent.
"""

import socket
from collections.abc import Callable
from importlib import import_module
from typing import Any

from fencedlock.errors import BackendMisconfiguredError

type ClientConnection = Any
"""A connection object of redis-py or valkey-py. The two packages have no common base class."""


def with_socket_wrapper(
    connection_class: type, wrap: Callable[[Callable[[], socket.socket], float], object]
) -> type:
    """Return a subclass of the connection class that uses a wrapper in place of its socket.

    ``wrap`` receives the function that opens the socket and the connection's timeout in seconds,
    and returns the wrapper. The client package has no public hook between opening the socket and
    its own handshake.
    """
    if not hasattr(connection_class, "_connect"):
        raise _unsupported(connection_class, "_connect")

    class WithSocketWrapper(connection_class):  # type: ignore[misc]
        def _connect(self) -> object:
            return wrap(super()._connect, self.socket_timeout)

    return WithSocketWrapper


def socket_of(connection: ClientConnection) -> Any:
    """Return the socket of the connection, or its wrapper. Return None if it is not connected."""
    try:
        return connection._sock  # noqa: SLF001 - redis-py has no public access to its socket
    except AttributeError:
        raise _unsupported(type(connection), "_sock") from None


def error_parser_of(connection: ClientConnection) -> Callable[[str], Exception]:
    """Return the function that turns the text of an error reply into the package's exception."""
    try:
        parse: Callable[[str], Exception] = connection._parser.parse_error  # noqa: SLF001 - as above
    except AttributeError:
        raise _unsupported(type(connection), "_parser.parse_error") from None
    return parse


def parse_cluster_errors(connection: ClientConnection, package: str) -> None:
    """Make an unopened connection report MOVED, ASK and TRYAGAIN with their own classes.

    The default parsers of redis-py 5 and of valkey-py report them as a plain ``ResponseError``.
    These packages have a separate parser for clusters.
    """
    if type(error_parser_of(connection)("TRYAGAIN later")).__name__ == "ResponseError":
        connection.set_parser(import_module(f"{package}.cluster").ClusterParser)


def _unsupported(connection_class: type, name: str) -> BackendMisconfiguredError:
    is_ours = connection_class.__module__ == __name__
    shown = connection_class.__mro__[1] if is_ours else connection_class
    return BackendMisconfiguredError(
        f"can't use the connection class {shown.__module__}.{shown.__name__}, because it has no "
        f"attribute {name}: upgrade fencedlock, or downgrade the Redis client"
    )
