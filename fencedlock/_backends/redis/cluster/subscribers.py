"""The subscribers of a cluster."""

from __future__ import annotations

from typing import Any

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.subscriber import Subscriber
from fencedlock._core.backend import Listener
from fencedlock._core.claims import Claim
from fencedlock._platform.interrupts import make_mutex


class _Subscribers:
    """The subscribers of a client, or of one of its event loops: one at each master where it waits.

    A message that is published at one node comes to all others. But only the node itself knows who
    listens there, and a message from another one takes longer.
    """

    def __init__(self, client_id: str) -> None:
        self._client_id = client_id
        self._listener: Listener | None = None
        self._loop: Any = None
        self._opened: dict[RedisBackend, Subscriber] = {}
        self._mutex = make_mutex()

    def read_in(self, loop: Any) -> None:
        """Have this event loop read, in place of threads."""
        self._loop = loop

    def open(self, listener: Listener, _timeout_seconds: float) -> None:
        """Open subscribers from now on, where claims wait."""
        self._listener = listener

    def open_at(self, node: RedisBackend, timeout_seconds: float) -> None:
        """Open the subscriber at this node, if this was not done before."""
        subscriber = self._opened.get(node)
        if subscriber is None:
            with self._mutex:
                subscriber = self._opened.get(node) or node.subscriber_of(self._client_id)
                if self._loop is not None:
                    subscriber.read_in(self._loop)
                self._opened[node] = subscriber
        if self._listener is not None:
            subscriber.open(self._listener, timeout_seconds)

    def request_poll(self, claim: Claim) -> None:
        """Have a claim ask the node that has its lock now, and wait there."""
        if self._listener is not None:
            self._listener.request_poll(claim.id)

    def leave(self, node: RedisBackend) -> None:
        """Leave a node that is no master any more, and have all claims send a beat.

        The node closes the subscriber that no event loop reads.
        """
        subscriber = self._opened.pop(node, None)
        if subscriber is None:
            return

        def close() -> None:
            subscriber.leave_loop()
            subscriber.close(0.0)

        if self._loop is not None:
            try:
                self._loop.call_soon_threadsafe(close)
            except RuntimeError:  # the loop was closed
                close()
        if self._listener is not None:
            self._listener.reconnected()

    def leave_loop(self) -> None:
        """Have the event loop read no more. Called in its thread, before :meth:`close`."""
        for subscriber in list(self._opened.values()):
            subscriber.leave_loop()

    def close(self, timeout_seconds: float) -> None:
        """Close the subscribers of an event loop. The nodes close the others."""
        for node, subscriber in self._opened.copy().items():
            subscriber.close(timeout_seconds)
            node.forget_subscriber(self._client_id)
