"""The subscribers of a cluster client: one on each master on which a claim waits.

A published message reaches every node of a cluster. A waiter still subscribes on the master of its
lock, because only that node knows who is subscribed there, and because its messages arrive sooner.
Sharded Pub/Sub would need a subscription for each lock, and would lose it when the slot moves.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.subscriber import Subscriber
from fencedlock._core.backend import Listener
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._platform.interrupts import make_mutex

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


class SubscriberGroup:
    """The subscribers of a client, or of one of its event loops.

    Any thread may add to ``_opened``, under ``_mutex``, so that each node gets only one subscriber.
    :meth:`leave` removes an entry without the mutex. ``_loop`` and ``_listener`` are set without it
    too, by :meth:`read_in` and :meth:`open`, before claims wait.
    """

    def __init__(self, client_id: str) -> None:
        self._client_id = client_id
        self._listener: Listener | None = None
        self._loop: AbstractEventLoop | None = None
        self._opened: dict[RedisBackend, Subscriber] = {}
        self._mutex = make_mutex()

    def read_in(self, loop: AbstractEventLoop) -> None:
        """Let this event loop read the notifications instead of a thread."""
        self._loop = loop

    def open(self, listener: Listener, _timeout_seconds: float) -> None:
        """Set the listener. Subscribers are opened later, by :meth:`open_at`."""
        self._listener = listener

    def open_at(
        self, node: RedisBackend, timeout_seconds: float, refresh_map: Callable[[], object]
    ) -> None:
        """Open the subscriber on this node, unless it is already open.

        While it can't connect, it calls ``refresh_map``. An idle client has no other way to learn
        that the node has left the cluster, and would try to connect for ever.
        """
        subscriber = self._opened.get(node)
        if subscriber is None:
            with self._mutex:
                subscriber = self._opened.get(node) or node.ensure_subscriber(self._client_id)
                if self._loop is not None:
                    subscriber.read_in(self._loop)
                self._opened[node] = subscriber
        if self._listener is not None:
            subscriber.open(self._listener, timeout_seconds, refresh_map)

    def request_poll(self, claim: Claim) -> None:
        """Make a claim poll the current master of its lock, and wait there from then on."""
        if self._listener is not None:
            self._listener.request_poll(claim.id)

    def leave(self, node: RedisBackend) -> None:
        """Forget a node that is no longer a master, and make all claims send a keepalive.

        Only the subscriber of an event loop is closed here. The node closes its own subscriber.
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
            except RuntimeError:  # The loop is closed.
                close()
        if self._listener is not None:
            self._listener.reconnected()

    def leave_loop(self) -> None:
        """Stop reading in the event loop. Call this in the loop's thread, before :meth:`close`."""
        for subscriber in list(self._opened.values()):
            subscriber.leave_loop()

    def close(self, timeout_seconds: float) -> None:
        """Close the subscribers of an event loop. Those of the client are closed by the nodes."""
        for node, subscriber in self._opened.copy().items():
            subscriber.close(timeout_seconds)
            node.forget_subscriber(self._client_id)


class Subscribers:
    """The subscriber groups of a client and of its event loops, by their client ids.

    There is no mutex, because each change is a single dictionary operation.
    """

    def __init__(self, client_id: str) -> None:
        self.of_client: Final[SubscriberGroup] = SubscriberGroup(client_id)
        self._groups = {client_id: self.of_client}

    def add_loop(self, client_id: str) -> SubscriberGroup:
        """Create the group of an event loop."""
        group = SubscriberGroup(client_id)
        self._groups[client_id] = group
        return group

    def remove_loop(self, client_id: str) -> None:
        """Forget the group of an event loop."""
        self._groups.pop(client_id, None)

    def of(self, claim: Claim) -> SubscriberGroup:
        """Return the group that receives the notifications for a claim."""
        return self._groups.get(client_id_of(claim.id), self.of_client)

    def leave(self, node: RedisBackend) -> None:
        """Make all groups forget a node that is no longer a master."""
        for group in list(self._groups.values()):
            group.leave(node)
