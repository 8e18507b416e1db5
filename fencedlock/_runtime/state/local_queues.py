"""The queues in which claims wait inside their process, so that a crowd costs the server little.

A *local queue* contains the claims of one client's threads, or of one event loop's tasks, that
request the same thing. Only its *members* talk to the server. The other claims wait in its
*backlog*, and the first of them becomes a member when a member gets the lock or gives up.

The queue of an ``RLock`` has room for one member. A release may pass the lock directly to the first
claim in the backlog, its *heir*, with a token that is higher by one. The holds that share one grant
of the server in this way are a *batch*. During a batch, the queue takes no new member, because its
request would be wasted. The idea is lock cohorting (Dice, Marathe and Shavit, 2012), and
``tests/tools/models/batch.py`` has a model.

All state is changed in this module. The members and the backlog are changed under ``STATE_MUTEX``.
The remaining fields are hints, which are assigned without a mutex.
"""

import copy
import math
from collections import OrderedDict
from collections.abc import Mapping
from typing import NamedTuple

from fencedlock._core.backend import Backend
from fencedlock._core.capabilities import BATCH_TOKENS, Feature
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import ClaimResponse, Grant, Waiting
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._transport.failures import add_context, backdate, began_at
from fencedlock.errors import BackendUnavailableError

CHECK_SECONDS = 1.0
"""The interval at which a thread in the backlog checks whether the backlog still moves."""

SECONDS_PER_PLACE = 0.01
"""Each claim further ahead lengthens the interval, so that a crowd does not keep the CPU busy."""

MOVING_SECONDS = 1.0
"""How long the backlog waits for a new member to reach the server. Its thread may be blocked."""

BATCH_SECONDS = 0.005
"""How long a batch may go on passing the lock, counted from the beginning of its first hold."""

BATCH_REQUEST_SECONDS = 1.0
"""A second limit for a batch, counted from its first request, because a grant can be delayed."""

ENTRY_SECONDS = 0.25
"""How long after the end of its batch an heir may still use the lock that was passed to it."""

_NO_LOOP = id(None)

type Holds = Mapping[int, Hold]


class QueueKey(NamedTuple):
    """What the claims of one local queue have in common.

    The server treats claims with the same key alike, so no claim waits in a backlog behind a claim
    that the server would serve later.
    """

    name: str
    loop_id: int
    """Separates threads and event loops, so that a blocked loop delays only its own tasks."""
    is_fair: bool
    permits: int = 0
    limit: int = 0
    """The limit of a semaphore, or 0 if the limit has been raised."""
    raised_limit_id: int = 0
    """Identifies a raised limit, so that its claims keep their queue when it is raised again."""


def _key_of(claim: Claim) -> QueueKey:
    key = QueueKey(claim.bound.name, id(claim.loop), claim.fair)
    if claim.shared is None:
        return key
    request = claim.shared.request
    if request.limit.was_changed:
        return key._replace(permits=request.permits, raised_limit_id=id(request.limit))
    return key._replace(permits=request.permits, limit=request.limit.value)


