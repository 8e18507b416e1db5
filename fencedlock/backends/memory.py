"""``memory://``: the locks of one process, for tests of code that uses locks.

There is no server, and a lease has no end, so no thread has to renew it. A lock is a pool
(``core/pools.py``) that has only writers.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from typing import Any

from fencedlock.clock import now_seconds
from fencedlock.core.backend import (
    RELEASED,
    Backend,
    BackendSettings,
    Busy,
    ClaimAnswer,
    Gone,
    Holder,
    Listener,
    LockInfo,
    NotOurs,
    ReleaseAnswer,
    RenewAnswer,
    Renewed,
    SleepOn,
    Waiter,
    Waiting,
)
from fencedlock.core.checks import checked_name
from fencedlock.core.claims import KEPT, BoundLock, Claim, Hold
from fencedlock.core.pools import WRITE, Terms, fits, info_of, reads_own, refusal, share_of
from fencedlock.runtime.interrupts import make_mutex
from fencedlock.runtime.process import in_child

LOOK_SECONDS = 0.05
"""The interval at which a waiter looks whether the holder's thread or its time has ended."""


@dataclass(slots=True)
class _Grant:
    claim: Claim
    token: int
    since: float
    abandoned: bool
    permits: int
    lease_seconds: float
    depth: int = 1
    until: float = math.inf
    """The local time at which it ends, if it is kept or detached."""

    def holder(self, owner: str) -> Holder:
        share, who = self.claim.shares.get(self.token), self.claim.owner.holder
        left = self.lease_seconds if self.until == math.inf else self.until - now_seconds()
        slots = share.slots[: self.permits] if share else ()
        return Holder(owner, who, self.token, left, self.since, self.permits, slots)


@dataclass(slots=True)
class _Entry:
    grants: dict[str, _Grant] = field(default_factory=dict)
    queue: dict[str, Claim] = field(default_factory=dict)
    terms: Terms | None = None
    issued: int = 0
    abandoned: bool = False

    def holders(self) -> list[Holder]:
        return [grant.holder(owner) for owner, grant in self.grants.items()]

    def has_room(self, claim: Claim) -> bool:
        if claim.demand is None or self.terms is None:
            return not self.grants
        return fits(
            claim.demand.permits, [each.permits for each in self.grants.values()], self.terms.limit
        )

    def grant(self, claim: Claim) -> None:
        # Tokens follow the clock, so that a store that outlives this process accepts the next one.
        since, permits = time.time(), WRITE
        token = self.issued = max(self.issued + 1, int(since * 1e6))
        if claim.demand is not None:
            permits = claim.demand.permits
            claim.shares = {token: share_of(permits, self.holders())}
        self.grants[claim.id] = _Grant(
            claim, token, since, self.abandoned, permits, claim.lease_seconds
        )

    def end(self, owner: str, *, abandoned: bool) -> None:
        if self.grants.pop(owner).permits == WRITE:
            self.abandoned = abandoned


_mutex = make_mutex()
_entries: dict[tuple[str, str], dict[str, _Entry]] = {}
"""The locks by the name after ``memory://`` and the namespace, and then by their own names."""
in_child("mutexes", _mutex._at_fork_reinit)
in_child("mutexes", _entries.clear)


class _Ticket:
    unanswered = False


