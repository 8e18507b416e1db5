"""What one client claims and holds in this process: the state that its threads share."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from fencedlock._core.backend import Backend, BackendFactory, not_on_quorum
from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import ClaimResponse
from fencedlock._core.shared_locks import Allocation, Limit, PermitRequest
from fencedlock._errors import BackendError, ConfigurationError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.liveness import identity
from fencedlock._platform.process import initialized
from fencedlock._platform.threads import SharedWeakSet
from fencedlock._runtime.callbacks import Callbacks, Calls
from fencedlock._runtime.cohort import Cohorts
from fencedlock._runtime.owners import current_owner, new_client_id
from fencedlock._runtime.reporting import Outage, logger
from fencedlock._runtime.windows import Windows

if TYPE_CHECKING:
    from fencedlock._runtime.heartbeat import Heartbeat
    from fencedlock._runtime.statistics import Statistics
    from fencedlock.asyncio._session import Session

REQUEST_FRACTION_OF_LEASE = 0.3
"""The share of a lease that a request about it may wait for its answer.

So a failed request leaves time for another one.
"""

MIN_REQUEST_SECONDS = 0.5
"""The time that a request of a waiting caller may take, however short the timeout is.

So ``acquire(timeout=0.01)`` takes a free lock, and takes no busy machine for a server that is away.
"""

MIN_OUTAGE_REQUEST_SECONDS = 0.1
"""The same while a server is known to be away."""

CROWD = 50
"""With so many holders and waiters, the state of a lock is used for a second: it lists them all."""

MAX_LIMIT_WARNINGS = 100
"""For how many names a client logs that two limits are in use. There may be one per customer."""


class ClientState:
    """The claims and holds of one client in one process, and what all operations on them need.

    The operations are functions in the modules above this one:
    :mod:`~fencedlock._runtime.acquiring` and :mod:`~fencedlock._runtime.holding`.
    """

    heartbeat: Heartbeat

    def __init__(
        self,
        make_backend: BackendFactory,
        *,
        ttl: float,
        outage_timeout: float,
        callbacks: Callbacks,
        make_handle: weakref.WeakMethod[Callable[[str], Any]],
        takes_over: bool,
    ) -> None:
        self.takes_over: bool = takes_over
        """True if the client frees the locks of ended processes, and lets others free its own."""
        self.ttl: float = ttl
        self.outage_timeout: float = outage_timeout
        self.callbacks: Callbacks = callbacks
        self.make_handle: weakref.WeakMethod[Callable[[str], Any]] = make_handle
        self._make_backend = make_backend
        self.statistics: Statistics | None = None
        self.closed: bool = False
        self.losses: int = 0
        """How many holds were lost so far. While it stays the same, no other one was."""
        self.at_exit: bool = False
        """True once everything was released because the interpreter ends.

        Exit handlers that run later may still lock.
        """
        self.entries: weakref.WeakValueDictionary[str | tuple[str, str], LockEntry] = (
            weakref.WeakValueDictionary()
        )
        """The locks by their names, and the parts of pools by name and part."""
        self._names_with_two_limits: set[str] = set()
        self._begin()
        all_states.add(self)  # last, because a fork must not meet a client that could not be made

    def _begin(self) -> None:
        """Make everything that belongs to this process alone. A forked child makes it again."""
        self.client_id: str = new_client_id() + (identity() if self.takes_over else "")
        # Reentrant: a destructor that the garbage collector runs in the middle of something may use
        # a lock too.
        self.mutex: AbstractContextManager[bool] = make_mutex()
        self.listening: bool = False
        self.backend: Backend = self._make_backend(self.client_id)
        # The backend must not keep a dropped client alive.
        self.backend.tell_switch(
            partial(_call, weakref.WeakMethod(self._switched)),
            partial(_call, weakref.WeakMethod(self.maintain_by)),
        )
        self.claims: dict[str, Claim] = {}
        """The claims by their ids that a message may come for."""
        self.leaving: set[Claim] = set()
        """The claims that are being withdrawn. Closing the client must not cut that short."""
        self.lines: Cohorts = Cohorts(has_batches=self.backend.has_batches)
        self.windows: Windows = Windows()
        self.calls: Calls = Calls()
        self.sessions: dict[Any, Session] = {}
        """Maps each event loop whose tasks use this client to what they share."""
        self.outage: Outage = Outage()

    def entries_of(self, name: str) -> list[LockEntry]:
        """Return the lock of this name, or the parts of the pool."""
        keys: Any = (name, (name, "permit"), (name, "read"), (name, "write"))
        return list(filter(None, map(self.entries.get, keys)))

    def waiting_here(self, name: str) -> list[Claim]:
        """Return the claims on this name that wait in the process, unknown to the server."""
        claims = [*self.lines.of(name), *self.windows.waiting_for(name)]
        for session in list(self.sessions.values()):
            claims += [*session.lines.of(name), *session.windows.waiting_for(name)]
        return claims

    def close_ended_sessions(self) -> None:
        """Close the sessions of event loops that were closed without a shutdown."""
        for session in list(self.sessions.values()):
            session.close_if_ended()

    def raise_if_closed(self) -> None:
        """Raise ConfigurationError if the client is closed."""
        if self.closed:
            raise ConfigurationError("this client is closed: connect() again")

    def raise_if_forgotten(self, lease_seconds: float) -> None:
        """Raise ConfigurationError if the server would forget a holder before its lease ends."""
        if lease_seconds > self.backend.max_lease_seconds:
            raise ConfigurationError(
                f"the server would forget who holds a lock before its lease of {lease_seconds:g} s "
                "ends: give all clients a token_memory that is longer than ttl and lock_delay"
            )
        self.raise_if_past_quarantine(lease_seconds)

    def raise_if_past_quarantine(self, lease_seconds: float) -> None:
        """Raise ConfigurationError if a quorum could grant a lock again before its lease ends."""
        quarantine_seconds = self.backend.quarantine_seconds
        if quarantine_seconds and lease_seconds > quarantine_seconds:  # 0 turns this off
            raise ConfigurationError(
                f"a lease of {lease_seconds:g} s is longer than the quarantine of the quorum, "
                f"{quarantine_seconds:g} s, so servers that have restarted could grant the lock "
                f"again before the lease ends: give all clients quarantine={lease_seconds:g}"
            )

    def refuse_on_quorum(self, feature: str) -> None:
        """Raise ConfigurationError if the servers are a quorum, which does not have this."""
        if self.backend.quarantine_seconds is not None:
            raise not_on_quorum(feature)

    def is_away(self, bound: BoundLock) -> bool:
        """Return True if the last call to the server of this lock had no answer."""
        return bool(self.outage.since) and self.backend.server_of(bound) in self.outage.since

    def limit_changed(self, limit: Limit) -> None:
        """Have the claims that wait under this limit ask again."""
        for claim in list(self.claims.values()):
            if claim.permit_request is not None and claim.permit_request.limit is limit:
                self.request_poll(claim.id)

    def warn_of_two_limits(self, claim: Claim) -> None:
        """Log, once for each name, that the claim has met a holder with another limit."""
        assert claim.permit_request is not None
        name = claim.bound.name
        with self.mutex:
            known = self._names_with_two_limits
            if name in known or len(known) >= MAX_LIMIT_WARNINGS:
                return
            known.add(name)
        logger.warning(
            "semaphore %r is in use with two limits, %d here and %d elsewhere, and the larger one "
            "bounds the total. That is normal during a deploy; otherwise use one limit everywhere",
            name,
            claim.permit_request.limit.value,
            claim.other_limit,
        )

    # --- how long to wait for the server

    def request_seconds(self, lease_seconds: float) -> float:
        """Return how long a request about a lease of this length may wait for its answer."""
        longest, share = (
            self.backend.request_timeout_seconds,
            REQUEST_FRACTION_OF_LEASE * lease_seconds,
        )
        # min() takes longer, on the way of each release.
        return share if share < longest else longest  # noqa: FURB136

    def seconds_for_claim(self, claim: Claim, deadline: float) -> float:
        """Return how long a request of a claim may wait whose caller gives up at ``deadline``."""
        least = MIN_OUTAGE_REQUEST_SECONDS if self.outage.since else MIN_REQUEST_SECONDS
        return min(self.request_seconds(claim.lease_seconds), max(least, deadline - now_seconds()))

    def expires_at(self, target: Claim | Hold) -> Callable[[], float]:
        """Return a function that tells when the server has forgotten the target by itself."""
        return partial(self.backend.forgets_at, target, now_seconds())

    # --- messages: this is the Listener of the backend

    def listen(self, timeout_seconds: float) -> None:
        """Open the channel by which grants arrive, and wait for it until the timeout.

        A claim takes its place in a queue after that.
        """
        self.backend.listen(self, timeout_seconds)
        self.listening = True

    def notify(
        self, claim_id: str, token: int, abandoned: bool, share: Allocation | None = None
    ) -> None:
        """Record that a release has granted the lock to this claim.

        If nobody waits for the claim any more, it has been withdrawn, or will be.
        """
        with self.mutex:
            claim = self.claims.get(claim_id)
            if claim is None or claim.closed:
                return
            if share is not None:
                claim.allot(token, claim.allocations.get(token, share))
            elif claim.permit_request is not None:
                return
            claim.notified(token, abandoned, now_seconds())
        claim.wake()

    def beat_answered(self, claim: Claim, response: ClaimResponse | Exception) -> bool:
        """Record the answer to a beat, and wake the waiter if it has to look.

        Return False if nobody waits for the claim any more.
        """
        with self.mutex:
            if claim.closed or claim.grant is not None:
                return False
            must_look = claim.beat_answered(response)
        if must_look:
            claim.wake()
        return True

    def request_poll(self, claim_id: str) -> None:
        """Have a claim ask again, or all claims of an owner, whose id is ``client/owner``.

        What they know of the lease of the holder is no longer right. If none waits, the holds of
        the owner get a beat now, because a quorum may have lost one of its servers.
        """
        claim = self.claims.get(claim_id)
        claims = (
            [claim]
            if claim is not None
            else [
                claim
                for claim in list(self.claims.values())
                if claim.may_exist and _is_of(claim.id, claim_id)
            ]
        )
        for claim in claims:
            with self.mutex:
                claim.must_poll = True
            if not claim.closed:
                claim.wake()
        if not claims:
            with self.mutex:
                for hold in self.heartbeat.holds():
                    if _is_of(hold.claim_id, claim_id):
                        self.heartbeat.add(hold, 0.0)

    def reconnected(self) -> None:
        """Send a beat for every waiting claim now, because messages may have been missed."""
        for claim in list(self.claims.values()):
            if claim.issued is not None and claim.id.startswith(f"{self.client_id}/"):
                self.heartbeat.add(claim, 0.0)
        for session in list(self.sessions.values()):
            session.reconnected()

    def _switched(self) -> None:
        """Send a beat for every hold now, because the new server may not know of it."""
        with self.mutex:
            for hold in self.heartbeat.holds():
                self.heartbeat.add(hold, 0.0)

    def maintain_by(self, at: float) -> None:
        """Have the backend called at this local time."""
        self.heartbeat.wake_by(at)


def _is_of(claim_id: str, owner_id: str) -> bool:
    """Return True if the claim is that of this owner, whose id is ``client/owner``.

    A quorum names the client, also if it is one of its event loops that claims.
    """
    client_id, _, owner = owner_id.partition("/")
    claiming_id, _, rest = claim_id.partition("/")
    is_same_client = claiming_id.partition("-")[0] == client_id.partition("-")[0]
    return is_same_client and rest.startswith(f"{owner}/")


def _call(reference: weakref.WeakMethod[Callable[..., object]], *arguments: object) -> None:
    """Call the method, unless its client is gone."""
    method = reference()
    if method is not None:
        method(*arguments)


all_states: SharedWeakSet[ClientState] = SharedWeakSet()
"""Those of all clients of this process."""


class LockEntry:
    """One named lock of a client. All handles with its name share it and keep it alive."""

    spare_variables: ClassVar[list[ContextVar[tuple[str, int]]]] = []
    """They are used again, because a context keeps each variable that was ever set in it."""
    rows: tuple[Any, ...] | None = None
    """Where the statistics count this lock."""
    reader: object = None
    """Of the writers of an RWLock: the handle that releases for them after a downgrade."""

    def __init__(self, state: ClientState, name: str) -> None:
        self.state: ClientState = state
        self.name: str = name
        self.bound: BoundLock = state.backend.bind_lock(name)
        self.holds: dict[int, Hold] = {}
        """Maps the id of an owner to its hold.

        There is more than one hold only while a lost hold is not unwound yet.
        """
        self.entered: ContextVar[tuple[str, int]] = _take_variable()
        """The claim and the depth of the hold that the calling work has entered last.

        A thread may run several requests or coroutines in turns, each in a context of its own.
        """
        self._crowded: tuple[float, LockInfo | None] = 0.0, None
        """What the server said of a long queue, after the local time until which that is used."""
        self.slow_until: float = 0.0
        """The local time until which it is known to the log that this lock is waited for."""

    def recent_info(self, timeout_seconds: float) -> LockInfo | None:
        """Return the holders and the waiters, or None if the server does not answer in time."""
        until, info = self._crowded
        if now_seconds() >= until:
            try:
                info = self.bound.inspect(timeout_seconds, Detail.NO_LEASES)
            except BackendError:
                info = None
            if info is None or len(info.waiters) + len(info.holders) >= CROWD:
                self._crowded = now_seconds() + 1, info
        return info

    def is_callers(self, hold: Hold) -> bool:
        """Return False if the calling thread has this hold for other work than the caller's."""
        if hold.claim.owner.kind != "thread":
            return True
        claim_id, depth = self.entered.get()
        # A thread that runs an event loop holds its locks for all tasks.
        return (claim_id == hold.claim.id and depth >= hold.depth) or current_owner().kind == "task"

    def __del__(self) -> None:
        if hasattr(self, "entered"):
            self.spare_variables.append(self.entered)
        # A copy, because the heartbeat may remove a lost hold meanwhile.
        held = [
            hold
            for hold in getattr(self, "holds", {}).copy().values()
            if hold.state in (LeaseState.HELD, LeaseState.UNKNOWN)
        ]
        if held and initialized[0]:
            self.state.heartbeat.collect(held)
            warnings.warn(
                f"the last handle of held lock {self.name!r} was collected; it is released",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )


def _take_variable() -> ContextVar[tuple[str, int]]:
    try:
        return LockEntry.spare_variables.pop()
    except IndexError:
        return ContextVar("fencedlock", default=("", 0))


def holds_named(name: str) -> list[tuple[LockEntry, Hold]]:
    """Return the holds that all clients of this process have of the locks with this name."""
    entries = [each for state in all_states for each in state.entries_of(name)]
    return [(each, hold) for each in entries for hold in list(each.holds.values())]


class HandleSettings:
    """The settings of a handle, which apply to each acquisition.

    They are in an object of their own because handles have several classes, and Python is slower if
    the same code meets objects of several classes in turn.
    """

    __slots__ = (
        "entry",
        "fair",
        "handle",
        "latest",
        "lease_seconds",
        "max_hold_seconds",
        "permit_request",
        "request_seconds",
        "state",
        "superseded",
    )

    def __init__(
        self,
        handle: object,
        entry: LockEntry,
        lease_seconds: float,
        max_hold_seconds: float | None,
        fair: bool,
        permit_request: PermitRequest | None = None,
    ) -> None:
        self.handle: weakref.ref[Any] = weakref.ref(handle)
        self.state: ClientState = entry.state
        self.entry: LockEntry = entry
        self.lease_seconds: float = lease_seconds
        self.max_hold_seconds: float | None = max_hold_seconds
        self.request_seconds: float = entry.state.request_seconds(lease_seconds)
        self.fair: bool = fair
        self.permit_request: PermitRequest | None = permit_request
        self.latest: Hold | None = None
        """The latest hold that was acquired by this handle."""
        self.superseded: dict[int, Hold] = {}
        """The lost holds of a handle that has another one by now. Maps the id of the thread or task
        that has acquired each, and has not released it yet, to the hold.
        """
