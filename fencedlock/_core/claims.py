"""Claims and holds as plain state, which changes by a table of transitions and clock readings.

A :class:`Claim` is one outermost attempt of one owner on one lock. When it is granted, it gets a
:class:`Hold`, whose lease changes its state by the table
:data:`LEASE_TRANSITIONS`. Both refer to their lock as a :class:`BoundLock`,
which a backend implements. Nothing here does I/O or starts threads.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, cast, runtime_checkable

from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.leases import (
    LEASE_TRANSITIONS,
    TRUSTED_FRACTION,
    LeaseEvent,
    LeaseState,
)
from fencedlock._core.responses import ClaimResponse, Gone, Grant, ReleaseResponse, Waiting
from fencedlock._core.shared_locks import WRITE, Allocation, PermitRequest
from fencedlock._platform.clock import Deadline
from fencedlock._token import FencingToken, slot_name

if TYPE_CHECKING:
    from fencedlock._platform.interrupts import Event
    from fencedlock._runtime.cohort import Cohorts
    from fencedlock._runtime.owners import Owner
    from fencedlock._runtime.schedules import Schedule
    from fencedlock._runtime.windows import Window


MAX_WAITER_TTL_SECONDS = 10.0
"""The longest time, in seconds, for which a waiter counts as alive after its last beat. With a
shorter lease, that is the length of the lease.
"""


LATE_RENEWAL_FACTOR = 4.0
"""A first beat that is so many times its delay late is still sent, whatever the limit."""

LAST_RENEWAL_FRACTION = 0.05
"""The share of a lease by which the last beat before the limit comes early."""

NOTICE_FRACTION = 1 / 3
"""The share of its lease that is left when a leader that can't renew it is told to stop."""

KEPT = "kept"
"""The owner of a lock that nobody gets for a while after its release."""

LOST = "lost"
"""The same after a hold that has ended without a release, so the next one is told of that."""

_LOST = LeaseState.LOST
_NO_END = float("inf")
"""The deadline of a hold in ``memory://``, which needs no beats."""


class BoundLock(Protocol):
    """The operations on one named lock.

    ``timeout_seconds`` is the time for which an operation may wait for the server.
    """

    @property
    def name(self) -> str:
        """The name of the lock, as the user wrote it."""

    def begin(self) -> BackendState:
        """Return the ticket of a new claim on this lock, without I/O."""

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        """Ask the server for the lock.

        The question may be repeated, because one claim always gets the same grant.

        If the lock is not free and ``join`` is true, the claim takes a place in the queue, or
        keeps the place that it has.

        A claim on a detached hold gets this hold, with the token that it has, or :class:`Gone`.
        """

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        """End the hold, and grant the lock to the first waiter that can be reached.

        If the hold has a :attr:`~Hold.successor`, the lock stays closed for a time, which no beat
        extends.
        """

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        """Remove the claim from the server: its place in the queue and its grant.

        A detached hold that it has attached is detached again, so that others can attach it.
        After that, a packet of the claim that is still under way has no effect.
        """

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        """Return the holder and the queue of the lock."""

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        """Take the lock from the hold with this token.

        Return False if that hold had already ended.
        """

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        """Make every later token of the lock greater than this one."""


@runtime_checkable
class ExpiringLock(BoundLock, Protocol):
    """A lock whose detached hold can be changed in place. etcd and a quorum have no such locks."""

    def expire_detached(self, token: int, seconds: float, timeout_seconds: float) -> bool:
        """Let the detached hold with this token end after so many seconds. 0 releases it.

        Return False if that hold had already ended.
        """