class MemoryLock:
    """Implements :class:`fencedlock.core.claims.BoundLock`."""

    begin = _Ticket

    def __init__(self, backend: MemoryBackend, name: str) -> None:
        self.name: str = name
        self._backend = backend
        self._entry = backend.entries.setdefault(name, _Entry())

    def _serve(self, *, looks: bool = False) -> None:
        """End what is over, and grant to the waiters for which there is room."""
        entry, served, ended, now = self._entry, [], [], now_seconds()
        with _mutex:
            for owner, grant in list(entry.grants.items()):
                if grant.until <= now:
                    entry.end(owner, abandoned=owner != KEPT)
                elif looks and 0 <= time.time() - grant.since < grant.lease_seconds / 3:
                    pass  # an ended thread's lock looks held until its first beat, as on a server
                elif grant.until == math.inf and _has_ended(grant.claim):
                    ended.append(_backend_of(grant.claim))
                    grant.until = now + ended[-1].lock_delay_seconds
                    if grant.until == now:
                        entry.end(owner, abandoned=True)
            for claim in itertools.takewhile(entry.has_room, list(entry.queue.values())):
                entry.grant(claim)
                served.append(entry.queue.pop(claim.id))
        for claim in served:
            claim.must_ask = True
            claim.wake()
        for backend in ended:
            backend.beat_holds()

    def _terms(self, claim: Claim) -> Terms:
        entry = self._entry
        if claim.demand is None or (entry.terms is None and entry.grants):
            raise refusal(self.name, claim.demand, entry.terms.kind if entry.terms else "lock", 0)
        entry.terms = entry.terms or Terms.first(claim.demand)
        return entry.terms

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimAnswer:
        entry, demand = self._entry, claim.demand
        if entry.grants or entry.queue:
            self._serve()
        with _mutex:
            if demand or entry.terms:
                self._terms(claim).check(self.name, demand)  # type: ignore[arg-type]
            if claim.closed or (claim.detached and claim.detached not in entry.grants):
                return Gone()
            if claim.detached:
                grant = entry.grants[claim.id] = entry.grants.pop(claim.detached)
                grant.claim, grant.until, grant.lease_seconds = claim, math.inf, claim.lease_seconds
            elif claim.id not in entry.grants:
                is_own = demand and reads_own(claim.id, demand.permits, entry.holders())
                if (entry.queue or not entry.has_room(claim)) and not is_own:
                    if not join:
                        return Busy()
                    entry.queue[claim.id] = claim
                    return Waiting(now_seconds(), entry.issued, now_seconds() + LOOK_SECONDS)
                entry.grant(claim)
            grant = entry.grants[claim.id]
        return grant.token, math.inf, grant.abandoned, False

    def renew(self, hold: Hold) -> RenewAnswer:
        """Store what has changed about a hold."""
        grant = self._entry.grants.get(hold.claim_id)
        if grant is None:
            return NotOurs()
        _, grant.depth, grant.lease_seconds = hold.tell()
        grant.permits = hold.permits
        self._serve()
        return Renewed(
            math.inf if hold.deadline == math.inf else now_seconds() + hold.lease_seconds
        )

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseAnswer:
        entry = self._entry
        with _mutex:
            if hold.claim_id not in entry.grants:
                return NotOurs()
            if not hold.successor:
                entry.end(hold.claim_id, abandoned=False)
            else:
                grant = entry.grants.pop(hold.claim_id)
                entry.grants[hold.claim_id if entry.terms else hold.successor] = grant
                grant.until, grant.depth = hold.closed_until, 1
        if entry.queue:
            self._serve()
        return RELEASED

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        with _mutex:
            self._entry.queue.pop(claim.id, None)
            grant = self._entry.grants.pop(claim.id, None)
            if grant is not None and claim.detached:
                self._entry.grants[claim.detached] = grant
                grant.until = now_seconds() + claim.lease_seconds
        self._serve()

    def inspect(self, timeout_seconds: float) -> LockInfo:
        self._serve(looks=True)
        entry, terms = self._entry, self._entry.terms
        with _mutex:
            waiters = [
                Waiter(each.id, each.owner.holder, each.span_seconds)
                for each in entry.queue.values()
            ]
            holders, depth = entry.holders(), sum([each.depth for each in entry.grants.values()])
        if terms is not None:
            return info_of(self.name, terms.kind, terms.limit, holders, waiters)
        info = info_of(self.name, "lock", 0, holders, waiters)
        return replace(info, count=depth, issued=entry.issued or None, _holders=())

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        with _mutex:
            found = [each for each in self._entry.grants.items() if each[1].token == token]
            for owner, _ in found:
                self._entry.end(owner, abandoned=True)
        self._serve()
        for _, grant in found:
            _backend_of(grant.claim).beat_holds()
        return bool(found)

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        with _mutex:
            self._entry.issued = max(self._entry.issued, token)

    def set_limit(self, claim: Claim, adds: bool, timeout_seconds: float) -> None:
        assert claim.demand is not None
        with _mutex:
            self._entry.terms = self._terms(claim).changed(self.name, claim.demand, adds=adds)
        self._serve()


