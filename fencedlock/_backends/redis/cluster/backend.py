"""A Redis Cluster as one lock server: each lock is kept by the master of its hash slot."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Any, NamedTuple, TypeVar

from fencedlock._backends.redis.backend import CHUNK, RedisBackend
from fencedlock._backends.redis.cluster.redirects import (
    NodeConnector,
    Place,
    _asking,
    _is_half_moved,
    _leads_to,
    _place,
)
from fencedlock._backends.redis.cluster.subscribers import _Subscribers
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.diagnose import ClusterDiagnosis
from fencedlock._backends.redis.floors import Floors
from fencedlock._backends.redis.lock import RedisClaimState, RedisLock
from fencedlock._backends.redis.loop_calls import SubscriberLoopCalls
from fencedlock._backends.redis.scripts import keys_of, lock_key, pack, scripts_of
from fencedlock._core.backend import Backend, BackendSettings, Listener
from fencedlock._core.capabilities import Capabilities, Feature
from fencedlock._core.claims import BoundLock, Claim, Hold, client_id_of
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.responses import (
    Busy,
    ClaimResponse,
    Gone,
    ReleaseResponse,
    RenewResponse,
    Waiting,
)
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.interrupts import make_mutex, raise_if_handlers
from fencedlock._platform.threads import ThreadPool
from fencedlock._platform.wakeup import Wakeup

SLOTS = 16384

REFRESH_SECONDS = 0.1
"""The shortest time between two questions about which node has which slots."""

MAP_SECONDS = 0.5
"""The longest time to wait for one node's answer to that question."""

MAX_MOVES = 5
"""The number of nodes that one question may be led to, one after another."""

MOVE_SECONDS = 0.25
"""How long calls wait for a slot that is half moved. After that they go on without the queue."""

POLL_SECONDS = 0.05
"""The interval at which a claim asks for a lock whose queue can't be used."""

MAX_THREADS = 16
"""The number of nodes that get beats at the same time."""

_Target = TypeVar("_Target", Claim, Hold)
_Result = TypeVar("_Result")


class ClusterNodes:
    """How to reach a cluster: some of its nodes, and the settings of connections to all of them."""

    def __init__(
        self,
        first: Sequence[Place],
        client_of: Callable[[Place], Any],
        reached_at: Callable[[Place], Place] | None = None,
    ) -> None:
        self.first: tuple[Place, ...] = tuple(first)
        self._client_of = client_of
        self.reached_at: Callable[[Place], Place] = reached_at or (lambda place: place)
        """Returns where this client reaches a node that other nodes know by this place."""

    def connector_of(self, place: Place) -> Connector:
        """Return what opens connections to a node."""
        return NodeConnector(self._client_of(place), place, self.reached_at)


class _Slots(NamedTuple):
    """A range of slots, and the master that has them."""

    first: int
    last: int
    master: Place


class ClusterClaimState(RedisClaimState):
    """Also remembers the master at which the claim waits."""

    node: RedisBackend | None = None
    polls: bool = False
    """True if it was told to wait without a place, because the slot is half moved."""


