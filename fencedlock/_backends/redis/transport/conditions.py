"""What the pool knows of the conditions under which a server's replies count."""

from collections.abc import Callable
from typing import Any, Protocol

from fencedlock._backends.redis.transport.wire import LineReply, Wire

type Ask = Callable[[bytes], Any]
"""Sends a packed command. Returns its reply, or None if the command is forbidden or unknown."""


class ServerRun(Protocol):
    """The run of a server, from its start to its end, to which a connection leads."""

    @property
    def has_conditions(self) -> bool:
        """True if a request that has a :class:`Confirmation` must be sent through it."""

    @property
    def holds_up_requests(self) -> bool:
        """True if the requests that occupy the connections probably wait in vain."""

    @property
    def may_be_deposed(self) -> bool:
        """True if the request after an unconfirmed one must look up the master again."""


class Confirmation(Protocol):
    """A way to send commands whose replies count only under conditions."""

    def ask(
        self, wire: Wire, packed: bytes, count: int, timeout_seconds: float, left_seconds: float
    ) -> tuple[list[LineReply], bool]:
        """Send ``count`` calls. Return their replies, and False if they were not confirmed.

        ``left_seconds`` is the rest of the timeout if the request has waited, and else infinite.
        """

    def is_worth_repeating(self, reply: object, until: float, timeout_seconds: float) -> bool:
        """Return True if an unconfirmed request should be sent again before the time ``until``."""
