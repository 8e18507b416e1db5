"""The state that the threads and tasks of one client share within one process.

The operations on this state are functions in the modules above this one, such as ``acquiring.py``,
``releasing.py`` and ``lifecycle.py``. They read the fields, and change them only through methods.
"""

import math
import sys
import weakref
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, Protocol

from fencedlock._core.backend import Backend, BackendFactory
from fencedlock._core.claims import BoundLock, Claim, Hold, Owner
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.responses import ClaimResponse
from fencedlock._core.shared_locks import Allocation, Limit
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.liveness import identity
from fencedlock._platform.log import logger
from fencedlock._platform.process import finalizing_error, not_forked
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.callers.owners import new_client_id
from fencedlock._runtime.state.callbacks import Callbacks, CallbackThreads
from fencedlock._runtime.state.endings import Endings
from fencedlock._runtime.state.local_queues import LocalQueues
from fencedlock._runtime.state.reporting import LongWaits, Outage
from fencedlock._runtime.state.scheduler import Scheduler
from fencedlock._runtime.statistics import Recorder
from fencedlock._transport.retries import MIN_REQUEST_SECONDS, Retries, TimeRule, seconds_until
from fencedlock._transport.stalls import Attempt, Server, Stalls
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
)

REQUEST_FRACTION_OF_LEASE = 0.3
"""The timeout of a request as a fraction of its lease, which leaves time for a retry."""

CROWD = 50
"""A lock with this many holders and waiters is costly to inspect, so the result is cached."""

CROWD_CACHE_SECONDS = 1.0

MAX_LIMIT_WARNINGS = 100
"""For how many semaphores a client warns of two limits. There may be one for each customer."""

SHARED_MODES = ("permit", "read", "write")
"""The modes in which a shared lock is held. Each mode has its own :class:`LockEntry`."""

_CLOSED = "this client is closed: call connect() to create a new client"


class LoopSession(Protocol):
    """What a client needs to know about an event loop that uses it. See ``loop_session.py``."""

    def reconnected(self) -> None:
        """Send a keepalive for every waiting claim of the loop now."""

    def close_if_ended(self) -> None:
        """Close the session if its loop was closed without being shut down."""

    def close_soon(self) -> bool:
        """Ask the loop to close the session, without waiting. False if the loop is closed."""

    def close_from_outside(self, timeout_seconds: float) -> None:
        """Close the session from any thread, and wait for that until the timeout."""