class LocalQueues:
    """The local queues of one client. A queue exists only while it has claims."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._has_batches = Feature.BATCHES in backend.capabilities
        self._by_key: dict[QueueKey, LocalQueue] = {}

    def join(self, claim: Claim, holds: Holds, *, skips_backlog: bool) -> LocalQueue | None:
        """Add a claim to its queue. Return the queue if the claim has to wait in the backlog.

        Args:
            claim: A claim that has not sent a request yet.
            holds: The holds of its lock in this client.
            skips_backlog: True makes the claim a member at once, for example because it replaces a
                member that has lost its place at the server.
        """
        if claim.shared is not None and claim.shared.request.sponsor:
            return None  # the members may be waiting for its sponsor, which waits for this claim
        key = _key_of(claim)
        with STATE_MUTEX:
            queue = self._by_key.get(key)
            if queue is None:
                size = self._backend.waiters_per_queue if claim.fair else 1
                has_batches = self._has_batches and not claim.fair
                queue = LocalQueue(self._by_key, key, size, holds if has_batches else None)
            claim.join_queue(queue)  # first, so that giving up the claim removes an empty queue
            self._by_key.setdefault(key, queue)
            is_member = queue.add(claim, skips_backlog=skips_backlog)
            return None if is_member else queue

    def pass_on(self, hold: Hold) -> bool:
        """Pass a released hold to an heir. Return False if the server must release the lock."""
        if not (self._by_key and self._has_batches) or hold.claim.fair:
            return False
        queue = self._by_key.get(_key_of(hold.claim))
        if queue is None:
            return False
        if _may_pass(hold) and queue.pass_on(hold):
            return True
        queue.fill()  # the next request travels together with the release
        return False

    def in_batches(self) -> list[LocalQueue]:
        """Return the queues that depend on a batch, and so on a thread or task that may stall."""
        return [queue for queue in list(self._by_key.values()) if queue.depends_on_batch()]

    def backlog_of(self, name: str) -> list[Claim]:
        """Return the claims on this name that wait inside the process, unknown to the server."""
        queues = [queue for key, queue in self._by_key.copy().items() if key.name == name]
        return [claim for queue in queues for claim in queue.backlog()]


class LocalQueue:
    """The members and the backlog for one key. It implements ``ClaimQueue``."""

    heir: Claim | None = None
    """The member to which the lock was passed last, until it leaves the queue."""
    _moving: Claim | None = None
    """The claim of the thread that became a member last, until the server responds to it."""
    _moved_at = 0.0
    _has_service = True
    """False while the servers cannot grant the lock to anybody."""
    _error: BackendUnavailableError | None = None
    """The error of the members' last request, if that request got no response."""
    _failing: frozenset[Claim] = frozenset()
    """The members whose requests have failed since the last response."""
    _failing_since = 0.0
    _waited_until = 0.0
    """When a member last gave up its place at the server. The lock was busy until then."""

    def __init__(
        self, queues: dict[QueueKey, LocalQueue], key: QueueKey, size: int, holds: Holds | None
    ) -> None:
        self._holds = holds
        """The holds of the lock in this client, or None if they are never passed on."""
        self._queues = queues
        """The table from which the queue removes itself when it is empty."""
        self._key = key
        self._size = size
        self._keeps_order = key.is_fair and key.loop_id == _NO_LOOP
        """True if the claims are those of threads, and must reach the server in their order."""
        self._members: dict[Claim, float | None] = {}
        """The members, each with the time at which it joined the backlog, if it did."""
        self._backlog: OrderedDict[Claim, float] = OrderedDict()
        """The other claims, each with the time at which it joined."""

    # --- joining and leaving

    def add(self, claim: Claim, *, skips_backlog: bool) -> bool:
        """Add a claim, and return True if it is a member. The caller holds ``STATE_MUTEX``."""
        if skips_backlog or (not self._backlog and len(self._members) < self._room()):
            self._members[claim] = None
            return True
        self._backlog[claim] = now_seconds()
        return False

    def leave(self, claim: Claim, hold: Hold | None = None) -> None:
        with STATE_MUTEX:
            self._members.pop(claim, None)
            self._backlog.pop(claim, None)
            if hold is None and now_seconds() < claim.alive_until:
                self._waited_until = now_seconds()
            if self._moving is claim:
                self._moving = None
            if self.heir is claim:
                self.heir = None
            if claim in self._failing:
                self._failing -= {claim}
                if not self._failing and self._has_waiter_at_server():
                    self._error = None  # that waiter may send no request that would clear it
            if self._backlog:
                # If the hold is already lost, the heartbeat may have gone to sleep for good.
                begins_turn = self._holds is not None and hold is not None and hold.is_active()
                if not begins_turn:
                    self.fill()
            elif not self._members and self._queues.get(self._key) is self:
                self._queues.pop(self._key, None)

    def depends_on_batch(self) -> bool:
        """Return True if the queue waits for a release in this process, or for its heir."""
        return self.heir is not None or not self._members

    def backlog(self) -> list[Claim]:
        """Return the claims in the backlog, in order of arrival."""
        with STATE_MUTEX:
            return list(self._backlog)

    def _first_in_backlog(self) -> Claim | None:
        # Interrupts: reentrant. With next(iter()), the backlog could change between the calls.
        for claim in self._backlog:
            return claim
        return None

    # --- leaving the backlog

    def fill(self) -> None:
        """Turn claims from the backlog into members while there is room."""
        with STATE_MUTEX:
            while len(self._members) < self._room():
                claim = self._first_in_backlog()
                if claim is None:
                    return
                if self._keeps_order:
                    self._moving = claim
                    self._moved_at = now_seconds()
                self.admit(claim)

    def _room(self) -> int:
        """Return the number of members below which the next claim may leave the backlog.

        Threads that leave the backlog together could reach the server in any order, so they leave
        one at a time. A shared lock accepts that risk once half of its members are gone, because it
        can grant more than one claim for each round trip.
        """
        if self._holds and self._is_in_batch(self._holds):
            return 0
        moving = self._moving
        if moving is None or now_seconds() >= self._moved_at + MOVING_SECONDS:
            return self._size
        return 0 if moving.shared is None else self._size // 2

    def _is_in_batch(self, holds: Holds) -> bool:
        """Return True if the lock has a holder that may still pass it to this queue."""
        now = now_seconds()
        for hold in list(holds.values()):
            if now < _end_of_batch(hold) and hold.is_active() and self.suits(hold.claim):
                return True
        return False

    def admit(self, claim: Claim) -> None:
        with STATE_MUTEX:
            # Interrupts: finish later. The wake-up comes first, so that no member is left asleep.
            # The claimant needs the mutex to find out why it was woken.
            claim.wake()
            if claim in self._backlog:
                self._members[claim] = self._backlog[claim]
                del self._backlog[claim]

    def pass_on(self, hold: Hold) -> bool:
        """Pass a released hold to the first claim in the backlog. Return False if there is none."""
        with STATE_MUTEX:
            heir = self._first_in_backlog()
            if heir is None or heir.lease_seconds != hold.lease_seconds:
                return False
            self.heir = heir
            self.admit(heir)
            return hold.pass_to(heir)

    # --- waiting in the backlog: called by the claimant

    def is_in_backlog(self, claim: Claim) -> bool:
        """Return True while the claim has to wait inside the process."""
        with STATE_MUTEX:
            return claim in self._backlog

    def suits(self, claim: Claim) -> bool:
        """Return True if the claim has the key of this queue. A raised limit changes a key."""
        return _key_of(claim) == self._key

    def check_interval_seconds(self) -> float:
        """Return how often the latest claim in the backlog should check the progress."""
        if self._key.loop_id != _NO_LOOP:
            return math.inf  # a member stalls only if the loop of all the tasks does
        return CHECK_SECONDS + len(self._backlog) * SECONDS_PER_PLACE

    def check_progress(self, claim: Claim) -> None:
        """Keep the backlog moving although the thread of a member is stuck, as in a handler."""
        self.fill()
        is_stalled = self._members and self._error is None and not self._has_waiter_at_server()
        if is_stalled and not claim.fair:
            self.admit(claim)

    def _has_waiter_at_server(self) -> bool:
        now = now_seconds()
        # Interrupts: propagate. This must not be a generator.
        return bool([member for member in list(self._members) if now < member.alive_until])

    def give_up_at(self, claim: Claim, outage_timeout: float) -> float:
        """Return the claim's deadline or the end of the outage timeout, whichever is first."""
        if self._error is None:
            return claim.give_up_at
        queued_at = self._backlog.get(claim) or self._members.get(claim) or math.inf
        return min(claim.give_up_at, max(queued_at, self._failing_since) + outage_timeout)

    def knows_lock_is_busy(self, claim: Claim) -> bool:
        """Return True if a claim whose time is over may report a timeout without a request.

        Raises:
            BackendUnavailableError: The last request of the members got no response.
        """
        error = self._error
        if error is not None:
            raise _copy_for(claim, error)
        # Otherwise a crowd whose timeouts end together would flood the client's connections.
        was_busy = self._waited_until >= self._backlog.get(claim, math.inf)
        return self._has_service and (was_busy or self._has_waiter_at_server())

    # --- the requests of the members

    def answered(self, claim: Claim, response: ClaimResponse) -> None:
        self._error = None
        self._failing = frozenset()
        self._has_service = not (isinstance(response, Waiting) and response.no_service)
        if self._moving is claim:
            self._moving = None
            self.fill()

    def failed(self, claim: Claim, error: BackendUnavailableError) -> None:
        is_first = self._error is None
        queued_at = self._members.get(claim)
        if is_first:
            self._failing_since = began_at(error) or now_seconds()
        elif queued_at is not None:
            # Without this, each claim from the backlog would start its outage timeout anew.
            backdate(error, max(queued_at, self._failing_since))
        self._failing |= {claim}
        self._error = copy.copy(error)  # a copy has no traceback, which would keep frames alive
        if is_first:
            for waiter in self.backlog():
                waiter.wake()


