"""The watcher of an etcd client: one watch stream for all queues in which the client waits.

Waiters should learn of a release at once, without polling, and without each release waking every
waiting process. :class:`Watcher` chooses which keys to watch, and applies their events to the
client's copy of each queue. The module ``queues`` decides from that copy which claim to wake, and
defines place, turn and passing over.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable
from queue import SimpleQueue

from fencedlock._backends.etcd.connections import RANGE, WATCH, Connections, ResponseStream
from fencedlock._backends.etcd.keys import LockKeys, claim_of_holder, expiry_of, read_place
from fencedlock._backends.etcd.message_types import (
    KeyValue,
    Message,
    RangeResponse,
    WatchResponse,
)
from fencedlock._backends.etcd.messages import DELETE, MAX_REWRITTEN, OLDEST_FIRST, messages
from fencedlock._backends.etcd.queues import LockQueue, NextStep, SharedLockQueue
from fencedlock._backends.etcd.turns import Turns
from fencedlock._backends.etcd.view import View
from fencedlock._core.backend import Listener
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import Event, make_mutex, raise_if_handlers
from fencedlock._platform.threads import Worker
from fencedlock.errors import BackendError, BackendUnavailableError

logger: logging.Logger = logging.getLogger("fencedlock")

LINGER_SECONDS = 5.0
"""How long a queue stays watched after its last local waiter has left, in case another comes."""

MAX_PAUSE_SECONDS = 1.0
"""The longest pause between two attempts to open the stream again."""


FAR_CLIENTS = 5
"""With this many clients ahead of it, a client watches some of their places, not the holder."""

POLL_SECONDS = 0.75
"""The shortest interval at which such a client polls the holders, in case its markers are dead."""

POLL_SECONDS_PER_CLIENT = 0.05
"""How much each client ahead contributes to that interval."""

MAX_POLL_SECONDS = 5.0
"""The longest interval between two such polls."""

MAX_IDLE_EVENTS = 5
"""A lingering watch ends early after this many events without a local waiter."""


class _Marker:
    """A watched place of another client. A change of the place means that our turn is near."""

    __slots__ = ("_changed_at", "id", "key", "seen_at")

    def __init__(self, key: bytes) -> None:
        self.id: int = -1
        self.key: bytes = key
        self.seen_at: int = 0
        """The ``mod_revision`` that the place had when it was chosen."""
        self._changed_at = 0

    def heard_of(self, revision: int) -> None:
        """Record that the key was written at this revision, or was missing then."""
        self._changed_at = max(self._changed_at, revision)

    @property
    def has_changed(self) -> bool:
        return self._changed_at > self.seen_at


class _Watch:
    """The queue of one lock, and the watches on the server that report its changes.

    The :class:`Watcher` changes the fields, the markers and the queue, under its mutex.
    """

    __slots__ = (
        "expiry_revision",
        "id",
        "idle_events",
        "is_served",
        "keys",
        "markers",
        "places",
        "poll_seconds",
        "poller",
        "queue",
    )

    def __init__(self, keys: LockKeys, queue: LockQueue) -> None:
        self.id: int | None = None
        """The id of the watch on the holder. Without that watch, the queue is not up to date."""
        self.keys: LockKeys = keys
        self.queue: LockQueue = queue
        self.is_served: bool = False
        """True once the current stream has delivered something for this lock."""
        self.places: dict[str, KeyValue] = {}
        """The places that were read last, by the ids of their claims."""
        self.markers: list[_Marker] = []
        """Markers stay after they have changed, because clients that take turns keep their order.
        """
        self.poll_seconds: float = 0.0
        self.poller: str = ""
        """The claim that was woken to poll the holders, and has not begun to poll yet."""
        self.expiry_revision: int = 0
        """The latest revision at which a hold is known to have been kept or detached."""
        self.idle_events: int = 0
        """How many events have arrived since the last claim of this client stopped waiting."""

    @property
    def is_far(self) -> bool:
        """True while claims wait, and only the markers and the polls show when their turn comes."""
        return self.id is None and self.queue.is_awaited


def _last_places(places: Iterable[KeyValue]) -> list[KeyValue]:
    """Return the last place of each client, in the order of the queue."""
    last_of: dict[bytes, KeyValue] = {}
    for kv in places:
        client = kv.value.partition(b"/")[0]
        last_of.pop(client, None)
        last_of[client] = kv
    return list(last_of.values())


def _passed_over(places: dict[str, KeyValue]) -> list[str]:
    """Return the claims whose places another client has rewritten, after they missed a turn."""
    return [claim_id for claim_id, kv in places.items() if kv.version > 1]


def _to_rewrite(places: Iterable[KeyValue | None]) -> list[KeyValue]:
    """Return the last of the places that nobody has rewritten, as many as fit in a request."""
    return [kv for kv in places if kv is not None and kv.version == 1][-MAX_REWRITTEN:]


def _by_claim(kvs: Iterable[KeyValue], keys: LockKeys) -> dict[str, KeyValue]:
    return {read_place(kv.value).claim_id: kv for kv in kvs if kv.key.startswith(keys.queue)}


class Watcher:
    """The watch stream, the thread that reads it, and the queues that it follows.

    For an exclusive lock, only two keys are watched: the holder, and the key that reports who left
    the queue. Each event wakes every waiting process, so there should be few events. If a process
    dies, its place expires with its lease, without such an event. The other waiters then wait for
    its turn once and pass it over, as they do while a dead process still has its place.

    A client that is far back in the queue watches only places just ahead of its own, the *markers*,
    and follows the holder when a marker changes. A release therefore wakes about two processes,
    however many are waiting. The markers of dead clients may never change, so such a client also
    polls the holders.

    A watch that begins at a past revision gets its first events up to 100 ms late. Each watch
    therefore begins at the current revision, and the queue is read after the server has confirmed
    the watch. Everything that happens after that read arrives as events.

    The fields change as follows. The listener is notified only after ``_mutex``, which is
    reentrant, has been released.

    - ``_watches`` with their queues and markers, ``_by_id``, ``_ids`` and ``_due``: threads that
      request or withdraw a claim, the heartbeat and the watcher's thread, under ``_mutex``.
    - ``_requests``: the watcher's thread, under ``_mutex``.
    - ``_responses`` and ``_warned``: only the watcher's thread, without the mutex. Other threads
      read ``_responses`` to cancel the stream.
    - ``_listener``: :meth:`open`, before it starts the thread, without the mutex.
    - :attr:`turns` is also used without the mutex. See :class:`Turns`.
    """

    def __init__(self, connections: Connections, timeout_seconds: float) -> None:
        self._connections = connections
        self._timeout_seconds = timeout_seconds
        self._mutex = make_mutex()
        self._watches: dict[bytes, _Watch] = {}
        self._by_id: dict[int, _Watch] = {}
        self._ids = itertools.count()
        self._due: dict[bytes, float] = {}
        """When :meth:`maintain` must next attend to each queue, by the prefix of the queue."""
        self._requests: SimpleQueue[Message] | None = None
        """The requests for the open stream to send, or None while no stream is open."""
        self._responses: ResponseStream | None = None
        self._listener: Listener | None = None
        self._worker = Worker(self._run, "fencedlock-watcher")
        self._closed = Event()
        self._warned = False
        self.turns: Turns = Turns()

    def open(self, listener: Listener) -> None:
        """Start the thread that reads the stream, unless it is already running."""
        if self._listener is None and not self._closed.is_set():
            self._listener = listener
        try:
            self._worker.start()
        except RuntimeError as error:
            raise_if_handlers(error)  # the interpreter is shutting down, so waiters have to poll

    def wait(
        self,
        keys: LockKeys,
        claim_id: str,
        revision: int,
        first_places: Iterable[KeyValue],
        *,
        are_all: bool,
        held_since: int,
    ) -> None:
        """Follow the queue of an exclusive lock for a claim that waits in it.

        ``first_places`` is the start of the queue at this revision. See :meth:`LockQueue.placed`.
        """
        places = _by_claim(first_places, keys)
        client_id = client_id_of(claim_id)
        ahead = itertools.takewhile(lambda each: client_id_of(each) != client_id, places)
        with self._mutex:
            watch = self._ensure_watch(keys, is_shared=False)
            watch.places.update(places)
            before = [places[each] for each in ahead]
            if not watch.queue.is_awaited:
                self._choose_keys_to_watch(watch, [kv for kv in before if kv.version == 1])
            else:
                self._check_markers(watch, before)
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
            step = self._schedule_next(watch)
            has_missed_expiry = revision < watch.expiry_revision
        self._notify(step)
        if has_missed_expiry:
            self._notify(NextStep(claim_id, None))

    def wait_for_shared_lock(self, keys: LockKeys, claim_id: str, view: View) -> None:
        """Follow all keys of a shared lock for a claim that has its place in this view."""
        before = self.turns.places_that_block(view, [claim_id])
        with self._mutex:
            watch = self._ensure_watch(keys, is_shared=True)
            assert isinstance(watch.queue, SharedLockQueue)
            watch.queue.note_permit_request(claim_id, view)
            if not watch.queue.is_awaited:
                self._choose_keys_to_watch(watch, before)
            else:
                self._check_markers(watch, before)
            watch.idle_events = 0
            watch.queue.wait(claim_id)
            step = self._schedule_next(watch)
        self._notify(step)

    def begin_poll(self, keys: LockKeys, claim: Claim) -> bool:
        """Return True, once, if the claim was woken only to poll the holders."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None or watch.poller != claim.id:
                return False
            watch.poller = ""
            return not watch.queue.has_changed_its_request(claim)

    def polled(self, keys: LockKeys, holders: View) -> None:
        """Follow the holder if a poll has found that one of our claims might be granted."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is not None and watch.is_far and watch.queue.has_room_beside(holders):
                self._follow_holder(watch)

    def give_up(self, keys: LockKeys, claim_id: str) -> None:
        """Record that a claim does not wait any more."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None:
                return
            watch.queue.give_up(claim_id)
            if watch.queue.is_awaited:
                step = self._schedule_next(watch)
            else:
                if watch.markers:  # the client's next claim will probably be far back again
                    self._leave_holder(watch)
                due = now_seconds() + LINGER_SECONDS
                self._due[keys.queue] = due
                step = NextStep(None, due)
        self._notify(step)

    def follows(self, keys: LockKeys) -> bool:
        """Return True while events of this lock arrive."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            return watch is not None and watch.is_served

    def places_to_pass(self, keys: LockKeys, claim_id: str) -> list[KeyValue] | None:
        """Return the places to rewrite if the claim may pass over all claims ahead of it.

        These are the places that other clients may be watching as markers. Return None if no claim
        is ahead, or if any claim ahead has not missed a turn.
        """
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None or not watch.queue.may_pass_over(claim_id):
                return None
            places = [watch.places.get(each) for each in watch.queue.ahead_of({claim_id})]
        return _to_rewrite(places)

    def suspected_places(self, keys: LockKeys, claim_id: str) -> list[KeyValue]:
        """Return the places ahead of this claim that have missed a turn, but do not show it yet."""
        with self._mutex:
            watch = self._watches.get(keys.queue)
            if watch is None:
                return []
            places = [watch.places.get(each) for each in watch.queue.suspects_ahead_of(claim_id)]
        return _to_rewrite(places)

    def maintain(self, now: float) -> float | None:
        """Wake the claims whose request is due, and end the watches that nobody needs.

        Return the local time at which to call this again, or None.
        """
        claim_ids: list[str | None] = []
        with self._mutex:
            for key in [key for key, due in self._due.items() if due <= now]:
                del self._due[key]
                watch = self._watches[key]
                if not watch.queue.is_awaited:
                    self._end(watch)
                elif watch.is_far and not watch.poller:
                    watch.poller = min(watch.queue.ours)
                    self._due[key] = now + watch.poll_seconds
                    claim_ids.append(watch.poller)
                else:
                    # If the last poll has not begun, the thread or event loop of its claim may be
                    # blocked, while other claims could go on.
                    self._follow_holder(watch)
                    claim_ids.append(self._schedule_next(watch).claim_id)
            next_at = min(self._due.values(), default=None)
        for claim_id in claim_ids:
            self._notify(NextStep(claim_id, None))
        return next_at

    def close(self, timeout_seconds: float) -> None:
        """Stop reading, and wait until the thread has ended or until the timeout."""
        self._closed.set()
        if self._responses is not None:
            self._responses.cancel()
        self._worker.wait(timeout_seconds)

    def _notify(self, step: NextStep) -> None:
        """Wake the claim of this step, and have :meth:`maintain` called when the step is due.

        The caller must not hold the mutex. The listener takes the client's mutex, and a signal
        handler that has interrupted the holder of that mutex may need the watcher's mutex.
        """
        if self._listener is not None:
            if step.claim_id is not None:
                self._listener.request_poll(step.claim_id)
            if step.due is not None:
                self._listener.maintain_by(step.due)

    # --- called with the mutex held

    def _ensure_watch(self, keys: LockKeys, *, is_shared: bool) -> _Watch:
        watch = self._watches.get(keys.queue)
        if watch is None or isinstance(watch.queue, SharedLockQueue) != is_shared:
            if watch is not None:  # the name is now used for another kind of lock
                self._end(watch)
            queue = SharedLockQueue(keys, self.turns) if is_shared else LockQueue()
            watch = self._watches[keys.queue] = _Watch(keys, queue)
        return watch

    def _choose_keys_to_watch(self, watch: _Watch, before: list[KeyValue]) -> None:
        """Choose what to watch for the client's first claim, which is behind these places."""
        if not self._switch_to_markers(watch, before):
            self._set_markers(watch, [])
            self._follow_holder(watch)

    def _switch_to_markers(self, watch: _Watch, before: list[KeyValue]) -> bool:
        """Watch markers instead of the holder, if many clients have places ahead of ours.

        For an exclusive lock, the marker is the last place of the second client ahead. If that
        client is dead, the client in between passes it over and rewrites its places. A shared lock
        may have room for both clients, so that nobody is passed over. Therefore both clients are
        watched for a shared lock.

        Return True if the client now watches only markers.
        """
        last = _last_places(before)
        if len(last) < FAR_CLIENTS:
            return False
        second_ahead, directly_ahead = last[-2:]
        if isinstance(watch.queue, SharedLockQueue):
            self._set_markers(watch, [second_ahead, directly_ahead])
        else:
            self._set_markers(watch, [second_ahead])
        if [marker for marker in watch.markers if marker.has_changed]:
            return False
        self._leave_holder(watch)
        for_distance = min(POLL_SECONDS_PER_CLIENT * len(last), MAX_POLL_SECONDS)
        watch.poll_seconds = max(POLL_SECONDS, for_distance)
        self._due[watch.keys.queue] = now_seconds() + watch.poll_seconds
        return True

    def _check_markers(self, watch: _Watch, before: list[KeyValue]) -> None:
        """Follow the holder unless the markers are unchanged and still ahead of our first place."""
        if watch.is_far:
            revisions = {kv.key: kv.mod_revision for kv in before}
            if [each for each in watch.markers if revisions.get(each.key) != each.seen_at]:
                self._follow_holder(watch)

    def _set_markers(self, watch: _Watch, places: list[KeyValue]) -> None:
        revisions = {kv.key: kv.mod_revision for kv in places}
        known = {marker.key: marker for marker in watch.markers}
        watch.markers = [known.get(key) or _Marker(key) for key in revisions]
        for marker in watch.markers:
            marker.seen_at = revisions[marker.key]
            if marker.key not in known:
                marker.id = self._create(watch, marker.key)
        for marker in known.values():
            if marker.key not in revisions:
                self._cancel(marker.id)

    def _follow_holder(self, watch: _Watch) -> None:
        watch.poller = ""
        if watch.id is None:
            keys = watch.keys
            end = keys.queue_end if isinstance(watch.queue, SharedLockQueue) else keys.left_end
            watch.id = self._create(watch, keys.holder, end)

    def _leave_holder(self, watch: _Watch) -> None:
        watch.poller = ""
        watch.queue.forget()
        if watch.id is not None:
            watch_id = watch.id
            watch.id = None
            self._cancel(watch_id)

    def _forget_places(self, watch: _Watch, latest: dict[str, KeyValue]) -> None:
        """Drop stored places, except those that the queue knows or is about to learn of."""
        if len(watch.places) > 2 * len(latest):
            known = {*latest, *watch.queue.ahead_of(set())}
            watch.places = {each: kv for each, kv in watch.places.items() if each in known}

    def _schedule_next(self, watch: _Watch) -> NextStep:
        """Decide the next step for this queue, and record when it is due."""
        if watch.is_far:
            return NextStep(None, self._due.get(watch.keys.queue))
        step = watch.queue.next(now_seconds())
        if step.due is not None:
            self._due[watch.keys.queue] = step.due
        return step

    def _end(self, watch: _Watch) -> None:
        del self._watches[watch.keys.queue]
        self._due.pop(watch.keys.queue, None)
        self._leave_holder(watch)
        self._set_markers(watch, [])

    def _create(self, watch: _Watch, key: bytes, range_end: bytes = b"") -> int:
        """Request a new watch from the server, and return its id."""
        # etcd's grpc-proxy ignores the requested id, and numbers the watches of each stream from 0.
        # The client numbers them in the same way, so that the ids agree.
        watch_id = next(self._ids)
        self._by_id[watch_id] = watch
        create = messages().WatchCreateRequest(key=key, range_end=range_end, watch_id=watch_id)
        self._send(messages().WatchRequest(create_request=create))
        return watch_id

    def _cancel(self, watch_id: int) -> None:
        if self._by_id.pop(watch_id, None) is not None:
            cancel = messages().WatchCancelRequest(watch_id=watch_id)
            self._send(messages().WatchRequest(cancel_request=cancel))

    def _send(self, request: Message) -> None:
        if self._requests is not None:
            self._requests.put(request)

    # --- the thread

    def _run(self) -> None:
        pause = 0.0
        while not self._closed.wait(pause):
            began_at = now_seconds()
            try:
                self._read_until_cut()
            except BackendUnavailableError as error:
                logger.debug("the watch stream was interrupted: %s", error)
            except BackendError as error:
                if not self._warned:
                    self._warned = True
                    logger.warning(
                        "can't get release notifications from etcd, so waiters poll and hand-offs "
                        "take seconds instead of milliseconds: %s",
                        error,
                    )
            except Exception:
                logger.exception("unexpected error while listening for lock releases; continuing")
            if now_seconds() - began_at > MAX_PAUSE_SECONDS:
                pause = 0.01
            else:
                pause = min(MAX_PAUSE_SECONDS, 2 * pause + 0.01)

    def _read_until_cut(self) -> None:
        requests: SimpleQueue[Message] = SimpleQueue()
        with self._mutex:
            self._ids = itertools.count()
            self._by_id = {}
            self._requests = requests
            for watch in self._watches.values():
                for marker in watch.markers:
                    marker.id = self._create(watch, marker.key)
                if watch.id is not None:
                    watch.id = None
                    self._follow_holder(watch)
        try:
            with self._connections.stream(WATCH, iter(requests.get, None)) as responses:
                self._responses = responses
                if self._closed.is_set():
                    return
                for response in responses:
                    self._handle_response(response)
        finally:
            with self._mutex:
                self._requests = None
                # No events arrive until the next stream is open. With the old state, a lock could
                # seem free although it has had several holders since, and its waiters would seem
                # dead.
                for watch in self._watches.values():
                    watch.queue.forget()
                    watch.is_served = False
            requests.put(None)

    def _handle_response(self, response: WatchResponse) -> None:
        if response.canceled and "permission" in response.cancel_reason:
            raise BackendError(f"etcd returned an error: {response.cancel_reason}")
        if response.canceled and response.watch_id < 0:
            # A new watch was refused, for example because the login of the stream has expired.
            raise BackendUnavailableError(
                f"etcd refused to send release notifications ({response.cancel_reason}). "
                "fencedlock retries automatically"
            )
        watch = self._by_id.get(response.watch_id)
        if watch is None:
            return  # the watch was cancelled in the meantime
        if response.canceled:
            # One possible reason is a compaction while the server could not keep up.
            raise BackendUnavailableError(
                f"etcd stopped sending release notifications for {watch.keys.queue!r} "
                f"({response.cancel_reason or 'this client fell too far behind'}). "
                "fencedlock reconnects automatically"
            )
        with self._mutex:  # a marker gets its id after the request was sent
            markers = [marker for marker in watch.markers if marker.id == response.watch_id]
        if markers:
            self._hear_of_marker(watch, markers[0], response)
        elif response.created:
            self._read_queue(watch, response.watch_id)
        elif response.events:
            self._follow(watch, response)

    def _hear_of_marker(self, watch: _Watch, marker: _Marker, response: WatchResponse) -> None:
        revisions = [event.kv.mod_revision for event in response.events]
        if response.created:
            request = messages().RangeRequest(key=marker.key)
            found: RangeResponse = self._connections.call(RANGE, request, self._timeout_seconds)
            revisions.append(found.kvs[0].mod_revision if found.kvs else found.header.revision)
        with self._mutex:
            if self._by_id.get(response.watch_id) is not watch:
                return
            watch.is_served = True
            marker.heard_of(max(revisions, default=0))
            if watch.is_far and marker.has_changed:
                self._follow_holder(watch)
            self._end_if_idle(watch, len(response.events))

    def _read_queue(self, watch: _Watch, watch_id: int) -> None:
        request = messages().RangeRequest(
            key=watch.keys.holder, range_end=watch.keys.queue_end, **OLDEST_FIRST
        )
        found: RangeResponse = self._connections.call(RANGE, request, self._timeout_seconds)
        places = _by_claim(found.kvs, watch.keys)
        held = any(kv.key == watch.keys.holder for kv in found.kvs)
        with self._mutex:
            if self._by_id.get(watch_id) is not watch:
                return
            watch.is_served = True
            watch.places = places
            if isinstance(watch.queue, SharedLockQueue):
                watch.queue.replace_keys(found.kvs)
            watch.queue.read(
                found.header.revision, held=held, claim_ids=list(places), now=now_seconds()
            )
            watch.queue.were_passed_over(_passed_over(places), now_seconds())
            step = self._schedule_next(watch)
        self._notify(step)
        self._announce_expiry(watch, found.kvs)

    def _follow(self, watch: _Watch, response: WatchResponse) -> None:
        queue = watch.queue
        has_new_holder = False
        with self._mutex:
            if self._by_id.get(response.watch_id) is not watch:
                return
            for event in response.events:
                kv = event.kv
                ended = event.type == DELETE
                if kv.mod_revision <= queue.revision:
                    continue
                if isinstance(queue, SharedLockQueue):
                    queue.changed(kv, is_deleted=ended)
                    has_new_holder |= kv.version == 1 and kv.key.startswith(watch.keys.permits)
                elif kv.key == watch.keys.holder:
                    if ended:
                        queue.freed(now_seconds())
                    elif kv.version == 1:
                        queue.held_by(claim_of_holder(kv.value), kv.mod_revision)
                        has_new_holder = True
                elif not ended:
                    queue.left(kv.value.decode(errors="replace"), kv.mod_revision)
            # The revision in the header would be wrong here. It is the server's latest revision,
            # and events up to that revision may still be in flight.
            queue.applied_up_to(response.events[-1].kv.mod_revision)
            if has_new_holder and queue.is_awaited:
                self._switch_to_markers(watch, self._living_ahead(watch))
            self._end_if_idle(watch, len(response.events))
            step = self._schedule_next(watch)
        self._notify(step)
        self._announce_expiry(watch, [event.kv for event in response.events])

    def _announce_expiry(self, watch: _Watch, kvs: Iterable[KeyValue]) -> None:
        """If these keys show a new expiry, wake our claims, so that they learn when to poll."""
        holders = [kv for kv in kvs if kv.key == watch.keys.holder]
        if not holders or expiry_of(holders[-1].value) is None:
            return
        with self._mutex:
            watch.expiry_revision = holders[-1].mod_revision
            claim_ids = sorted(watch.queue.ours)
        for claim_id in claim_ids:
            self._notify(NextStep(claim_id, None))

    def _living_ahead(self, watch: _Watch) -> list[KeyValue]:
        """Return the places ahead of our first place whose claims have not missed a turn."""
        if isinstance(watch.queue, SharedLockQueue):
            return self.turns.places_that_block(watch.queue.view(), watch.queue.ours)
        places = [watch.places.get(each) for each in watch.queue.living_ahead()]
        return [kv for kv in places if kv is not None and kv.version == 1]

    def _end_if_idle(self, watch: _Watch, events: int) -> None:
        """Stop watching a busy lock for which no claim of this client waits."""
        if not watch.queue.is_awaited:
            watch.idle_events += events
            if watch.idle_events > MAX_IDLE_EVENTS:
                self._end(watch)