class ClusterLock:
    """Implements :class:`fencedlock._core.backend.BoundLock` at the master that has the slot."""

    __slots__ = ("_cluster", "_key", "_present", "name", "slot")

    begin = ClusterClaimState

    def __init__(self, cluster: ClusterBackend, name: str) -> None:
        from redis.crc import key_slot

        self.name: str = name
        self._cluster = cluster
        self._key = lock_key(cluster.namespace, name)
        self.slot: int = key_slot(self._key.encode())
        self._present: tuple[RedisBackend, RedisLock] | None = None

    def at(self, node: RedisBackend) -> RedisLock:
        """Return the operations of the lock at this node, which are its :attr:`present` ones."""
        if self._present is None or self._present[0] is not node:
            self._present = node, RedisLock(node, self.name, keys_of(self._key))
        return self._present[1]

    @property
    def present(self) -> RedisLock:
        """The operations of the lock at the node that was asked last."""
        assert self._present is not None
        return self._present[1]

    def _ask(
        self,
        ask: Callable[[RedisLock, float], _Result],
        timeout_seconds: float,
        waiting: Claim | None = None,
    ) -> _Result:
        """Ask the master that has the slot. Follow the slot if it has moved.

        A claim that takes a place in the queue listens there first.
        """
        cluster, deadline, moves = self._cluster, Deadline(timeout_seconds), 0
        while moves < MAX_MOVES:
            node = cluster.master_of(self.slot, deadline)
            if waiting is not None:
                cluster.listen_at(node, waiting, deadline.left() / 2)
            try:
                answer = ask(self.at(node), max(0.01, deadline.left()))
            except BackendUnavailableError as error:
                if not _is_half_moved(error):
                    moves += 1
                    if not cluster.learn(error, self.slot, deadline) or not deadline.left():
                        raise
                    continue
                since = cluster.half_moved.setdefault(self.slot, now_seconds())
                if now_seconds() >= since + MOVE_SECONDS and not cluster.min_replicas:
                    return self._ask_hash(node, ask, deadline)
                if deadline.left() < POLL_SECONDS:
                    raise self._half_moved() from error
                time.sleep(POLL_SECONDS / 5)
            else:
                cluster.half_moved.pop(self.slot, None)
                return answer
        raise BackendUnavailableError("the nodes of the cluster name each other for one slot")

    def _ask_hash(
        self, node: RedisBackend, ask: Callable[[RedisLock, float], _Result], deadline: Deadline
    ) -> _Result:
        """Ask with the lock's hash as the only key, at the one of two nodes that has it."""

        def ask_at(node: RedisBackend) -> _Result:
            lock = _HashOnly(_asking(node), self.name, (self._key,))
            return ask(lock, max(0.01, deadline.left()))

        try:
            return ask_at(node)
        except BackendUnavailableError as error:
            led = _leads_to(error.__cause__)
            if led is None:
                raise
        return ask_at(self._cluster.node_at(led[0]))

    def _half_moved(self) -> BackendUnavailableError:
        return BackendUnavailableError(
            f"slot {self.slot} is half moved: if nobody moves it, run redis-cli --cluster fix"
        )

    def _raise_if_queued(self, lock: RedisLock, claim: Claim) -> None:
        """Raise an error if the claim has a place in a queue that this call can't see."""
        if (
            type(lock) is _HashOnly
            and not claim.backend_state.polls
            and now_seconds() < claim.alive_until
        ):
            raise self._half_moved()

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        backend_state: ClusterClaimState = claim.backend_state
        if backend_state.polls:
            return Gone()  # so its owner asks with a new claim

        def ask(lock: RedisLock, left: float) -> ClaimResponse:
            self._raise_if_queued(lock, claim)
            has_queue = type(lock) is not _HashOnly
            answer = lock.acquire(claim, join and has_queue, left)
            if join and isinstance(answer, Busy):
                backend_state.polls = True
                return Waiting(now_seconds(), 0, now_seconds() + POLL_SECONDS, answer.owner)
            return answer

        return self._ask(ask, timeout_seconds, waiting=claim if join else None)

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        return self._ask(lambda lock, left: lock.release(hold, left, attempts), timeout_seconds)

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        def ask(lock: RedisLock, left: float) -> None:
            self._raise_if_queued(lock, claim)
            lock.withdraw(claim, left)

        self._ask(ask, timeout_seconds)

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        return self._ask(lambda lock, left: lock.inspect(left, detail), timeout_seconds)

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        return self._ask(lambda lock, left: lock.force_release(token, left), timeout_seconds)

    def expire_detached(self, token: int, seconds: float, timeout_seconds: float) -> bool:
        return self._ask(
            lambda lock, left: lock.expire_detached(token, seconds, left), timeout_seconds
        )

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        self._ask(lambda lock, left: lock.raise_floor(token, left), timeout_seconds)


