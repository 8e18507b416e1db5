"""``memory://``: the locks of one process, for tests of code that uses locks.

There is no server, and a lease has no end, so no thread has to renew it. A lock is a pool
(``_core/shared_locks.py``) that has only writers.
"""

from __future__ import annotations

import itertools
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from fencedlock._backends.memory.diagnose import MemoryDiagnosis
from fencedlock._core.backend import Backend, BackendSettings, Listener, SleepOn
from fencedlock._core.capabilities import Capabilities, Feature
from fencedlock._core.checks import checked_name
from fencedlock._core.claims import KEPT, BoundLock, Claim, Hold
from fencedlock._core.info import DETACHED, Detail, Holder, LockInfo, Waiter
from fencedlock._core.responses import (
    RELEASED,
    Busy,
    ClaimResponse,
    Gone,
    NotOurs,
    ReleaseResponse,
    Renewed,
    RenewResponse,
    Waiting,
)
from fencedlock._core.shared_locks import (
    LONG_HOLD_SECONDS,
    READ,
    WRITE,
    Allocation,
    PermitRequest,
    fits,
    free_slots,
    info_of,
    is_sponsored,
    may_overtake,
    refusal,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.process import in_child, unlock_in_child

logger: logging.Logger = logging.getLogger("fencedlock")

LOOK_SECONDS = 0.05
"""The interval at which a waiter looks whether the holder's thread or its time has ended."""

_ALONE = PermitRequest(WRITE)
_WHOLE = Allocation(0, 0, ())


@dataclass(slots=True)
class _Grant:
    claim: Claim
    share: Allocation
    token: int
    since: float
    abandoned: bool
    permits: int
    lease_seconds: float
    depth: int = 1
    until: float = math.inf
    """The local time at which it ends, if it is kept or detached."""

    def holder(self, owner: str) -> Holder:
        left = self.lease_seconds if self.until == math.inf else self.until - now_seconds()
        return self.share.holder(
            owner,
            self.claim.owner.holder,
            grant=self.token,
            permits=self.permits,
            remaining=left,
            since=self.since,
        )


class _Place(NamedTuple):
    claim: Claim
    issued: int
    """The number of the last grant before the claim arrived."""

    def waiter(self) -> Waiter:
        claim = self.claim
        return (claim.permit_request or _ALONE).waiter(
            claim.id, claim.owner.holder, claim.waiter_ttl_seconds
        )


@dataclass(slots=True)
class _Entry:
    grants: dict[str, _Grant] = field(default_factory=dict)
    queue: dict[str, _Place] = field(default_factory=dict)
    kind: str = "lock"
    """The kind of the latest claim. It counts only while somebody holds or waits."""
    issued: int = 0
    floor: int = 0
    abandoned: bool = False
    abandoned_slots: set[int] = field(default_factory=set)

    def holders(self) -> list[Holder]:
        return [grant.holder(owner) for owner, grant in self.grants.items()]

    def may_enter(self, claim: Claim) -> bool:
        """Return True if there is room for a claim, and it need not stay behind a waiter."""
        permit_request = claim.permit_request or _ALONE
        if permit_request.sponsor and is_sponsored(permit_request, self.holders()):
            return True
        grants = self.grants.values()
        if not fits(
            permit_request.permits, [each.permits for each in grants], permit_request.limit.value
        ):
            return False
        long_ago = time.time() - LONG_HOLD_SECONDS
        for place in self.queue.values():
            if place.claim is claim:
                break
            older = [
                each.permits
                for each in grants
                if each.token <= place.issued or each.since < long_ago
            ]
            if not may_overtake(place.waiter(), older, permit_request.limit.value):
                return False
        return True

    def grant(self, claim: Claim) -> None:
        # Tokens follow the clock, so that a store that outlives this process accepts the next one.
        since = time.time()
        token = self.issued = max(self.issued + 1, int(since * 1e6))
        permits = (claim.permit_request or _ALONE).permits
        share = _WHOLE
        if claim.permit_request is not None:
            holders = self.holders()
            joined = max([each.token for each in holders if each.permits == READ], default=0)
            joined = joined if joined > self.floor else 0
            share = Allocation(
                joined, claim.permit_request.limit.value, free_slots(permits, holders)
            )
            claim.allot(token, share)
        abandoned = bool(self.abandoned_slots & set(share.slots)) if share.slots else self.abandoned
        self.queue.pop(claim.id, None)
        self.grants[claim.id] = _Grant(
            claim, share, token, since, abandoned, permits, claim.lease_seconds
        )

    def end(self, owner: str, *, abandoned: bool) -> None:
        grant = self.grants.pop(owner)
        if grant.permits == WRITE:
            self.abandoned = abandoned
        elif abandoned:
            self.abandoned_slots.update(grant.share.slots[: grant.permits])
        else:
            self.abandoned_slots.difference_update(grant.share.slots[: grant.permits])


_mutex = make_mutex()
_entries: dict[tuple[str, str], dict[str, _Entry]] = {}
"""The locks by the name after ``memory://`` and the namespace, and then by their own names."""
unlock_in_child(_mutex)
in_child("mutexes", _entries.clear)


class _ChildWarning:
    """Warns once in each child process, where the locks exclude neither parent nor siblings."""

    def __init__(self) -> None:
        self._is_forked = False
        self._has_warned = False

    def become_child(self) -> None:
        self._is_forked = True
        self._has_warned = False

    def warn_if_due(self, name: str) -> None:
        if not self._has_warned and (self._is_forked or _is_spawned()):
            self._has_warned = True
            logger.warning(
                "lock %r is used in a child process, but memory:// excludes only the threads and "
                "tasks of one process: use embedded:// to lock across the processes of a host",
                name,
            )


def _is_spawned() -> bool:
    """Return True in a process that multiprocessing has started, as joblib and Dask do."""
    process = sys.modules.get("multiprocessing.process")
    return getattr(process, "parent_process", lambda: None)() is not None


_child_warning = _ChildWarning()
in_child("clients", _child_warning.become_child)


class _Ticket:
    unanswered = False


class MemoryLock:
    """Implements :class:`fencedlock._core.claims.BoundLock`."""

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
            # Those who may overtake the first waiter find that out when they look again.
            waiting = (place.claim for place in list(entry.queue.values()))
            for claim in itertools.takewhile(entry.may_enter, waiting):
                entry.grant(claim)
                served.append(claim)
        for claim in served:
            claim.request_poll()
            claim.wake()
        for backend in ended:
            backend.beat_holds()

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        _child_warning.warn_if_due(self.name)
        entry, permit_request = self._entry, claim.permit_request
        if entry.grants or entry.queue:
            self._serve()
        with _mutex:
            kind = "lock" if permit_request is None else permit_request.kind
            if kind != entry.kind and (entry.grants or entry.queue):
                raise refusal(self.name, permit_request, entry.kind)
            entry.kind = kind
            if permit_request is not None and entry.grants:
                claim.saw_limit(next(reversed(entry.grants.values())).share.limit)
            if claim.closed or (claim.detached and claim.detached not in entry.grants):
                return Gone()
            if claim.detached:
                grant = entry.grants[claim.id] = entry.grants.pop(claim.detached)
                grant.claim, grant.until, grant.lease_seconds = claim, math.inf, claim.lease_seconds
            elif claim.id not in entry.grants:
                if (entry.grants or entry.queue or permit_request) and not entry.may_enter(claim):
                    if not join:
                        return Busy()
                    entry.queue.setdefault(claim.id, _Place(claim, entry.issued))
                    return Waiting(now_seconds(), entry.issued, now_seconds() + LOOK_SECONDS)
                entry.grant(claim)
            grant = entry.grants[claim.id]
        return grant.token, math.inf, grant.abandoned, False

    def renew(self, hold: Hold) -> RenewResponse:
        """Store what has changed about a hold."""
        grant = self._entry.grants.get(hold.claim_id)
        if grant is None:
            return NotOurs()
        _, grant.depth, grant.lease_seconds = hold.next_update()
        returned = grant.share.slots[hold.permits : grant.permits]
        self._entry.abandoned_slots.difference_update(returned)
        grant.permits = hold.permits
        self._serve()
        return Renewed(
            math.inf if hold.deadline == math.inf else now_seconds() + hold.lease_seconds
        )

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        entry = self._entry
        with _mutex:
            if hold.claim_id not in entry.grants:
                return NotOurs()
            if not hold.successor:
                entry.end(hold.claim_id, abandoned=False)
            else:
                grant = entry.grants.pop(hold.claim_id)
                entry.grants[hold.claim_id if hold.claim.permit_request else hold.successor] = grant
                grant.until, grant.depth = hold.closed_until, 1
                grant.token = hold.token
                entry.issued = max(entry.issued, hold.token)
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

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        self._serve(looks=True)
        entry = self._entry
        with _mutex:
            waiters = [place.waiter() for place in entry.queue.values()]
            info = replace(
                info_of(self.name, entry.holders(), waiters), issued=entry.issued or None
            )
            if entry.kind != "lock":
                return info
            depth = sum([each.depth for each in entry.grants.values()])
        return replace(info, kind="lock", count=depth, _holders=())

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        with _mutex:
            found = [each for each in self._entry.grants.items() if each[1].token == token]
            for owner, _ in found:
                self._entry.end(owner, abandoned=True)
        self._serve()
        for _, grant in found:
            _backend_of(grant.claim).beat_holds()
        return bool(found)

    def expire_detached(self, token: int, seconds: float, timeout_seconds: float) -> bool:
        self._serve()
        with _mutex:
            grants = self._entry.grants
            detached = [each for each in grants if each.startswith(DETACHED)]
            if not detached or grants[detached[0]].token != token:
                return False
            owner = detached[0]
            if seconds:
                grants[owner].until = now_seconds() + seconds
            else:
                self._entry.end(owner, abandoned=False)
        self._serve()
        return True

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        with _mutex:
            self._entry.issued = max(self._entry.issued, token)
            self._entry.floor = max(self._entry.floor, token)


class MemoryBackend(Backend):
    """Implements :class:`fencedlock._core.backend.Backend` in this process."""

    capabilities: Capabilities = Capabilities(
        server="memory://", features=frozenset(Feature) - {Feature.BATCHES}
    )
    leases_expire: bool = False

    def __init__(self, world: str, settings: BackendSettings) -> None:
        self.request_timeout_seconds: float = settings.socket_timeout_seconds
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        self.max_lease_seconds: float = math.inf
        self.entries: dict[str, _Entry] = _entries.setdefault((world, settings.namespace), {})
        self.beat_holds: Callable[[], object] = lambda: None
        """Has the client find out which of its holds are lost."""

    def bind_lock(self, name: str) -> MemoryLock:
        return MemoryLock(self, checked_name(name))

    def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        return [Gone() for _ in claims]  # so each asks for itself

    def renew(
        self, holds: Sequence[Hold], timeout_seconds: float, *, exact: bool = False
    ) -> list[RenewResponse | Exception]:
        return [self.bind_lock(hold.bound.name).renew(hold) for hold in holds]

    def calls_of_loop(self, loop: Any, client_id: str, threads: Executor) -> _Calls:
        return _Calls()

    def set_callbacks(
        self, verify_holds: Callable[[], object], maintain_by: Callable[[float], object]
    ) -> None:
        self.beat_holds = verify_holds

    def lock_names(self, prefix: str) -> Iterator[str]:
        return iter([name for name in list(self.entries) if name.startswith(prefix)])

    def diagnose(self, timeout_seconds: float) -> MemoryDiagnosis:
        return MemoryDiagnosis()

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
    """Implements :class:`fencedlock._core.backend.LoopCalls`. No call needs a thread."""

    async def listen(self, listener: Listener, timeout_seconds: float) -> None:
        pass

    async def acquire(
        self, claim: Claim, join: bool, timeout_seconds: float, sleep: SleepOn | None = None
    ) -> ClaimResponse:
        return claim.bound.acquire(claim, join, 0)

    async def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        return [Gone() for _ in claims]

    def release(
        self, hold: Hold, timeout_seconds: float, on_response: Callable[..., object]
    ) -> None:
        on_response(hold.bound.release(hold, 0))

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