class MemoryBackend(Backend):
    """Implements :class:`fencedlock.core.backend.Backend` in this process."""

    needs_beats: bool = False

    def __init__(self, world: str, settings: BackendSettings, _client_id: str) -> None:
        self.request_timeout_seconds: float = settings.socket_timeout_seconds
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        self.max_lease_seconds: float = math.inf
        self.entries: dict[str, _Entry] = _entries.setdefault((world, settings.namespace), {})
        self.beat_holds: Callable[[], object] = lambda: None
        """Has the client find out which of its holds are lost."""

    def bind_lock(self, name: str) -> MemoryLock:
        return MemoryLock(self, checked_name(name))

    def beat(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimAnswer | Exception]:
        return [Gone() for _ in claims]  # so each asks for itself

    def renew(
        self, holds: Sequence[Hold], timeout_seconds: float, *, exact: bool = False
    ) -> list[RenewAnswer | Exception]:
        return [self.bind_lock(hold.bound.name).renew(hold) for hold in holds]

    def calls_of_loop(self, loop: Any, client_id: str, threads: Executor) -> _Calls:
        return _Calls()

    def tell_switch(
        self, on_switch: Callable[[], object], wake_by: Callable[[float], object]
    ) -> None:
        self.beat_holds = on_switch

    def lock_names(self, prefix: str) -> Iterator[str]:
        return iter([name for name in list(self.entries) if name.startswith(prefix)])

    def check_settings(self, timeout_seconds: float) -> list[str]:
        return []

    def inherit(self, parent: Backend) -> None:
        pass

    def listen(self, listener: Listener, timeout_seconds: float) -> None:
        pass

    def maintain(self, now: float) -> None:
        pass

    def ping(self, timeout_seconds: float) -> None:
        pass

    def close(self, timeout_seconds: float) -> None:
        pass

    def forget_connections(self) -> None:
        pass


def _has_ended(claim: Claim) -> bool:
    """Return True if nobody can release a grant. A handle that is collected releases its own."""
    if claim.loop is not None and not claim.has_entered:
        loop = claim.loop()
        return loop is None or loop.is_closed()
    return claim.owner.kind != "handle" and not claim.owner.alive()


def _backend_of(claim: Claim) -> MemoryBackend:
    assert isinstance(claim.bound, MemoryLock)
    return claim.bound._backend


class _Calls(Executor):
    """Implements :class:`fencedlock.core.backend.LoopCalls`. No call needs a thread."""

    async def listen(self, listener: Listener, timeout_seconds: float) -> None:
        pass

    async def acquire(
        self, claim: Claim, join: bool, timeout_seconds: float, sleep: SleepOn | None = None
    ) -> ClaimAnswer:
        return claim.bound.acquire(claim, join, 0)

    async def beat(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimAnswer | Exception]:
        return [Gone() for _ in claims]

    def release(self, hold: Hold, timeout_seconds: float, on_answer: Callable[..., object]) -> None:
        on_answer(hold.bound.release(hold, 0))

    def withdraw(self, claim: Claim, timeout_seconds: float, on_end: Callable[..., object]) -> None:
        claim.bound.withdraw(claim, 0)
        on_end(True)

    def threads_of(self, bound: BoundLock) -> Executor:
        return self

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        done.set_result(function(*args, **kwargs))
        return done

    async def drain(self, timeout_seconds: float) -> None:
        pass

    def close(self) -> None:
        pass
