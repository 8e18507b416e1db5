"""The inbox of an etcd client: one watch stream that follows the queues it waits in."""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Iterable
from queue import SimpleQueue
from typing import Any

from fencedlock.backends.etcd.connections import RANGE, WATCH, Connections
from fencedlock.backends.etcd.messages import (
    DELETE,
    OLDEST_FIRST,
    LockKeys,
    claim_of_holder,
    messages,
    read_place,
)
from fencedlock.backends.etcd.pool import GRACE_SECONDS, SUSPICION_SECONDS, Turns, View
from fencedlock.clock import now_seconds
from fencedlock.core.backend import Listener
from fencedlock.core.claims import client_id_of
from fencedlock.errors import BackendError, BackendUnavailableError
from fencedlock.runtime.interrupts import Event, make_mutex, raise_if_handlers
from fencedlock.runtime.threads import Worker

logger: logging.Logger = logging.getLogger("fencedlock")

LINGER_SECONDS = 5.0
"""How long a queue is still watched after the last waiter has left, because another often comes."""

MAX_PAUSE_SECONDS = 1.0
"""The longest pause between two attempts to open the stream again."""


FAR_CLIENTS = 5
"""With so many other clients before it, a client watches one of their places, not the holder."""

FAR_SECONDS = 0.75
"""The time after which it follows the holder for one turn, because several clients may be dead."""

MAX_IDLE_EVENTS = 5
"""After so many events without a waiter, a watch does not linger any more."""

MAX_REWRITTEN = 64
"""How many places one transaction rewrites. etcd allows 128 operations."""


class _Watch:
    """The queue of one lock, and the id of the server's watcher that follows it."""

    __slots__ = ("id", "idle_events", "is_served", "keys", "marker", "places", "queue")

    def __init__(self, keys: LockKeys, queue: LockQueue) -> None:
        self.id: int = -1
        self.keys: LockKeys = keys
        self.queue: LockQueue = queue
        self.is_served: bool = False
        """True once the present stream has brought something for this lock."""
        self.places: dict[str, Any] = {}
        """The places that were read last, by their claims."""
        self.marker: Any = None
        """The place that is watched instead of the holder. Nothing is known of the queue then."""
        self.idle_events: int = 0


def _marker_among(places: Iterable[Any]) -> Any:
    """Return which of the places before it a client watches. None if they are of too few clients.

    It is the last place of the second client ahead. If that client is dead, the one in between
    passes it over and rewrites its places, which are no markers after that.
    """
    last_of: dict[bytes, Any] = {}
    for kv in places:
        if kv.version == 1:
            client = kv.value.partition(b"/")[0]
            last_of.pop(client, None)
            last_of[client] = kv
    return list(last_of.values())[-2] if len(last_of) >= FAR_CLIENTS else None


def _passed_over(places: dict[str, Any]) -> list[str]:
    return [claim_id for claim_id, kv in places.items() if kv.version > 1]


def _by_claim(kvs: Iterable[Any], keys: LockKeys) -> dict[str, Any]:
    return {read_place(kv.value)[0]: kv for kv in kvs if kv.key.startswith(keys.queue)}


