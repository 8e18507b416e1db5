"""The masters of a cluster, and which of them serves which hash slots."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.clients import Place, RedisClient
from fencedlock._backends.redis.cluster.redirects import NodeConnector, named_place, redirect_of
from fencedlock._backends.redis.cluster.subscribers import Subscribers
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.floors import Floors
from fencedlock._backends.redis.scripts import pack
from fencedlock._core.backend import BackendSettings
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.interrupts import make_mutex

SLOTS = 16384
"""The number of hash slots in a cluster."""

REFRESH_SECONDS = 0.1
"""The shortest time between two requests for the slot map."""

MAP_SECONDS = 0.5
"""The longest time to wait for one node to return the slot map."""


class ClusterNodes:
    """How to reach a cluster: its seed nodes, and how to connect to any of its nodes."""

    def __init__(
        self,
        first: Sequence[Place],
        client_of: Callable[[Place], RedisClient],
        reached_at: Callable[[Place], Place] | None = None,
    ) -> None:
        self.first: tuple[Place, ...] = tuple(first)
        self._client_of = client_of
        self.reached_at: Callable[[Place], Place] = reached_at or (lambda place: place)
        """Maps the address that the cluster uses for a node to the one that this client uses."""

    def connector_of(self, place: Place) -> Connector:
        """Return a connector for the node at this address."""
        return NodeConnector(self._client_of(place), place, self.reached_at)


class _SlotRange(NamedTuple):
    """An inclusive range of slots, and the master that serves them."""

    first: int
    last: int
    master: Place


class Topology:
    """The slot map of a cluster, and a backend for each master. The masters share their floors.

    Any thread may call any method. ``_masters`` and ``_map`` change only under the mutex, which is
    never held during I/O. The map is replaced rather than modified, so it can be read without the
    mutex. The remaining fields are hints that are updated without it.
    """

    def __init__(
        self,
        nodes: ClusterNodes,
        settings: BackendSettings,
        client_id: str,
        subscribers: Subscribers,
    ) -> None:
        self._nodes = nodes
        self._settings = settings
        self._client_id = client_id
        self._subscribers = subscribers
        self.floors: Floors = Floors()
        self._masters: dict[Place, RedisBackend] = {}
        self._map: list[_SlotRange] = []
        self._half_moved: dict[int, float] = {}
        """For each slot whose keys are on two nodes, the local time when that was first seen."""
        self._refresh_from = 0.0
        """The local time from which the slot map may be requested again."""
        self._doubted: dict[Place, float] = {}
        """When each node last failed to return a complete map. The most recent is asked last."""
        self._mutex = make_mutex()
        self._verify_holds: Callable[[], object] = lambda: None
        self._maintain_by: Callable[[float], object] = lambda _at: None

    def set_callbacks(
        self, verify_holds: Callable[[], object], maintain_by: Callable[[float], object]
    ) -> None:
        """Store the client's callbacks. Call this before the first request."""
        self._verify_holds = verify_holds
        self._maintain_by = maintain_by

    def inherit(self, parent: Topology) -> None:
        """Take over the floors of the parent process. Call this before the first request."""
        self.floors = parent.floors.inherited()

    # --- looking up nodes

    def _node(self, place: Place) -> RedisBackend:
        """Return the backend of a node, and create it if needed. The caller holds the mutex."""
        node = self._masters.get(place)
        if node is None:
            node = self._masters[place] = RedisBackend(
                self._nodes.connector_of(place), self._settings, self._client_id, in_cluster=True
            )
            node.share_floors(self.floors)
            node.set_callbacks(self._verify_holds, self._maintain_by)
        return node

    def node_at(self, place: Place) -> RedisBackend:
        """Return the backend of the node at this address."""
        with self._mutex:
            return self._node(place)

    def place_of(self, slot: int) -> Place | None:
        """Return the address of a slot's master, or None if it is not known.

        This does no I/O and takes no mutex, because event loops call it.
        """
        for each in self._map:
            if each.first <= slot <= each.last:
                return each.master
        return None

    def master_of(self, slot: int, deadline: Deadline | None = None) -> RedisBackend:
        """Return the master of a slot. Raise BackendUnavailableError if none can be found."""
        place = self.place_of(slot)
        if place is None:
            self.refresh(deadline)
            place = self.place_of(slot)
        if place is None:
            raise BackendUnavailableError(f"no node of the cluster serves slot {slot}")
        return self.node_at(place)

    def masters(self) -> list[RedisBackend]:
        """Return all masters. Raise BackendUnavailableError if none can be found."""
        if not self._map:
            self.refresh()
        with self._mutex:
            return [self._node(place) for place in dict.fromkeys(each.master for each in self._map)]

    def nodes_in_use(self) -> list[RedisBackend]:
        """Return the backends that have been created so far, without I/O or the mutex."""
        return list(self._masters.values())

    # --- following changes

    def saw_half_moved(self, slot: int) -> float:
        """Record that a slot is being migrated. Return the local time when that was first seen."""
        return self._half_moved.setdefault(slot, now_seconds())

    def saw_whole(self, slot: int) -> None:
        """Record that one node has served a request for all keys of a lock in this slot."""
        self._half_moved.pop(slot, None)

    def learn(
        self, error: BackendUnavailableError, slot: int, deadline: Deadline | None = None
    ) -> bool:
        """Update the map after a failed request. Return True if the slot has a new master."""
        redirect = redirect_of(error)
        if redirect is None:
            before = self.place_of(slot)
            if before is not None:
                # A master that is cut off from the others keeps reporting its old slots.
                self._doubted[before] = now_seconds()
            self.refresh()
            return self.place_of(slot) != before
        if not redirect.is_permanent:
            return False  # The slot is being migrated, so the lock's keys may be on both nodes.
        with self._mutex:
            self._map = [_SlotRange(slot, slot, redirect.place), *self._map]
            self._node(redirect.place).suspect_failover()
        self.refresh(deadline)
        return True

    def refresh(self, deadline: Deadline | None = None) -> None:
        """Request the slot map, unless that was done a moment ago.

        Raises:
            BackendError: No map is known yet, and no node returns one.
        """
        with self._mutex:
            now = now_seconds()
            if self._map and now < self._refresh_from:
                return
            self._refresh_from = now + MAP_SECONDS
            known = dict.fromkeys((*(each.master for each in self._map), *self._nodes.first))
            places = sorted(known, key=lambda place: self._doubted.get(place, 0.0))
        deadline = deadline or Deadline(max(MAP_SECONDS, self._settings.socket_timeout_seconds))
        # A silent node must leave time for the others, and for the request that needs the map.
        each_seconds = min(MAP_SECONDS, max(0.01, deadline.left() / 3))
        try:
            if self._map:
                self._ask_for_slots(places, each_seconds, each_seconds)
                return
            error = self._ask_for_slots(places, each_seconds, deadline.left())
            if error is not None and deadline.left():  # The cluster may just be slow.
                error = self._ask_for_slots(places, deadline.left(), deadline.left())
            if error is not None:
                raise error
        finally:
            self._refresh_from = now_seconds() + REFRESH_SECONDS

    def _ask_for_slots(
        self, places: list[Place], each_seconds: float, max_seconds: float
    ) -> BackendError | None:
        """Use the map of the first node that returns one. Return the last error if none does.

        No further node is tried after ``max_seconds``. The next refresh tries those nodes first.
        """
        give_up_at = now_seconds() + max_seconds
        last_error = None
        for place in places:
            try:
                found = self._ask_slots(place, each_seconds)
            except BackendError as error:
                last_error = error
                self._doubted[place] = now_seconds()
                if now_seconds() >= give_up_at:
                    break
            else:
                is_whole = sum([each.last - each.first + 1 for each in found]) >= SLOTS
                self._doubted[place] = 0.0 if is_whole else now_seconds()
                self._use(found)
                return None
        return last_error

    def _ask_slots(self, place: Place, seconds: float) -> list[_SlotRange]:
        """Request the slot map from one node. Raise BackendError if that fails."""
        reply = self.node_at(place).connections.ask(pack("CLUSTER", "SLOTS"), seconds)
        found = []
        try:
            for first, last, (host, port, *_), *_ in reply:
                known = named_place((host or b"").decode(), int(port), place)
                found.append(_SlotRange(int(first), int(last), self._nodes.reached_at(known)))
        except (AttributeError, LookupError, TypeError, ValueError):
            raise BackendUnavailableError(
                "a node's reply to CLUSTER SLOTS makes no sense"
            ) from None
        if not found:
            raise BackendUnavailableError("the nodes of the cluster serve no slots")
        return found

    def _use(self, found: list[_SlotRange]) -> None:
        """Replace the map, and close the nodes that are no longer masters."""
        with self._mutex:
            before = self._map
            self._map = found
            if before:
                for changed in set(found) - set(before):
                    self._node(changed.master).suspect_failover()
            present = {each.master for each in found}
            gone = [place for place in list(self._masters) if place not in present]
            left = [self._masters.pop(place) for place in gone]
        for node in left:
            self._subscribers.leave(node)
            node.close(0.0)
        if before and {each.master for each in before} - present:
            self._verify_holds()