class ClientState:
    """The claims and holds of one client in one process.

    The fields are changed as follows:

    - ``entries``, ``statistics``, ``_names_with_two_limits``: by any thread, under :attr:`mutex`.
      That mutex also guards the progress of claims and the schedules of the heartbeat.
    - ``claims``, ``sessions``: by any thread, in single operations that need no
      mutex. Readers iterate over a copy.
    - ``closed``, ``closings``, ``is_draining``, ``is_ending``, ``has_ended``, ``at_exit``,
      ``listening``: set by any thread, and never cleared while the client is in use. Readers take
      no mutex.
    - ``_pins``: by any thread, under ``STATE_MUTEX``.
    - Everything that ``_init_process_state`` creates is replaced in a forked child, and by
      :meth:`reset` in the exit handler.

    Args:
        make_backend: Creates the backend. A forked child calls it again.
        ttl: The default lease length in seconds.
        outage_timeout: How many seconds a caller waits for an unresponsive server.
        callbacks: The callbacks for locks that have none of their own.
        takes_over: Whether the client frees the locks of ended processes on this host, and lets
            other processes free its own.
        run_heartbeat: The body of the heartbeat thread.
        before_heartbeat: Called before the heartbeat thread starts.
    """

    def __init__(
        self,
        make_backend: BackendFactory,
        *,
        ttl: float,
        outage_timeout: float,
        callbacks: Callbacks,
        takes_over: bool,
        run_heartbeat: Callable[[ClientState, Scheduler], object],
        before_heartbeat: Callable[[], object],
    ) -> None:
        self.ttl: float = ttl
        self.outage_timeout: float = outage_timeout
        self.silence_seconds: float = max(outage_timeout, MIN_REQUEST_SECONDS)
        """How long a caller waits for a response. It does not apply to the heartbeat."""
        self.callbacks: Callbacks = callbacks
        self.takes_over: bool = takes_over
        self._make_backend = make_backend
        self._run_heartbeat = run_heartbeat
        self._before_heartbeat = before_heartbeat
        self.statistics: Recorder | None = None
        """None until the user asks for statistics."""
        self.closed: bool = False
        self.closings: int = 0
        """How often the client was closed. Each time ends the waits that are in progress."""
        self.is_ending: bool = False
        """True once a closed client no longer serves even the locks that were in use."""
        self._pins: dict[str, Sized] = {}
        """The acquisitions in progress that a closed client has accepted, by lock name."""
        self.at_exit: bool = False
        """True once the interpreter has begun to exit. Later exit handlers may still use locks."""
        self.entries: weakref.WeakValueDictionary[str | tuple[str, str], LockEntry] = (
            weakref.WeakValueDictionary()
        )
        """Exclusive locks by their name, and shared locks by their name and mode."""
        self._names_with_two_limits: set[str] = set()
        self._init_process_state()
        half_outage_seconds = max(outage_timeout / 2, MIN_REQUEST_SECONDS)
        self._max_release_seconds = min(half_outage_seconds, self.backend.request_timeout_seconds)
        all_states.add(self)  # last, so that a fork never meets a half-constructed client

    def _init_process_state(self) -> None:
        """Create everything that a forked child must not share with its parent."""
        self.client_id: str = new_client_id() + (identity() if self.takes_over else "")
        self.mutex: AbstractContextManager[bool] = make_mutex()
        self.listening: bool = False
        """True once the backend has been asked to deliver notifications."""
        self.backend: Backend = self._make_backend(self.client_id)
        # The references are weak, because the backend must not keep an unused client alive.
        self.backend.set_callbacks(
            partial(_call, weakref.WeakMethod(self._switched)),
            partial(_call, weakref.WeakMethod(self.maintain_by)),
        )
        self.claims: dict[str, Claim] = {}
        """The claims by their id, until they have become a hold or have been withdrawn.

        A hold removes its own claim, in ``Hold.give_to_owner``.
        """
        self.endings: Endings = Endings()
        self.queues: LocalQueues = LocalQueues(self.backend)
        self.callback_threads: CallbackThreads = CallbackThreads()
        self.sessions: dict[object, LoopSession] = {}
        """The session of each event loop whose tasks use this client."""
        self.long_waits: LongWaits = LongWaits(self.mutex)
        self.is_draining: bool = False
        """True once ``close()`` or the exit has left the client running for its holds in use."""
        self.has_ended: bool = False
        """True once everything has been released and the backend is closed."""
        self.scheduler: Scheduler = Scheduler(
            self.backend,
            self.mutex,
            partial(self._run_heartbeat, self),
            self._before_heartbeat,
        )
        self.stalls: Stalls = self.scheduler.stalls
        self.time_rule: TimeRule = TimeRule(self.stalls, self.outage_timeout)
        self.outage: Outage = Outage(self.scheduler.holds)
        if self.at_exit:
            self.scheduler.interpreter_exits()

    # --- the life cycle

    def reset(self) -> None:
        """Start again with a new id and a new backend, holding nothing and waiting for nothing."""
        for entry in self._start_again():
            entry.forget_holds()

    def reset_after_fork(self) -> None:
        """Like :meth:`reset`, but let the callers that still run find their lost holds."""
        for entry in self._start_again():
            entry.forget_holds_of_ended_callers()

    def _start_again(self) -> list[LockEntry]:
        previous = self.backend
        self._init_process_state()
        self.backend.inherit(previous)
        entries = list(self.entries.values())
        for entry in entries:
            entry.bind()
        return entries

    def forget_callback_threads(self) -> None:
        """In a forked child, stop waiting for callback threads that exist only in the parent."""
        self.callback_threads = CallbackThreads()

    def closing(self) -> None:
        """Refuse new acquisitions from now on. ``Acquisition._admit`` has the exceptions."""
        self.closings += 1
        self.closed = True

    def draining(self) -> None:
        """Record that holds remain. If the client is closed, the heartbeat ends it after them."""
        self.is_draining = True
        if self.closed:
            self.maintain_by(now_seconds())

    def stay_for(self, name: str, pins: Sized) -> bool:
        """Keep a closed client from ending while ``pins`` is not empty. False if it is too late."""
        with STATE_MUTEX:
            self._pins[name] = pins
            return not self.is_ending

    def is_busy(self) -> bool:
        """Return True if any lock is being acquired, is held, or is being released."""
        # An acquisition passes through these in this order, and enters the next before it leaves.
        is_acquiring = any(list(self._pins.values())) or self.claims
        # The scheduler may miss a hold that another thread is planning anew.
        return bool(is_acquiring or self.scheduler.holds() or self.active_holds())

    def try_ending(self) -> bool:
        """Return True if the connections can be closed. A closed client then accepts no caller."""
        with STATE_MUTEX:
            if self.is_busy() and not self.is_ending:
                return False
            self.is_ending = self.closed
            return True

    def ending(self) -> None:
        """Close the client for all callers, even if it is busy. Takes no mutex."""
        self.closing()
        self.is_ending = True

    def exiting(self) -> None:
        """Record that the interpreter has begun to exit."""
        self.at_exit = True
        self.scheduler.interpreter_exits()

    def ended(self) -> None:
        """Record that everything has been released and the backend is closed."""
        self.has_ended = True

    def raise_if_closed(self) -> None:
        """Raise ConfigurationError if the client is closed, or the interpreter is finalizing."""
        self.raise_if_ending()
        if self.closed:
            raise ConfigurationError(_CLOSED)

    def raise_if_ending(self) -> None:
        """Like :meth:`raise_if_closed`, but accept a closed client that has holds in use."""
        if sys.is_finalizing():
            raise finalizing_error()
        if self.is_ending:
            raise ConfigurationError(_CLOSED)

    # --- locks, claims and holds

    def entry(self, name: str, mode: str = "") -> LockEntry:
        """Return the entry of a lock, creating it if needed.

        Raises:
            ConfigurationError: The name is not valid.
        """
        key = (name, mode) if mode else name
        with self.mutex:
            entry = self.entries.get(key)
            if entry is None:
                created = LockEntry(self, name)
                # The mutex is reentrant, so a destructor may have added an entry in the meantime.
                entry = self.entries.setdefault(key, created)
            return entry

    def entries_of(self, name: str) -> list[LockEntry]:
        """Return the existing entries for this name, in all modes."""
        entries = [self.entries.get(name)]
        entries += [self.entries.get((name, mode)) for mode in SHARED_MODES]
        return [entry for entry in entries if entry is not None]

    def write_hold_of(self, name: str, owner: Owner) -> Hold | None:
        """Return the owner's hold of the write lock of this name, which may be lost, or None."""
        writers = self.entries.get((name, "write"))
        return None if writers is None else writers.holds.get(owner.id)

    def register(self, claim: Claim) -> None:
        """Let notifications, and a thread that closes the client, find this claim."""
        self.claims[claim.id] = claim

    def unregister(self, claim: Claim) -> None:
        """Undo :meth:`register`."""
        self.claims.pop(claim.id, None)

    def end_later(
        self,
        claim: Claim,
        what: str,
        action: Callable[[float], object],
        expires_at: Callable[[], float],
    ) -> None:
        """Have the heartbeat remove a claim or its hold from the server. See ``Cleanup``."""
        finish = partial(self.endings.finish, self.endings.begin(claim))
        self.scheduler.clean_up(what, action, expires_at, claim.bound, finish)

    def registered_claims(self) -> list[Claim]:
        """Return the claims for which somebody is waiting."""
        return [claim for claim in list(self.claims.values()) if not claim.closed]

    def is_from_parent(self, claim: Claim) -> bool:
        """Return True if the process was forked after the claim was made, and this is the child."""
        return not (not_forked[0] and claim.id.startswith(self.client_id))

    def active_holds(self) -> list[Hold]:
        """Return the holds that are neither lost nor released. Takes no mutex."""
        holds = [hold for entry in self._all_entries() for hold in entry.distinct_holds()]
        return [hold for hold in holds if hold.is_active()]

    def _all_entries(self) -> list[LockEntry]:
        entries = [reference() for reference in self.entries.valuerefs()]
        return [entry for entry in entries if entry is not None]

    def enable_statistics(self, groups: tuple[str, ...]) -> Recorder:
        """Return the recorder of statistics, creating it with these groups on the first call."""
        with self.mutex:
            if self.statistics is None:
                self.statistics = Recorder(self, groups)
            return self.statistics

    def continue_statistics(self, recorder: Recorder) -> None:
        """Report to the recorder of another client too, unless this one already has its own."""
        with self.mutex:
            if self.statistics is None:
                recorder.add_client(self)
                self.statistics = recorder

    # --- event loops

    def add_session(self, loop: object, session: LoopSession) -> None:
        """Record the session of an event loop."""
        self.sessions[loop] = session

    def remove_session(self, loop: object, session: LoopSession) -> bool:
        """Forget the session of an event loop. Return False if it had already been removed."""
        return self.sessions.get(loop) is session and self.sessions.pop(loop, None) is session

    def all_sessions(self) -> list[LoopSession]:
        """Return a snapshot of the sessions."""
        return list(self.sessions.values())

    def close_ended_sessions(self) -> None:
        """Close the sessions of event loops that were closed without being shut down."""
        for session in self.all_sessions():
            session.close_if_ended()

    # --- what the backend supports

    def raise_if_forgotten(self, lease_seconds: float) -> None:
        """Raise ConfigurationError if the server would forget a holder before its lease ends."""
        if lease_seconds > self.backend.max_lease_seconds:
            excess_seconds = lease_seconds - self.backend.max_lease_seconds
            raise ConfigurationError(
                f"ttl ({lease_seconds:g} s) plus lock_delay exceeds token_memory by "
                f"{excess_seconds:g} s, so the server could forget who holds the lock. Increase "
                f"token_memory by more than {excess_seconds:g} s in connect() or configure(), for "
                "all clients"
            )
        self.raise_if_past_quarantine(lease_seconds)

    def raise_if_past_quarantine(self, lease_seconds: float) -> None:
        """Raise ConfigurationError if a quorum could grant a lock again before its lease ends."""
        quarantine_seconds = self.backend.quarantine_seconds
        if quarantine_seconds and lease_seconds > quarantine_seconds:  # 0 turns this off
            raise ConfigurationError(
                f"a lease of {lease_seconds:g} s (ttl) is longer than the quorum's quarantine of "
                f"{quarantine_seconds:g} s, which is unsafe if servers restart. Pass "
                f"quarantine={lease_seconds:g} to connect() or configure(), for all clients"
            )

    # --- the limits of semaphores

    def limit_raised(self, limit: Limit) -> None:
        """Make the claims that wait under this limit poll the server."""
        for claim in self.registered_claims():
            if claim.shared is not None and claim.shared.request.limit is limit:
                self.request_poll(claim.id)

    def warn_of_two_limits(self, claim: Claim) -> None:
        """Log, once for each name, that the claim has met a holder with a different limit."""
        assert claim.shared is not None
        name = claim.bound.name
        with self.mutex:
            known = self._names_with_two_limits
            if name in known or len(known) >= MAX_LIMIT_WARNINGS:
                return
            known.add(name)
        logger.warning(
            "semaphore %r is in use with two limits, %d here and %d elsewhere, and the larger "
            "limit applies. Unless a deploy is in progress, use the same limit everywhere",
            name,
            claim.shared.request.limit.value,
            claim.shared.other_limit,
        )

    # --- timeouts

    def request_seconds(self, lease_seconds: float) -> float:
        """Return the timeout for a request about a lease of this length."""
        return min(self.backend.request_timeout_seconds, REQUEST_FRACTION_OF_LEASE * lease_seconds)

    def seconds_for_claim(self, claim: Claim, deadline: float) -> float:
        """Return the timeout for a request of a claim whose caller gives up at ``deadline``."""
        return seconds_until(deadline, now_seconds(), self.request_seconds(claim.lease_seconds))

    def release_seconds(self, lease_seconds: float) -> float:
        """Return the timeout for each of a caller's two attempts to release a lock."""
        return min(REQUEST_FRACTION_OF_LEASE * lease_seconds, self._max_release_seconds)

    def responded_at(self, bound: BoundLock | None) -> float:
        """Return the local time of a recent response from the server of the lock, or 0."""
        return self.backend.responded_at(None if bound is None else self.backend.server_of(bound))

    def explain(self, error: object, bound: BoundLock | None, attempt: Attempt) -> None:
        """If a request may have timed out because this process has stalled, say so in its error."""
        if isinstance(error, BackendUnavailableError):
            self.stalls.explain(error, attempt, self._server_during(attempt, bound))

    def _server_during(self, attempt: Attempt, bound: BoundLock | None) -> Server:
        server = None if bound is None else self.backend.server_of(bound)
        responded_at = self.backend.responded_at(server)
        if responded_at < self.outage.since.get(server, 0.0):
            return Server.DOWN
        # An earlier response may have been the last one before an outage.
        recently = attempt.ended_at - max(attempt.timeout_seconds / 2, MIN_REQUEST_SECONDS)
        return Server.RESPONDING if responded_at > recently else Server.UNKNOWN

    @contextmanager
    def explaining(self, bound: BoundLock | None) -> Iterator[None]:
        """Call :meth:`explain` if a request with the backend's usual timeout fails in the block."""
        asked_at = now_seconds()
        try:
            yield
        except BackendUnavailableError as error:
            self.raise_if_ending()  # close() has cut the request short.
            self.explain(
                error, bound, Attempt(asked_at, self.backend.request_timeout_seconds, now_seconds())
            )
            raise

    def ask[T](self, bound: BoundLock | None, request: Callable[[float], T]) -> T:
        """Make a request that is safe to repeat, and let ``outage_timeout`` limit the wait.

        The request is repeated after a failure that says nothing about the server.
        """
        usual_seconds = self.backend.request_timeout_seconds
        seconds = min(self.silence_seconds, usual_seconds)
        retries = Retries(self.time_rule, math.inf, usual_seconds)
        while True:
            asked_at = now_seconds()
            try:
                return request(seconds)
            except BackendUnavailableError as error:
                self.raise_if_ending()  # as in explaining()
                attempt = Attempt(asked_at, seconds, now_seconds())
                if not retries.excuse(error, attempt, self.responded_at(bound)):
                    self.explain(error, bound, attempt)
                    raise
            seconds = retries.next_seconds(now_seconds())

    def expires_at(self, target: Claim | Hold) -> Callable[[], float]:
        """Return a function that gives the time at which the server drops the target by itself."""
        return partial(self.backend.forgets_at, target, now_seconds())

    # --- notifications: this class is the Listener of its backend

    def listen(self, timeout_seconds: float) -> None:
        """Subscribe to notifications. A claim must not join a queue before this was called."""
        backend = self.backend
        backend.listen(self, timeout_seconds)
        if backend is self.backend:  # Otherwise the process has forked in the meantime.
            self.listening = True

    def notify(
        self, claim_id: str, token: int, abandoned: bool, allocation: Allocation | None = None
    ) -> None:
        """Record that a release has granted the lock to this claim, and wake its claimant.

        If nobody waits for the claim any more, it has been withdrawn or is about to be.
        """
        with self.mutex:
            claim = self.claims.get(claim_id)
            if claim is None or claim.closed:
                return
            if claim.shared is not None:
                if allocation is None:
                    return
                claim.shared.allot(token, claim.shared.allocations.get(token, allocation))
            claim.notified(token, abandoned, now_seconds())
        claim.wake()

    def keepalive_answered(self, claim: Claim, response: ClaimResponse | Exception) -> bool:
        """Record the outcome of a keepalive. Return False if the claim needs no more of them."""
        with self.mutex:
            if claim.closed or claim.grant is not None:
                return False
            must_wake = claim.keepalive_answered(response)
        if must_wake:
            claim.wake()
        return True

    def request_poll(self, claim_id: str) -> None:
        """Make a claim poll the server, because what it knows about the holder is out of date.

        An id of the form ``client/owner`` means all claims of that owner. If the owner has no
        claims, its holds are renewed now, because a quorum may have lost one of its servers.
        """
        exact = self.claims.get(claim_id)
        if exact is not None:
            claims = [exact]
        else:
            sent = [claim for claim in self.registered_claims() if claim.may_exist]
            claims = [claim for claim in sent if _belongs_to(claim.id, claim_id)]
        for claim in claims:
            with self.mutex:
                claim.request_poll()
            if not claim.closed:
                claim.wake()
        if not claims:
            with self.mutex:
                for hold in self.scheduler.holds():
                    if _belongs_to(hold.claim_id, claim_id):
                        self.scheduler.add(hold, 0.0)

    def reconnected(self) -> None:
        """Send a keepalive for every waiting claim now, as notifications may have been lost."""
        for claim in self.registered_claims():
            if claim.has_queued and claim.id.startswith(f"{self.client_id}/"):
                self.scheduler.add(claim, 0.0)
        for session in self.all_sessions():
            session.reconnected()

    def _switched(self, failover: str = "") -> None:
        """Renew every hold now, because a server that has just taken over may not know it."""
        with self.mutex:
            for hold in self.scheduler.holds():
                if failover:
                    hold.saw_failover(failover)
                self.scheduler.add(hold, 0.0)

    def maintain_by(self, at: float) -> None:
        """Have the heartbeat call the backend's ``maintain`` no later than this time."""
        self.scheduler.wake_by(at)


