"""Lets the tasks of one event loop share their wait for replicas."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from fencedlock._backends.redis.durability.replicas import Replicas
from fencedlock._backends.redis.transport.pipe import Pipe, Request
from fencedlock._backends.redis.transport.wire import LineReply, Wire
from fencedlock._platform.clock import now_seconds
from fencedlock.errors import FencedLockError

SLICE_SECONDS = 0.1
"""The length of one ``WAIT``. It is short, because it holds up all later requests on the pipe."""

TIMEOUT_SECONDS = 1.0
"""How long its reply may take, in addition to the time that it took to connect."""


class _Write(NamedTuple):
    """A write that the master has made, and that its replicas are to confirm."""

    wire: Wire
    until: float
    on_end: Callable[[bool], object]


class SharedWait:
    """Keeps one ``WAIT`` on a pipe while any write is unconfirmed.

    Replies arrive in order, so a ``WAIT`` without a reply covers every write that has one. Only the
    thread that may use the pipe calls the methods.
    """

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._writes: list[_Write] = []
        self._request: Request | None = None

    def confirm(self, wire: Wire, until: float, on_end: Callable[[bool], object]) -> None:
        """Wait for the write whose reply has come through this connection, until a local time.

        ``on_end`` receives True if enough replicas have the write.
        """
        self._writes.append(_Write(wire, until, on_end))
        if self._request is None or not self._request.is_open:
            make = partial(wire.run.replicas.pack_wait, SLICE_SECONDS)
            seconds = TIMEOUT_SECONDS + wire.connect_seconds
            self._request = Request(make, now_seconds(), seconds, on_reply=self._answered)
            self._pipe.ask(self._request)

    def _answered(self, reply: LineReply, _sent: int) -> None:
        assert self._request is not None
        writes = self._writes
        self._writes = []
        # On another connection, WAIT covers none of the writes.
        wire = None if isinstance(reply, FencedLockError) else self._request.wire
        is_confirmed = may_go_on = False
        if wire is not None and wire in [write.wire for write in writes]:
            replicas: Replicas = wire.run.replicas
            confirmed = int(reply[1:]) if isinstance(reply, bytes) else 0
            is_confirmed = replicas.suffice(confirmed, self._request.asked_at)
            may_go_on = not (is_confirmed or replicas.is_recount_due)
            if replicas.is_recount_due:
                self._pipe.reconnect()
        for write in writes:
            if may_go_on and write.wire is wire and now_seconds() < write.until:
                self.confirm(*write)
            else:
                write.on_end(is_confirmed and write.wire is wire)