class Inbox:
    """The stream, the thread that reads it, and the queues that it follows.

    For each lock, only the holder's key is watched, and the key that tells who left the queue. Each
    event wakes every process that waits, so there should be few events. If a process dies, its
    place ends with its lease without such an event. The other waiters then wait for its turn once
    and pass it over, as they do while a dead process still has its place.

    A client that is far back in the queue watches only one place before its own, and follows the
    holder when that place changes. So a release wakes about two processes, however many wait.

    A watcher that begins at a past revision gets its first events up to 100 ms late. Each watcher
    therefore begins at the present revision. When the server has confirmed it, the queue is read.
    All that happens after this read arrives as events.
    """

    def __init__(self, connections: Connections, timeout_seconds: float) -> None:
        self._connections = connections
        self._timeout_seconds = timeout_seconds
        self._mutex = make_mutex()
        self._watches: dict[bytes, _Watch] = {}
        self._by_id: dict[int, _Watch] = {}
        self._ids = itertools.count()
        self._due: dict[bytes, float] = {}
        self._requests: SimpleQueue[Any] | None = None
        """The requests that the open stream sends; None while no stream is open."""
        self._responses: Any = None
        self._listener: Listener | None = None
        self._worker = Worker(self._run, "fencedlock-inbox")
        self._closed = Event()
        self._warned = False
        self.turns: Turns = Turns()

    def open(self, listener: Listener) -> None:
        """Start the thread that reads the stream, unless it runs already."""
        if self._listener is None and not self._closed.is_set():
            self._listener = listener
        try:
            self._worker.start()
        except RuntimeError as error:
            raise_if_handlers(error)  # the interpreter is ending; waiters ask by themselves

    def wait(
        self,
        keys: LockKeys,
        claim_id: str,
        revision: int,
        line: Iterable[Any],
        *,
        are_all: bool,
        held_since: int,
    ) -> None:
        """Follow this lock's queue for a claim that waits in it.

        ``line`` has the first places of the queue at this revision. See :meth:`LockQueue.placed`.
        """
        places = _by_claim(line, keys)
        client_id = client_id_of(claim_id)
        ahead = itertools.takewhile(lambda each: client_id_of(each) != client_id, places)
        with self._mutex:
            watch = self._watch(keys, of_pool=False)
            watch.places.update(places)
            before = [places[each] for each in ahead]
            if not watch.queue.is_awaited:
                self._aim(watch, _marker_among(before))
            elif watch.marker is not None and watch.marker not in before:
                self._aim(watch, None)
            watch.idle_events = 0
            watch.queue.wait(claim_id)
            watch.queue.heard_of_hold(held_since)
            if (
                not watch.queue.placed(claim_id, revision, list(places), are_all=are_all)
                and self._responses is not None
            ):
                self._responses.cancel()  # the next stream begins with a read of everything
            watch.queue.were_passed_over(_passed_over(places), now_seconds())
            self._forget_places(watch, places)
            next_id, due = self._next(watch)
        self._tell(next_id, due)

    def wait_in_pool(self, keys: LockKeys, claim_id: str) -> None:
        """Follow all keys of a pool for a claim that waits there."""
        with self._mutex:
            watch = self._watch(keys, of_pool=True)
            self._aim(watch, None)
            watch.idle_events = 0
            watch.queue.wait(claim_id)
            next_id, due = self._next(watch)
        self._tell(next_id, due)

    def give_up(self, keys: LockKeys, claim_id: str) -> None:
        """Record that a claim does not wait any more."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None:
                return
            watch.queue.give_up(claim_id)
            if watch.queue.is_awaited:
                next_id, due = self._next(watch)
            else:
                next_id, due = None, now_seconds() + LINGER_SECONDS
                self._due[keys.queue] = due
        self._tell(next_id, due)

    def follows(self, keys: LockKeys) -> bool:
        """Return True while events of this lock arrive."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            return watch is not None and watch.is_served

    def places_to_pass(self, keys: LockKeys, claim_id: str) -> list[Any] | None:
        """Return None unless there are claims before this one, and each has let a turn pass.

        Otherwise return those of their places that others may be watching as markers.
        """
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None or not watch.queue.may_pass_over(claim_id):
                return None
            places = [watch.places.get(each) for each in watch.queue.ahead_of({claim_id})]
        return [kv for kv in places if kv is not None and kv.version == 1][-MAX_REWRITTEN:]

    def maintain(self, now: float) -> float | None:
        """Call the claims whose time to ask has come, and end the watches that nobody needs.

        Return the local time of the next call, or None.
        """
        claim_ids = []
        with self._mutex:
            for key in [key for key, due in self._due.items() if due <= now]:
                del self._due[key]
                watch = self._watches[key]
                if watch.queue.is_awaited:
                    self._aim(watch, None)
                    claim_ids.append(self._next(watch)[0])
                else:
                    self._end(watch)
            next_at = min(self._due.values(), default=None)
        for claim_id in claim_ids:
            self._tell(claim_id, None)
        return next_at

    def close(self, timeout_seconds: float) -> None:
        """Stop reading, and wait until the thread has ended or until the timeout."""
        self._closed.set()
        if self._responses is not None:
            self._responses.cancel()
        self._worker.wait(timeout_seconds)

    def _tell(self, claim_id: str | None, due: float | None) -> None:
        """Have a claim ask for its lock now, and :meth:`maintain` called at the local time ``due``.

        The caller does not hold the mutex. The client has a mutex of its own, and a signal handler
        may have interrupted the thread that holds that one, and need ours.
        """
        if self._listener is not None:
            if claim_id is not None:
                self._listener.look_again(claim_id)
            if due is not None:
                self._listener.maintain_by(due)

    # --- called with the mutex held

    def _watch(self, keys: LockKeys, *, of_pool: bool) -> _Watch:
        watch = self._watches.get(keys.queue)
        if watch is None or isinstance(watch.queue, PoolQueue) != of_pool:
            if watch is not None:  # the name has another kind now
                self._end(watch)
            queue = PoolQueue(keys, self.turns) if of_pool else LockQueue()
            watch = self._watches[keys.queue] = _Watch(keys, queue)
        return watch

    def _aim(self, watch: _Watch, marker: Any) -> None:
        """Have the server send the events of a marker, or without one those of the holder."""
        if marker is None and watch.marker is None and self._by_id.get(watch.id) is watch:
            return
        self._cancel(watch)
        watch.marker = marker
        watch.queue.forget()
        self._send(self._create_request(watch))
        if marker is not None:
            self._due[watch.keys.queue] = now_seconds() + FAR_SECONDS

    def _forget_places(self, watch: _Watch, latest: dict[str, Any]) -> None:
        """Keep the places that the queue knows, and those that it is about to learn of."""
        if len(watch.places) > 2 * len(latest):
            known = {*latest, *watch.queue.ahead_of(set())}
            watch.places = {each: kv for each, kv in watch.places.items() if each in known}

    def _next(self, watch: _Watch) -> tuple[str | None, float | None]:
        """Return what to :meth:`_tell` the client about this queue."""
        if watch.marker is not None:
            return None, self._due.get(watch.keys.queue)
        claim_id, due = watch.queue.next(now_seconds())
        if due is not None:
            self._due[watch.keys.queue] = due
        return claim_id, due

    def _end(self, watch: _Watch) -> None:
        del self._watches[watch.keys.queue]
        self._due.pop(watch.keys.queue, None)
        self._cancel(watch)

    def _cancel(self, watch: _Watch) -> None:
        if self._by_id.get(watch.id) is watch:
            del self._by_id[watch.id]
            cancel = messages().WatchCancelRequest(watch_id=watch.id)
            self._send(messages().WatchRequest(cancel_request=cancel))

    def _send(self, request: Any) -> None:
        if self._requests is not None:
            self._requests.put(request)

    def _create_request(self, watch: _Watch) -> Any:
        # etcd's grpc-proxy ignores our ids, and counts the watches of each stream from 0. So do we.
        watch.id = next(self._ids)
        self._by_id[watch.id] = watch
        known = messages()
        end = watch.keys.queue_end if isinstance(watch.queue, PoolQueue) else watch.keys.left_end
        create = known.WatchCreateRequest(key=watch.keys.holder, range_end=end, watch_id=watch.id)
        if watch.marker is not None:
            create.key, create.range_end = watch.marker.key, b""
        return known.WatchRequest(create_request=create)

    # --- the thread

    def _run(self) -> None:
        pause = 0.0
        while not self._closed.wait(pause):
            began_at = now_seconds()
            try:
                self._read_until_cut()
            except BackendUnavailableError as error:
                logger.debug("the inbox was cut: %s", error)
            except BackendError as error:
                if not self._warned:
                    self._warned = True
                    logger.warning(
                        "queues can't be followed, so hand-offs take seconds instead "
                        "of milliseconds: %s",
                        error,
                    )
            except Exception:
                logger.exception("unexpected error in the inbox, which goes on")
            pause = (
                0.01
                if now_seconds() - began_at > MAX_PAUSE_SECONDS
                else min(MAX_PAUSE_SECONDS, 2 * pause + 0.01)
            )

    def _read_until_cut(self) -> None:
        requests: SimpleQueue[Any] = SimpleQueue()
        with self._mutex:
            self._by_id, self._ids = {}, itertools.count()
            for watch in self._watches.values():
                requests.put(self._create_request(watch))
            self._requests = requests
        try:
            with self._connections.stream(WATCH, iter(requests.get, None)) as responses:
                self._responses = responses
                if self._closed.is_set():
                    return
                for response in responses:
                    self._take(response)
        finally:
            with self._mutex:
                self._requests = None
                # No events arrive until the next stream. By what is known now, a lock may seem free
                # that has had several holders since, and its waiters seem dead.
                for watch in self._watches.values():
                    watch.queue.forget()
                    watch.is_served = False
            requests.put(None)

    def _take(self, response: Any) -> None:
        if response.canceled and "permission" in response.cancel_reason:
            raise BackendError(f"etcd says: {response.cancel_reason}")
        if response.canceled and response.watch_id < 0:
            # A new watch was refused, for example because the login of the stream has expired.
            raise BackendUnavailableError(f"etcd refuses a watch: {response.cancel_reason}")
        watch = self._by_id.get(response.watch_id)
        if watch is None:
            return  # this watch was ended meanwhile
        if response.canceled:
            # The reason may be a compaction while the server could not keep up.
            raise BackendUnavailableError(
                f"etcd ended the watch of {watch.keys.queue!r}: "
                f"{response.cancel_reason or 'compacted'}"
            )
        marker = watch.marker
        if marker is not None:
            self._look_at_marker(watch, marker, response)
        elif response.created:
            self._read_queue(watch, response.watch_id)
        elif response.events:
            self._follow(watch, response)

    def _look_at_marker(self, watch: _Watch, marker: Any, response: Any) -> None:
        has_changed = bool(response.events)
        if response.created:
            request = messages().RangeRequest(key=marker.key)
            kvs = self._connections.call(RANGE, request, self._timeout_seconds).kvs
            has_changed = not kvs or kvs[0].mod_revision != marker.mod_revision
        with self._mutex:
            if self._by_id.get(response.watch_id) is not watch:
                return
            watch.is_served = True
            if has_changed and watch.queue.is_awaited:
                self._aim(watch, None)
            elif has_changed:
                self._end(watch)

    def _read_queue(self, watch: _Watch, watch_id: int) -> None:
        request = messages().RangeRequest(
            key=watch.keys.holder, range_end=watch.keys.queue_end, **OLDEST_FIRST
        )
        answer = self._connections.call(RANGE, request, self._timeout_seconds)
        places = _by_claim(answer.kvs, watch.keys)
        held = any(kv.key == watch.keys.holder for kv in answer.kvs)
        with self._mutex:
            if self._by_id.get(watch_id) is not watch:
                return
            watch.is_served = True
            watch.places = places
            if isinstance(watch.queue, PoolQueue):
                watch.queue.kvs = {kv.key: kv for kv in answer.kvs}
            watch.queue.read(
                answer.header.revision, held=held, claim_ids=list(places), now=now_seconds()
            )
            watch.queue.were_passed_over(_passed_over(places), now_seconds())
            claim_id, due = self._next(watch)
        self._tell(claim_id, due)

    def _follow(self, watch: _Watch, response: Any) -> None:
        queue, holder = watch.queue, watch.keys.holder
        has_new_holder = False
        with self._mutex:
            if self._by_id.get(response.watch_id) is not watch:
                return
            for event in response.events:
                kv, ended = event.kv, event.type == DELETE
                if kv.mod_revision <= queue.revision:
                    continue
                if isinstance(queue, PoolQueue):
                    queue.kvs[kv.key] = kv
                    if ended:
                        del queue.kvs[kv.key]
                elif kv.key == holder:
                    if ended:
                        queue.freed(now_seconds())
                    elif kv.version == 1:
                        queue.held_by(claim_of_holder(kv.value), kv.mod_revision)
                        has_new_holder = True
                elif not ended:
                    queue.left(kv.value.decode(errors="replace"), kv.mod_revision)
            # The header's revision would be wrong here: it is the server's newest, and events up to
            # it may still be under way.
            queue.revision = max(queue.revision, response.events[-1].kv.mod_revision)
            self._step_back(watch, len(response.events), has_new_holder=has_new_holder)
            claim_id, due = self._next(watch)
        self._tell(claim_id, due)

    def _step_back(self, watch: _Watch, events: int, *, has_new_holder: bool) -> None:
        """Stop following a busy lock while no claim waits for it, or none is near its turn."""
        if not watch.queue.is_awaited:
            watch.idle_events += events
            if watch.idle_events > MAX_IDLE_EVENTS and not isinstance(watch.queue, PoolQueue):
                self._end(watch)
        elif has_new_holder:
            places = [watch.places.get(each) for each in watch.queue.living_ahead()]
            marker = _marker_among(filter(None, places))
            if marker is not None:
                self._aim(watch, marker)