class Claim:
    """One attempt of one owner to acquire one lock. Its id is never used again.

    The claiming thread, the heartbeat and the inbox tell the claim what they learn. They do so
    under the mutex of the client.
    """

    # These are class attributes because every acquisition makes a claim, and few claims need them.
    wakeup: Waker | None = None
    """Wakes the claiming thread. None until the thread has to wait."""
    schedule: Schedule | None = None
    """The schedule of the heartbeat in which the claim stands."""
    loop: weakref.ref[Any] | None = None
    """The event loop of the task that claims. None if a thread does."""
    may_exist: bool = False
    """True while the server may know the claim. Then the claim has to be withdrawn if it is given
    up.
    """
    grant: Grant | None = None
    closed: bool = False
    """True when no thread waits for the claim any more. A grant that arrives afterwards has to be
    withdrawn.
    """
    spent: bool = False
    """True when the place in the queue is gone and no grant has come. A thread that still waits
    needs a new claim.
    """
    must_poll: bool = False
    """True when the claiming thread has to ask the server, because the place may be gone or the
    server does not answer.
    """
    issued: int | None = None
    """The highest token that was issued when the server last answered "wait", or None if it has not
    answered so. A valid notification has a higher token.
    """
    give_up_at: float = float("inf")
    """The local time at which a task stops waiting."""
    alive_until: float = 0.0
    """The local time until which the server counts this waiter as alive. A grant by hand-off lasts
    until then.
    """
    recheck_at: float = 0.0
    """The local time at which the lease of the present holder ends unless it is renewed."""
    logged_at: float = 0.0
    """The local time at which the log told that the claim waits for long, or 0."""
    holder_id: str = ""
    """The id of the claim that held the lock when the server last told that.

    For a pool it has the ids of the clients that may hold, separated by commas.
    """
    detached: str = ""
    """The name on the server of the detached hold that is asked for. Empty if the lock is."""
    notification: tuple[int, bool] | None = None
    """The token and the ``abandoned`` of a notification that came before the answer "wait"."""
    lines: Cohorts | None = None
    """Where the claim leads or waits, if owners of this process may hand the lock to each other."""
    window: Window | None = None
    """Where the claim is a member, or waits to become one, unless it has ``lines``."""
    lined_at: float = 0.0
    """The local time at which it has joined the line of its window, or 0."""
    stalled_since: float = 0.0
    """If it has moved up in its window: the local time since which no member has got the lock."""
    batch_until: float = 0.0
    """The local time until which its hold may be passed to the next claim of the line."""
    predecessor: Hold | None = None
    """The hold that was passed to this claim, if the ``passed_to`` of that hold agrees."""
    permit_request: PermitRequest | None = None
    """What it asks of a pool. None if it asks for a lock."""
    allocations: Mapping[int, Allocation] = {}
    """The shares of the grants of a pool that it has heard of, by their numbers."""
    other_limit: int = 0
    """A limit other than its own under which the semaphore was in use, or 0."""
    own_write: Hold | None = None
    """The hold by which the owner of this reader was also the writer when it asked."""
    generation: int = 0
    """How many readers in a row, up to this one, have passed the queue after a stall."""
    root: Hold | None = None
    """The outermost of the read holds that have sponsored this reader at once."""
    began_at: float = 0.0
    """The local time at which its acquisition began, if the client has statistics."""
    has_entered: bool = False
    """True once the claim has had a hold."""

    def __init__(
        self,
        claim_id: str,
        bound: BoundLock,
        owner: Owner,
        lease_seconds: float,
        fair: bool,
        blocking: bool,
    ) -> None:
        self.id: str = claim_id
        self.bound: BoundLock = bound
        self.backend_state: Any = bound.begin()
        """A :class:`BackendState`. Only the backend knows its class."""
        self.owner: Owner = owner
        self.lease_seconds: float = lease_seconds
        self.fair: bool = fair
        self.blocking: bool = blocking
        """True if the owner waits when the lock is not free."""

    @property
    def waiter_ttl_seconds(self) -> float:
        """The time for which the server counts the waiter as alive after its last beat."""
        return min(self.lease_seconds, MAX_WAITER_TTL_SECONDS)

    @property
    def keepalive_interval_seconds(self) -> float:
        """The time between two beats of a waiter: a third of its span."""
        return self.waiter_ttl_seconds / 3

    @property
    def first_keepalive_at(self) -> float:
        """The local time at which the first beat is due after the answer "wait"."""
        return self.alive_until - 2 * self.keepalive_interval_seconds

    @property
    def stall_seconds(self) -> float:
        """The interval at which a waiter checks whether a holder may be waiting for it."""
        return _NO_END if self.permit_request is None else self.waiter_ttl_seconds / 2

    @property
    def is_paused(self) -> bool:
        """True if its own limit is too low for it, whoever holds. It has no place then."""
        return (
            self.permit_request is not None
            and self.permit_request.permits > self.permit_request.limit.value
        )

    def ask_for(self, permit_request: PermitRequest) -> None:
        """Make this a claim on a pool."""
        self.permit_request = permit_request

    def sponsor_by(self, hold: Hold, *, has_stalled: bool = False) -> None:
        """Let this reader skip the queue for as long as the server knows this hold."""
        assert self.permit_request is not None
        self.permit_request = self.permit_request._replace(sponsor=hold.claim_id)
        if hold.permits == WRITE:
            self.own_write = hold
        elif has_stalled:
            self.generation = hold.claim.generation + 1
            self.root = None
        else:
            self.generation = hold.claim.generation
            self.root = hold.claim.root or hold

    def start_over(self, parents: tuple[str, ...]) -> None:
        """End this claim, so that the next one of its call names these parents in the queue."""
        assert self.permit_request is not None
        self.permit_request = self.permit_request._replace(parents=parents)
        self.spent = True

    def allot(self, grant: int, share: Allocation) -> None:
        """Record the share that belongs to the grant with this number."""
        self.allocations = {**self.allocations, grant: share}

    def saw_limit(self, limit: int) -> None:
        """Record the limit of another holder of the semaphore. 0 means that there is none."""
        if limit and self.permit_request is not None and limit != self.permit_request.limit.value:
            self.other_limit = limit

    def is_active(self) -> bool:
        """Return True while a thread waits for the claim."""
        return not self.closed

    def wake(self) -> None:
        """Wake the claiming thread if it sleeps."""
        if self.wakeup is not None:
            self.wakeup.wake()

    def granted(self, response: Grant) -> None:
        """Record a grant that the server has answered."""
        self.grant = response

    def waiting(self, response: Waiting) -> None:
        """Record the answer "wait".

        A notification that came before this answer is taken into account now.
        """
        asked_at, issued, self.recheck_at = response.asked_at, response.issued, response.recheck_at
        self.holder_id = response.owner or self.holder_id
        if self.issued is None or issued > self.issued:
            self.issued = issued
        self.alive_until = max(
            self.alive_until, asked_at + self.waiter_ttl_seconds * TRUSTED_FRACTION
        )
        if self.notification is not None:
            token, abandoned = self.notification
            self.notification = None
            self.notified(token, abandoned, asked_at)

    def beat_answered(self, response: ClaimResponse | Exception) -> bool:
        """Record the answer to a beat. Return True if the owner has to look at the claim.

        The claim is still waited for, and has no grant yet.
        """
        recheck_before = self.recheck_at
        if isinstance(response, tuple):
            self.granted(response)
        elif isinstance(response, Waiting):
            self.waiting(response)
        elif isinstance(response, (Gone, Exception)):
            self.must_poll = True
        return self.must_poll or self.grant is not None or self.recheck_at < recheck_before

    def notified(self, token: int, abandoned: bool, now: float) -> None:
        """Record a notification: take its grant, keep it, or have the thread ask the server.

        The notification may be old: the grant may have ended, and another owner may hold the lock.
        So its token has to be greater than all tokens that were issued when the server last
        answered
        "wait", and the server must still count this waiter as alive. If the server has not answered
        yet, the notification is kept until it does. If the waiter may count as dead, the thread
        asks the server.
        """
        if self.grant is not None:
            return
        if self.issued is None:
            self.notification = (token, abandoned)
        elif token <= self.issued:
            return
        elif now < self.alive_until:
            self.grant = token, self.alive_until, abandoned, True
        else:
            self.must_poll = True