def _belongs_to(claim_id: str, owner_id: str) -> bool:
    """Return True if the claim was made by the owner whose id is ``client/owner``.

    The id of an event loop's session is its client's id followed by a hyphen and a number. A quorum
    names only the client, so that suffix is ignored.
    """
    client_id, _, owner = owner_id.partition("/")
    claiming_id, _, rest = claim_id.partition("/")
    is_same_client = claiming_id.partition("-")[0] == client_id.partition("-")[0]
    return is_same_client and rest.startswith(f"{owner}/")


def _call(reference: weakref.WeakMethod[Callable[..., object]], *arguments: object) -> None:
    """Call a weakly referenced method, unless its object is gone."""
    method = reference()
    if method is not None:
        method(*arguments)


all_states: weakref.WeakSet[ClientState] = weakref.WeakSet()
"""The states of all clients in this process. A state outlives its client while its threads run."""


class _CachedInfo(NamedTuple):
    valid_until: float
    info: LockInfo | None


class LockEntry:
    """One named lock within a client. All lock objects of that name share it and keep it alive."""

    _crowd = _CachedInfo(0.0, None)
    _latest_claim_id = ""
    _has_had_rivals = False
    """True once a claim has met another. Like the id, it is a hint that any thread may set."""

    def __init__(self, state: ClientState, name: str) -> None:
        self.state: ClientState = state
        self.name: str = name
        self.bound: BoundLock = state.backend.bind_lock(name)
        self.holds: dict[int, Hold] = {}
        """The holds by the id of their owner. Each hold adds and removes itself.

        An exclusive lock has more than one entry only while a lost hold has not been released, or
        while the hold of a decorated generator is also listed under the id of its borrower.
        """
        self.entered: ContextVar[tuple[str, int]] = _take_variable()
        """The claim id and the depth of the hold that the calling context has entered last."""
        self.bare_permits: dict[Hold, Any] = {}
        """The permits from ``Semaphore.acquire()``. Only ``held_permits.py`` changes this."""

    def bind(self) -> None:
        """Use the client's new backend."""
        self.bound = self.state.backend.bind_lock(self.name)

    def may_have_rivals(self, claim: Claim) -> bool:
        """Record a registered claim. Return True if the client's other callers may be ahead."""
        claims = self.state.claims
        is_behind_holder = bool(self.holds) and not claim.fair
        if is_behind_holder or self._latest_claim_id in claims:
            self._has_had_rivals = True
        self._latest_claim_id = claim.id
        return is_behind_holder or (self._has_had_rivals and len(claims) > 1)

    def forget_holds(self) -> None:
        """Forget all holds."""
        self.holds = {}

    def forget_holds_of_ended_callers(self) -> None:
        """In a forked child, keep only the holds that a greenlet or a task may still release.

        The thread that has forked counts as a new thread, so that it can acquire the lock itself.
        """
        for owner_id, hold in self.holds.copy().items():
            caller = hold.acquirer or hold.owner
            if caller.kind != "task" and not caller.alive():
                del self.holds[owner_id]

    def distinct_holds(self) -> list[Hold]:
        """Return each hold once, even if it is lent."""
        return [hold for owner_id, hold in self.holds.copy().items() if hold.owner.id == owner_id]

    def recent_info(self, timeout_seconds: float) -> LockInfo | None:
        """Return the holders and the waiters, or None if the server does not respond in time."""
        cached = self._crowd
        if now_seconds() < cached.valid_until:
            return cached.info
        try:
            info = self.bound.inspect(timeout_seconds, Detail.NO_LEASES)
        except BackendError:
            info = None
        if info is None or len(info.waiters) + len(info.holders) >= CROWD:
            self._crowd = _CachedInfo(now_seconds() + CROWD_CACHE_SECONDS, info)
        return info

    def __del__(self) -> None:
        if hasattr(self, "entered"):  # unless the constructor has raised an error
            _spare_variables.append(self.entered)


_spare_variables: list[ContextVar[tuple[str, int]]] = []
"""Context variables are reused, because a context keeps every variable that was ever set in it."""


def _take_variable() -> ContextVar[tuple[str, int]]:
    try:
        return _spare_variables.pop()
    except IndexError:
        return ContextVar("fencedlock", default=("", 0))


def entries_named(name: str) -> list[LockEntry]:
    """Return the entries of this name in all clients of the process, in all modes."""
    return [entry for state in all_states for entry in state.entries_of(name)]


def holds_named(name: str) -> list[tuple[LockEntry, Hold]]:
    """Return the holds of this name in all clients of the process, each with its entry."""
    return [(entry, hold) for entry in entries_named(name) for hold in entry.distinct_holds()]