_MAX_LOGGED = 64
"""The number of events that are remembered, because answers may be older than the last events."""


class LockQueue:
    """The holder and the queue of one lock at a revision.

    The server decides who gets the lock. A LockQueue only says when it is worth asking.

    No events tell who joins the queue, because each of them would wake all other waiters. Instead,
    a claim that takes a place is told which claims are before it.

    No event tells that a waiting process was killed, because its place lives as long as its lease.
    Therefore a claim that lets its turn pass is suspected of being dead. It keeps its place, but
    the others do not wait for it again for a while.
    """

    def __init__(self) -> None:
        self.revision: int = 0
        """The revision up to which all events have been applied; 0 while nothing is known."""
        self._places: dict[str, None] = {}
        """The ids of the claims in the queue, in its order. Used as an ordered set."""
        self._places_at = 0
        """The revision at which the places were read. Since then, places were only removed."""
        self._are_all = True
        """False if more claims than the known ones are before our claims."""
        self._early: tuple[str, int, Iterable[str], bool] | None = None
        """The arguments of the latest call of :meth:`placed` while nothing was known."""
        self._log: deque[tuple[int, str]] = deque(maxlen=_MAX_LOGGED)
        """The claims that have left the queue, each after the revision at which it left."""
        self._suspects: dict[str, float] = {}
        """The claims that have let a turn pass, each with the local time until which nobody waits
        for it again.
        """
        self._silent: dict[str, float] = {}
        """The same for other clients that have shown no life since one of their claims did so."""
        self._heard_of: set[str] = set()
        self._now = 0.0
        """The local time of the last call that told it."""
        self._ours: set[str] = set()
        self._free_since: float | None = None
        self._called = ""
        """The claim that was told to ask for the free lock. It is told again if nothing has
        happened for a while.
        """
        self._called_at = 0.0

    # --- what the server says

    def read(self, revision: int, *, held: bool, claim_ids: Iterable[str], now: float) -> None:
        """Take over the holder and the queue, in its order, as read at this revision."""
        self.revision = revision
        self._log.clear()
        self._stand(revision, claim_ids)
        self._called = ""
        # The time that a claim has to take the lock counts only from when we see that it is free.
        self._free_since = None if held else now
        if self._early is not None:
            claim_id, later, ahead, are_all = self._early
            self._early = None
            self.placed(claim_id, later, ahead, are_all=are_all)

    def placed(self, claim_id: str, revision: int, ahead: Iterable[str], *, are_all: bool) -> bool:
        """Record that a claim of this client was behind the claims ``ahead`` at this revision.

        ``are_all`` is False if there were other claims before it too. Other claims of this client
        may be among those before it.

        Return False if too much has happened since that revision. The caller must then read
        everything again.
        """
        if not self.revision:
            if self._early is None or revision > self._early[1]:
                self._early = claim_id, revision, ahead, are_all
        elif revision > self._places_at:
            if len(self._log) == _MAX_LOGGED and self._log[0][0] > revision:
                return False
            places = dict.fromkeys(ahead)
            if not are_all:
                places.update(dict.fromkeys(other for other in self._places if other in self._ours))
            places.setdefault(claim_id)
            gone = {other for at, other in self._log if at > revision}
            self._stand(revision, (other for other in places if other not in gone), are_all=are_all)
        return True

    def _stand(self, revision: int, claim_ids: Iterable[str], *, are_all: bool = True) -> None:
        self._places, self._places_at, self._are_all = dict.fromkeys(claim_ids), revision, are_all
        self._suspects = {
            claim_id: until
            for claim_id, until in self._suspects.items()
            if claim_id in self._places
        }

    def _suspect(self, claim_ids: Iterable[str]) -> None:
        for claim_id in claim_ids:
            if claim_id not in self._suspects and claim_id not in self._ours:
                self._silent.setdefault(client_id_of(claim_id), self._now + SUSPICION_SECONDS)
            self._suspects.setdefault(claim_id, self._now + SUSPICION_SECONDS)

    def were_passed_over(self, claim_ids: list[str], now: float) -> None:
        """Suspect the claims that another client has passed over, each of them once."""
        if self.revision:
            for claim_id in set(claim_ids) - self._heard_of - self._ours:
                self._suspects.setdefault(claim_id, now + SUSPICION_SECONDS)
            self._heard_of = set(claim_ids)

    def _is_suspect(self, claim_id: str) -> bool:
        """Return True also for the later claims of a dead client, so that it costs one wait."""
        return claim_id in self._suspects or client_id_of(claim_id) in self._silent

    def ahead_of(self, claim_ids: set[str]) -> list[str]:
        """Return the claims before the first of these, or all claims if none has a place."""
        return list(itertools.takewhile(lambda each: each not in claim_ids, self._places))

    def living_ahead(self) -> list[str]:
        """Return the claims that are not suspected before our first one, if its place is known."""
        ahead = self.ahead_of(self._ours)
        if len(ahead) == len(self._places):
            return []
        return [each for each in ahead if not self._is_suspect(each)]

    def forget(self) -> None:
        """Know nothing until the next :meth:`read`, because events may have been missed."""
        self.revision = 0

    def held_by(self, claim_id: str, revision: int) -> None:
        """Record a grant to this claim. The claims before it in the queue were passed over."""
        self._free_since, self._called = None, ""
        if claim_id in self._places:
            self._suspect(itertools.takewhile(lambda ahead: ahead != claim_id, self._places))
        self.left(claim_id, revision)

    def freed(self, now: float) -> None:
        """Record that the hold has ended."""
        self._free_since, self._called, self._now = now, "", now
        for claim_id in [each for each, until in self._suspects.items() if until <= now]:
            del self._suspects[claim_id]  # it may have been slow once, and is waited for again
        if self._silent:
            self._silent = {client: until for client, until in self._silent.items() if until > now}

    def left(self, claim_id: str, revision: int) -> None:
        """Record that a claim has no place any more."""
        self._log.append((revision, claim_id))
        self._places.pop(claim_id, None)
        self._suspects.pop(claim_id, None)
        self._silent.pop(client_id_of(claim_id), None)
        if self._called == claim_id:
            self._called = ""

    # --- our own waiters

    @property
    def is_awaited(self) -> bool:
        """True while at least one claim of this client waits."""
        return bool(self._ours)

    def wait(self, claim_id: str) -> None:
        """Record that a claim of this client waits."""
        self._ours.add(claim_id)

    def heard_of_hold(self, revision: int) -> None:
        """Record that the lock is held since this revision, whose event may not have come yet."""
        if revision > self.revision:
            self._free_since = None

    def give_up(self, claim_id: str) -> None:
        """Record that a claim of this client does not wait any more."""
        self._ours.discard(claim_id)

    def may_pass_over(self, claim_id: str) -> bool:
        """Return True if there are claims before this one, and all have let a turn pass."""
        if not self.revision or not self._are_all or claim_id not in self._places:
            return False
        for place, ahead in enumerate(self._places):
            if ahead == claim_id:
                return place > 0
            if not self._is_suspect(ahead):
                return False
        return False

    def next(self, now: float) -> tuple[str | None, float | None]:
        """Return which of our claims should ask for the lock now, and when to call this again.

        The claim is None if none should ask. The time is None if only an event can change anything.
        If an event comes before that time, call this then.
        """
        self._now = now
        if self._free_since is None or not self.revision or not self._ours:
            return None, None
        passed: list[str] = []
        clients: set[str] = set()
        """The clients whose turn it may be. One that has died has lost all of its claims."""
        for claim_id in self._places:
            if claim_id in self._ours:
                due = self._free_since + GRACE_SECONDS * len(clients)
                if now < due:
                    return None, due
                if not all(map(self._is_suspect, passed)):
                    self._suspect(passed)
                    self._free_since = now  # the turn of those behind them begins now
                if self._called == claim_id and now < self._called_at + GRACE_SECONDS:
                    return None, self._called_at + GRACE_SECONDS
                self._called, self._called_at = claim_id, now
                return claim_id, now + GRACE_SECONDS
            passed.append(claim_id)
            if not self._is_suspect(claim_id):
                clients.add(client_id_of(claim_id))
        return None, None