class Hold:
    """A granted claim, with its depth (reentrancy count) and its lease."""

    depth: int = 1
    operation: int = 0
    """The number of the depth and of the length of the lease that the server has to know. It keeps
    a packet that arrives late from undoing a later one.
    """
    told: tuple[int, int, float] | None = None
    """The operation, the depth and the length of the lease in the last request that was packed, or
    None if there was none but the claim's.
    """
    lease_operation: int = 0
    """The operation by which the length of the lease was changed last."""
    schedule: Schedule | None = None
    """The schedule of the heartbeat in which the hold stands."""
    state: LeaseState = LeaseState.HELD
    reason: str = ""
    accepted: frozenset[FencingToken] = frozenset()
    """Its tokens that a fence has accepted."""
    began_at: float = 0.0
    """The local time since which the owner of a reader or writer has held the name."""
    reported_at_risk: bool = False
    """True if ``on_at_risk`` was called, and neither ``on_safe`` nor ``on_lost`` since."""
    has_notice: bool = False
    """True once a leader was told to stop before the end of its lease. No callback follows that."""
    lasts_until: float = 0.0
    """The local time until which the server may keep the hold if it did not receive a request for a
    shorter lease.
    """
    renew_until: float = float("inf")
    """The local time after which the heartbeat does not renew the lease any more."""
    successor: str = ""
    """The owner on the server after the release, which keeps the lock closed: :data:`KEPT`,
    :data:`LOST`, or a name that begins with :data:`DETACHED`. Empty if the lock is free then.
    """
    closed_until: float = 0.0
    """The local time until which the lock stays closed for the successor."""
    timed: tuple[list[float], float] | None = None
    """The histogram of its length and the local time of its grant, if there are statistics."""
    returned: int = 0
    """How many of its permits were released before the others."""
    passed_to: str = ""
    """The id of the claim of this process that has the lock after this hold, by the same grant."""
    is_returned: bool = False
    """True once its release was sent, because that claim did not take it."""
    is_detached: bool = False
    """True once ``detach`` has ended it here, also if that has raised."""
    patience: Deadline | None = None
    """How long its release waits for the server, if its acquisition has failed after the grant."""
    is_muted: bool = False
    """True while a test keeps beats from it."""
    unconfirmed: Hold | None = None
    """The hold before this one in its batch, until the server says that the grant still stands."""
    acquirer: Owner | None = None
    """The thread or task that has acquired a hold of which a handle is the owner."""
    lost_signal: Event | None = None
    """The signal that is set when the lease is lost. It is made on request, because few users need
    it and a hold should be small.
    """
    changing: ClassVar[AbstractContextManager[Any]] = nullcontext()
    """The context in which the state changes. The core does not need it. The runtime puts a mutex
    here, because it has threads.
    """

    def __init__(
        self,
        claim: Claim,
        token: int,
        deadline: float,
        abandoned: bool,
        handle: weakref.ref[Any],
        siblings: dict[int, Hold],
    ) -> None:
        self.claim: Claim = claim
        self.handle: weakref.ref[Any] = handle
        self.siblings: dict[int, Hold] = siblings
        """Maps the ids of owners to their holds of this lock in this process. It contains this hold
        until its owner has left it.
        """
        self.token: int = token
        self.granted: int = token
        self.claim_id: str = claim.id
        """The server knows the hold by this id and by ``granted``: the first ones of its batch."""
        self.abandoned: bool = abandoned
        self.deadline: float = deadline
        self.lease_seconds: float = claim.lease_seconds

    def follow(self, before: Hold) -> None:
        """Be the next hold of the batch of this one."""
        self.granted, self.claim_id, self.unconfirmed = before.granted, before.claim_id, before
        self.claim.backend_state = before.claim.backend_state

    @property
    def bound(self) -> BoundLock:
        """The lock that is held."""
        return self.claim.bound

    @property
    def owner(self) -> Owner:
        """The owner of the hold."""
        return self.claim.owner

    def is_active(self) -> bool:
        """Return True while the lease is neither lost nor released."""
        return self.state is LeaseState.HELD or self.state is LeaseState.UNKNOWN

    def hurry(self, patience: Deadline) -> None:
        """Let the background finish the release, if the server has not answered by this time."""
        self.patience = patience

    def begin(self, now: float) -> None:
        """Record when a reader or writer has entered."""
        outer = self.claim.own_write or self.claim.root
        self.began_at = now if outer is None else outer.began_at

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the permits that it still has."""
        share = self.claim.allocations.get(self.token)
        return () if share is None else share.slots[: self.permits]

    @property
    def fencing_tokens(self) -> tuple[FencingToken, ...]:
        """A token for each slot of a semaphore, and a single token for any other hold."""
        name = self.bound.name
        if slots := self.slots:
            return tuple([FencingToken(slot_name(name, slot), self.token) for slot in slots])
        write = self.claim.own_write
        if write is not None and write.siblings.get(write.owner.id) is write:
            return write.fencing_tokens  # a greater token would make fences refuse the writer's
        share = self.claim.allocations.get(self.token)
        return (FencingToken(name, share.joined if share and share.joined else self.token),)

    @property
    def fencing_token(self) -> FencingToken:
        """What ``with ... as token`` binds.

        For several permits that is the tuple of their tokens. Fences refuse a tuple, so nobody
        checks only one of the slots by accident.
        """
        if self.claim.permit_request is None:
            return FencingToken(self.claim.bound.name, self.token)
        tokens = self.fencing_tokens
        return tokens[0] if len(tokens) == 1 else cast("FencingToken", tokens)

    def note_accepted(self, token: FencingToken) -> None:
        """Record that a fence has accepted this token, if it is one of this hold."""
        if token in self.fencing_tokens:
            self.accepted |= {token}

    @property
    def checked(self) -> bool:
        """True once fences have accepted all of its tokens."""
        return bool(self.accepted) and self.accepted.issuperset(self.fencing_tokens)

    @property
    def permits(self) -> int:
        """What it still has of its demand."""
        return (
            WRITE
            if self.claim.permit_request is None
            else self.claim.permit_request.permits - self.returned
        )

    def extend(self, deadline: float, operation: int) -> None:
        """Record an answer to a beat or a nested operation: the lease is valid until ``deadline``.

        ``operation`` is the value of :attr:`operation` when the request was packed. If the length
        of the lease has changed since, the answer says nothing about it, because a later request
        may have asked for a shorter one.
        """
        with self.changing:
            if operation >= self.lease_operation:
                self.deadline = deadline
            self.unconfirmed = None
            self.happened(LeaseEvent.RENEWED)

    def change_lease(self, lease_seconds: float, now: float) -> None:
        """Set the length of the lease for all later requests.

        Until the server has answered, the earlier of the old and the new deadline counts.
        """
        with self.changing:
            if self.deadline != _NO_END:
                self.lasts_until = max(self.lasts_until, self.deadline)
                self.deadline = min(self.deadline, now + lease_seconds * TRUSTED_FRACTION)
            self.lease_seconds = lease_seconds
            self.operation += 1
            self.lease_operation = self.operation

    def change_depth(self, depth: int) -> bool:
        """Set the depth. Return True if the server has to learn of it.

        It need not if the last request had the same depth, so a nested call that has ended before
        the next request leaves no trace.
        """
        with self.changing:
            self.depth = depth
            operation, told_depth, told_seconds = self.told or (0, 1, self.claim.lease_seconds)
            if (depth, self.lease_seconds) == (told_depth, told_seconds):
                if self.lease_operation <= operation:
                    self.operation = operation
                    return False
            elif self.operation != operation:
                return True  # no request has had the present number
            self.operation += 1
            return True

    def tell(self) -> tuple[int, int, float]:
        """Return the operation, the depth and the length of the lease for a request."""
        with self.changing:
            now = self.operation, self.depth, self.lease_seconds
            if self.operation:
                self.told = now
            return now

    @property
    def is_synced(self) -> bool:
        """True if a request has had the present depth and the present length of the lease."""
        return self.operation == (self.told[0] if self.told else 0)

    def raise_token(self, token: int) -> None:
        """Have the successor get this token, which must not be less than the hold's own."""
        assert token >= self.token
        self.token = token

    def leave_to(self, successor: str, seconds: float, now: float) -> None:
        """Have the release keep the lock closed for this successor, for so long from now on."""
        self.successor, self.closed_until = successor, now + seconds

    def succession_seconds(self, now: float) -> float:
        """Return for how long the lock is to stay closed for the successor."""
        return max(0.001, self.closed_until - now)

    def limit(self, max_hold_seconds: float, now: float, first_beat_seconds: float) -> None:
        """Let the lease end at ``max_hold_seconds`` from now at the latest, but for the first beat.

        The first lease of a grant by hand-off is short, and the first beat makes it whole.
        """
        seconds = max(
            max_hold_seconds - self.lease_seconds, LATE_RENEWAL_FACTOR * first_beat_seconds
        )
        self.renew_until = now + seconds
        if self.deadline == _NO_END:
            self.deadline = now + self.lease_seconds

    @property
    def pace_seconds(self) -> float:
        """The length of lease from which the intervals and timeouts of renewals are derived.

        A term is renewed twice as fast, so that a lost request is retried before the notice.
        """
        return self.lease_seconds / 2 if self.owner.is_candidate else self.lease_seconds

    def notice_at(self) -> float:
        """Return the local time at which a leader has to stop unless its lease is renewed."""
        with self.changing:
            # A longer lease that renew() asks for is not in the deadline until the response comes.
            return self.deadline - NOTICE_FRACTION * min(
                self.lease_seconds, self.claim.lease_seconds
            )

    def give_notice(self, reason: str) -> bool:
        """Tell a leader to stop. The lease stays valid. Return False if it is too late for that."""
        with self.changing:
            if self.has_notice or not self.is_active():
                return False
            self.has_notice = True
            self.reported_at_risk = False
            self.reason = reason
            if self.lost_signal is not None:
                self.lost_signal.set()
            return True

    def next_renewal_seconds(self, now: float) -> float:
        """Return after how many seconds the next beat is due, after one was answered.

        The last one before :attr:`renew_until` comes just before it.
        """
        delay = self.pace_seconds / 3
        last = (self.renew_until - now) - LAST_RENEWAL_FRACTION * self.lease_seconds
        return last if 0 < last < delay else delay

    def happened(self, event: LeaseEvent, reason: str = "") -> bool:
        """Apply an event to the state. Return True if the event has changed it."""
        with self.changing:
            before = self.state
            after = self.state = LEASE_TRANSITIONS.get((before, event), before)
            if after is before:
                return False
            if after is not _LOST:
                return True
            self.reason = reason
            if event is LeaseEvent.FORKED:
                # Its lock may be held by a thread that the child does not have.
                self.lost_signal = None
            elif self.lost_signal is not None:
                self.lost_signal.set()
            return True

    def remaining(self, now: float) -> float:
        """Return the seconds that are left of the lease by the local clock, or 0 if it is lost."""
        left = self.lease_seconds if self.deadline == _NO_END else max(0.0, self.deadline - now)
        return 0.0 if self.state is LeaseState.LOST else left


class Waker(Protocol):
    """Wakes whoever waits until its claim is granted: a thread or a task."""

    def wake(self) -> None:
        """Wake it. If it does not sleep now, its next sleep ends at once."""


class ThreadWaker(Waker, Protocol):
    """Wakes a thread."""

    woken: bool
    """True from a wake-up until the sleep that it interrupts has ended."""
    alarm: Callable[[], object] | None
    """A function that wakes the thread if it sleeps by other means than :meth:`sleep`."""

    def nudge(self) -> None:
        """Wake the thread without a wake-up, so that it checks the state of its claim."""

    def sleep(self, timeout_seconds: float) -> None:
        """Sleep until a wake-up or a nudge, or until the timeout."""

    def wait(self, timeout_seconds: float) -> None:
        """Sleep like :meth:`sleep`, and clear :attr:`woken` afterwards."""


class BackendState(Protocol):
    """The record of a backend about one claim and its hold. The core only stores it."""

    @property
    def unanswered(self) -> bool:
        """True if a packet of the claim had no answer and may still be executed."""


def client_id_of(claim_id: str) -> str:
    """Return the id of the client that has made a claim."""
    return claim_id.partition("/")[0]