class ClusterBackend(Backend):
    """Implements :class:`fencedlock._core.backend.Backend` with a backend for each master.

    The nodes share the floors of tokens.
    """

    capabilities: Capabilities = Capabilities(server="Redis Cluster", features=frozenset(Feature))

    def __init__(self, nodes: ClusterNodes, settings: BackendSettings, client_id: str) -> None:
        self._nodes = nodes
        self._settings = settings
        self._client_id = client_id
        self.namespace: str = settings.namespace
        self.request_timeout_seconds: float = settings.socket_timeout_seconds
        self.floors: Floors = Floors()
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        memory_seconds = scripts_of(settings.token_memory_seconds).memory_seconds
        self.max_lease_seconds: float = memory_seconds - self.lock_delay_seconds
        self._masters: dict[Place, RedisBackend] = {}
        self.min_replicas: int = settings.min_replicas
        self.half_moved: dict[int, float] = {}
        """Maps each slot whose keys are at two nodes to the local time when that was first seen."""
        self._map: list[_Slots] = []
        self._refresh_from = 0.0
        """The local time from which the nodes may be asked again who has which slots."""
        self._doubted: dict[Place, float] = {}
        """When nodes have failed to answer, or to know all slots. The latest one is asked last."""
        self._mutex = make_mutex()
        self._on_switch: Callable[[], object] = lambda: None
        self._wake_by: Callable[[float], object] = lambda _at: None
        self._subscribers: dict[str, _Subscribers] = {client_id: _Subscribers(client_id)}
        """The subscribers by the client ids that claims begin with: the client's, and its loops'.
        """
        self._threads = ThreadPool(MAX_THREADS, "fencedlock-cluster")

    # --- which node has which slots

    def _node(self, place: Place) -> RedisBackend:
        """Return the backend of a node. The caller has the mutex."""
        node = self._masters.get(place)
        if node is None:
            node = self._masters[place] = RedisBackend(
                self._nodes.connector_of(place), self._settings, self._client_id, in_cluster=True
            )
            node.share_floors(self.floors)
            node.set_callbacks(self._on_switch, self._wake_by)
        return node

    def node_at(self, place: Place) -> RedisBackend:
        """Return the backend of a node."""
        with self._mutex:
            return self._node(place)

    def master_of(self, slot: int, deadline: Deadline | None = None) -> RedisBackend:
        """Return the master that has this slot. Raises BackendUnavailableError if none is known."""
        place = self._master_place(slot)
        if place is None:
            self.refresh(deadline)
            place = self._master_place(slot)
        if place is None:
            raise BackendUnavailableError(f"no node of the cluster serves slot {slot}")
        return self.node_at(place)

    def server_of(self, bound: BoundLock) -> Place | None:
        assert isinstance(bound, ClusterLock)
        return self._master_place(bound.slot)

    def _master_place(self, slot: int) -> Place | None:
        # Event loops call this, so it takes no mutex. The map is replaced, and never changed.
        for each in self._map:
            if each.first <= slot <= each.last:
                return each.master
        return None

    def masters(self) -> list[RedisBackend]:
        """Return all masters. Raises BackendUnavailableError if none is known."""
        if not self._map:
            self.refresh()
        with self._mutex:
            return [self._node(place) for place in dict.fromkeys(each.master for each in self._map)]

    def learn(
        self, error: BackendUnavailableError, slot: int, deadline: Deadline | None = None
    ) -> bool:
        """Learn from a node's error where the slot is. Return True if it is worth to ask there."""
        led = _leads_to(error.__cause__)
        if led is None:
            before = self._master_place(slot)
            if before is not None:
                # A master that is cut off from the others goes on telling the slots of before.
                self._doubted[before] = now_seconds()
            self.refresh()
            return self._master_place(slot) != before  # another node has taken over
        place, moved = led
        if not moved:
            return False  # the slot is on its way, and some of the lock's keys are on either side
        with self._mutex:
            self._map = [_Slots(slot, slot, place), *self._map]
            self._node(place).suspect_failover()
        self.refresh(deadline)
        return True

    def refresh(self, deadline: Deadline | None = None) -> None:
        """Ask the nodes who has which slots, unless that was done a moment ago.

        Raises BackendUnavailableError if nothing is known and no node answers.
        """
        with self._mutex:
            now = now_seconds()
            if self._map and now < self._refresh_from:
                return
            self._refresh_from = now + MAP_SECONDS
            known = dict.fromkeys((*(each.master for each in self._map), *self._nodes.first))
            places = sorted(known, key=lambda place: self._doubted.get(place, 0.0))
        deadline = deadline or Deadline(max(MAP_SECONDS, self.request_timeout_seconds))
        # A silent node must leave time for the others, and for the call that needs the answer.
        each_seconds = min(MAP_SECONDS, max(0.01, deadline.left() / 3))
        try:
            if self._map:
                self._ask_for_slots(places, each_seconds, each_seconds)
                return
            error = self._ask_for_slots(places, each_seconds, deadline.left())
            if error is not None and deadline.left():  # perhaps the cluster is slow
                error = self._ask_for_slots(places, deadline.left(), deadline.left())
            if error is not None:
                raise error
        finally:
            self._refresh_from = now_seconds() + REFRESH_SECONDS

    def _ask_for_slots(
        self, places: list[Place], each_seconds: float, max_seconds: float
    ) -> BackendError | None:
        """Use what the first node says that answers. Return the last error if none does.

        After ``max_seconds``, no further node is asked. It is asked next time.
        """
        give_up_at, last = now_seconds() + max_seconds, None
        for place in places:
            try:
                found = self._ask_slots(place, each_seconds)
            except BackendError as error:
                last = error
                self._doubted[place] = now_seconds()
                if now_seconds() >= give_up_at:
                    break
            else:
                is_whole = sum([each.last - each.first + 1 for each in found]) >= SLOTS
                self._doubted[place] = 0.0 if is_whole else now_seconds()
                self._use(found)
                return None
        return last

    def _ask_slots(self, place: Place, seconds: float) -> list[_Slots]:
        """Ask a node who has which slots. Raises BackendError if it does not say that."""
        reply = self.node_at(place).connections.ask(pack("CLUSTER", "SLOTS"), seconds)
        found = []
        try:
            for first, last, (host, port, *_), *_ in reply:
                known = _place((host or b"").decode(), int(port), place)
                found.append(_Slots(int(first), int(last), self._nodes.reached_at(known)))
        except (AttributeError, LookupError, TypeError, ValueError):
            raise BackendUnavailableError(
                "a node's reply to CLUSTER SLOTS makes no sense"
            ) from None
        if not found:
            raise BackendUnavailableError("the nodes of the cluster serve no slots")
        return found

    def _use(self, found: list[_Slots]) -> None:
        with self._mutex:
            before, self._map = self._map, found
            if before:
                for changed in set(found) - set(before):
                    self._node(changed.master).suspect_failover()
            present = {each.master for each in found}
            gone = [place for place in list(self._masters) if place not in present]
            left = [self._masters.pop(place) for place in gone]
        for node in left:
            for subscribers in list(self._subscribers.values()):
                subscribers.leave(node)
            node.close(0.0)
        if before and {each.master for each in before} - present:
            self._on_switch()

    # --- the operations of many locks

    def bind_lock(self, name: str) -> ClusterLock:
        return ClusterLock(self, name)

    def _at_nodes(
        self,
        targets: Sequence[_Target],
        ask: Callable[[RedisBackend, list[_Target]], list[Any]],
    ) -> list[Any]:
        """Ask each master about its targets, all masters at once."""
        groups: dict[RedisBackend, list[_Target]] = {}
        answers: dict[_Target, Any] = {}
        for target in targets:
            bound = _bound(target)
            try:
                node = self.master_of(bound.slot)
            except BackendError as error:
                answers[target] = error
                continue
            bound.at(node)
            groups.setdefault(node, []).append(target)
        calls: list[Callable[[], list[Any]]] = [
            partial(ask, node, group) for node, group in groups.items()
        ]
        calls[1:] = [self._begin(call) for call in calls[1:]]
        for group, call in zip(groups.values(), calls, strict=True):
            for target, answer in zip(group, call(), strict=True):
                answers[target] = answer
                if isinstance(answer, BackendUnavailableError):
                    self.learn(answer, _bound(target).slot)
        return [answers[target] for target in targets]

    def _begin(self, call: Callable[[], list[Any]]) -> Callable[[], list[Any]]:
        """Begin a call in another thread, and return a function that waits for its result."""
        try:
            return self._threads.submit(call)
        except RuntimeError as error:  # the interpreter ends, or the client is closed
            raise_if_handlers(error)
            return call

    def try_each(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        return self._at_nodes(claims, lambda node, some: node.try_each(some, timeout_seconds))

    def release_each(
        self, holds: Sequence[Hold], timeout_seconds: float
    ) -> list[ReleaseResponse | Exception]:
        return self._at_nodes(holds, lambda node, some: node.release_each(some, timeout_seconds))

    def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        def ask(node: RedisBackend, some: list[Claim]) -> list[ClaimResponse | Exception]:
            answers = node.keep_alive(some, timeout_seconds)
            for claim in some:
                if claim.backend_state.node is not node:
                    self._subscribers_of(claim).request_poll(claim)
            return answers

        return self._at_nodes(claims, ask)

    def renew(
        self, holds: Sequence[Hold], timeout_seconds: float, *, exact: bool = False
    ) -> list[RenewResponse | Exception]:
        def ask(node: RedisBackend, some: list[Hold]) -> list[RenewResponse | Exception]:
            answers = node.renew(some, timeout_seconds, exact=exact)
            return [
                self._renew_elsewhere(hold, answer, timeout_seconds)
                for hold, answer in zip(some, answers, strict=True)
            ]

        return self._at_nodes(holds, ask)

    def _renew_elsewhere(
        self, hold: Hold, answer: RenewResponse | Exception, timeout_seconds: float
    ) -> RenewResponse | Exception:
        """Renew a hold at the node that its key has moved to, while its slot is still moving."""
        led = _leads_to(answer.__cause__) if isinstance(answer, Exception) else None
        if led is None:
            return answer
        node = self.node_at(led[0])
        _bound(hold).at(node)
        return _asking(node).renew([hold], timeout_seconds)[0]

    def release_some(self, holds: Sequence[Hold], timeout_seconds: float) -> int:
        node, some = self.master_of(_bound(holds[0]).slot), holds[:CHUNK]
        for hold in some:
            _bound(hold).at(node)
        return node.release_some(some, timeout_seconds)

    def saw(self, name: str, token: int, now: float) -> None:
        self.master_of(ClusterLock(self, name).slot).saw(name, token, now)

    def calls_of_loop(self, loop: Any, client_id: str, threads: Executor) -> SubscriberLoopCalls:
        subscribers = self._subscribers[client_id] = _Subscribers(client_id)
        forget = partial(self._subscribers.pop, client_id, None)
        return _ClusterCalls(self, threads, loop, subscribers, forget)

    def inherit(self, parent: Backend) -> None:
        assert isinstance(parent, ClusterBackend)
        self.floors = parent.floors.inherited()

    def lock_names(self, prefix: str) -> Iterator[str]:
        self.refresh()
        seen: set[str] = set()
        for node in self.masters():
            for name in node.lock_names(prefix):
                if name not in seen:  # its slot may have moved meanwhile
                    seen.add(name)
                    yield name

    # --- connections

    def listen(self, listener: Listener, timeout_seconds: float) -> None:
        self._subscribers[self._client_id].open(listener, timeout_seconds)

    def _subscribers_of(self, claim: Claim) -> _Subscribers:
        return self._subscribers.get(client_id_of(claim.id)) or self._subscribers[self._client_id]

    def listen_at(self, node: RedisBackend, claim: Claim, timeout_seconds: float) -> None:
        """Open the subscriber at a node where a claim is about to wait."""
        claim.backend_state.node = node
        self._subscribers_of(claim).open_at(node, timeout_seconds)

    def set_callbacks(
        self, verify_holds: Callable[[], object], maintain_by: Callable[[float], object]
    ) -> None:
        self._on_switch, self._wake_by = verify_holds, maintain_by

    def wait(self, claim: Claim, wakeup: Wakeup, timeout_seconds: float) -> None:
        node: RedisBackend | None = claim.backend_state.node
        if node is None:
            wakeup.wait(timeout_seconds)
        else:
            node.wait(claim, wakeup, timeout_seconds)

    def was_disconnected(self) -> bool:
        return True in [node.was_disconnected() for node in list(self._masters.values())]

    def maintain(self, now: float) -> float | None:
        due = [node.maintain(now) for node in list(self._masters.values())]
        return min((at for at in due if at is not None), default=None)

    def ping(self, timeout_seconds: float) -> None:
        for node in self.masters():
            node.ping(timeout_seconds)

    def diagnose(self, timeout_seconds: float) -> ClusterDiagnosis:
        return ClusterDiagnosis(self.masters, timeout_seconds)

    def check_settings(self, timeout_seconds: float) -> list[str]:
        found = [
            warning
            for node in self.masters()
            for warning in node.check_settings(timeout_seconds / 4)
        ]
        return list(dict.fromkeys(found))

    def close(self, timeout_seconds: float) -> None:
        close_at = now_seconds() + timeout_seconds
        for node in list(self._masters.values()):
            node.close(max(0.0, close_at - now_seconds()))  # event loops close their subscribers
        self._threads.close()

    def forget_connections(self) -> None:
        for node in list(self._masters.values()):
            node.forget_connections()


class _ClusterCalls(SubscriberLoopCalls):
    """Learns which master has a lock before it chooses the threads that ask for it."""

    _backend: ClusterBackend

    async def _acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        if self._backend.server_of(claim.bound) is None:
            slot, deadline = _bound(claim).slot, Deadline(timeout_seconds)
            await self._in_thread(self._backend.master_of, slot, deadline)
        return await super()._acquire(claim, join, timeout_seconds)


class _HashOnly(RedisLock):
    """A lock without its queue and its tombstones."""


def _bound(target: Claim | Hold) -> ClusterLock:
    assert isinstance(target.bound, ClusterLock)
    return target.bound