class PoolQueue(LockQueue):
    """The same for a pool, all of whose keys are followed."""

    def __init__(self, keys: LockKeys, turns: Turns) -> None:
        super().__init__()
        self.kvs: dict[bytes, Any] = {}
        self._keys, self._turns = keys, turns
        self._calls: dict[str, float] = {}
        """The claims that were told to ask, with the local time at which they are told again."""

    def wait(self, claim_id: str) -> None:
        super().wait(claim_id)
        if claim_id in self._calls:  # it has asked in vain, so the events are behind the server
            self._calls[claim_id] = now_seconds() + GRACE_SECONDS / 10

    def give_up(self, claim_id: str) -> None:
        super().give_up(claim_id)
        self._calls.pop(claim_id, None)

    def next(self, now: float) -> tuple[str | None, float | None]:
        if not (self.revision and self._ours):
            return None, None
        view, again_at = View(self._keys, self.kvs.values(), self.revision), None
        blocked_limit = -1
        for place in view.places:
            waiter = place.waiter
            if waiter.owner in self._ours and waiter.limit > blocked_limit:
                may_go, is_pending = self._turns.may_go(view, waiter)
                again_at = now + GRACE_SECONDS / 4 if may_go or is_pending else again_at
                if not may_go and place.kind == view.kind:  # another kind has to be refused
                    blocked_limit = waiter.limit
                    continue
                if self._calls.get(waiter.owner, 0.0) <= now:
                    self._calls[waiter.owner] = now + 4 * GRACE_SECONDS
                    return waiter.owner, again_at
                if self._calls[waiter.owner] - now > 3 * GRACE_SECONDS:
                    break  # it asks just now. Later, its event loop may be blocked.
        return None, again_at