def _copy_for(claim: Claim, error: BackendUnavailableError) -> BackendUnavailableError:
    """Return a copy of a member's error that a claim in the backlog can raise as its own."""
    own = copy.copy(error)
    add_context(own, acquisition_id=claim.id)
    return own


# --- batches


def inherited_grant(passed: Hold) -> Grant | None:
    """Return the grant for the heir of a hold, or None if the heir comes too late to use it."""
    if now_seconds() > _end_of_batch(passed) + ENTRY_SECONDS:
        return None
    abandoned = False
    is_brief = True  # an early renewal confirms that the server still knows the batch
    return (passed.token + 1, passed.deadline, abandoned, is_brief)


def _may_pass(hold: Hold) -> bool:
    """Return True for an ordinary hold of an ``RLock`` whose batch has room for another turn."""
    return (
        not hold.claim.detached
        and not (hold.operation or hold.successor or hold.reported_at_risk)
        and hold.state is LeaseState.RELEASED
        and hold.token + 1 - hold.server_token < BATCH_TOKENS
        and now_seconds() < _end_of_batch(hold)
    )


def _end_of_batch(hold: Hold) -> float:
    first = hold.first_of_batch or hold
    return min(first.granted_at + BATCH_SECONDS, first.claim.first_sent_at + BATCH_REQUEST_SECONDS)
