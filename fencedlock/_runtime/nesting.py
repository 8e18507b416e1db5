"""Keeps a holder of a semaphore or a read-write lock from waiting for its own work for ever.

A holder may wait for a task, a thread or a nested call that needs the same name. If that work waits
in the queue, nothing moves on any host, because the holder's lease is renewed. So such work skips
the queue if it only reads, and gets WouldDeadlockError otherwise. Decision 21 has the reasons.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.shared_locks import READ, PermitRequest, is_deadlocked
from fencedlock._core.waiting import Stalled
from fencedlock._errors import ConfigurationError, WouldDeadlockError
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import LockEntry, holds_named
from fencedlock._runtime.joining import waiting_for_caller
from fencedlock._runtime.owners import current_owner
from fencedlock._runtime.takeover import ASK_SECONDS

MAX_ENCLOSING = 32
"""How many of its latest holds a context remembers, which bounds the cost of an acquisition."""

MAX_STALLS = 12
"""After so many stalls, a parent counts as waiting by means that can't be seen, such as a queue."""

_enclosing: ContextVar[tuple[weakref.ref[Hold], ...]] = ContextVar("fencedlock", default=())
"""The holds inside which the calling code runs. Tasks and ``asyncio.to_thread`` inherit them."""

_last_sponsor: ContextVar[weakref.ref[Hold] | None] = ContextVar("fencedlock", default=None)
"""The reader that has ended the caller's last stall, so that its next job need not stall too."""


def enclose(hold: Hold) -> None:
    """Record that the calling code, and the tasks that it starts, run inside this hold."""
    holds = [*_valid_holds(), hold]
    _enclosing.set(tuple(map(weakref.ref, holds[-MAX_ENCLOSING:])))


def enclosing_holds(name: str) -> list[Hold]:
    """Return the holds of this name inside which the calling code runs, the outermost first."""
    return [hold for hold in _valid_holds() if hold.bound.name == name]


def _valid_holds() -> list[Hold]:
    holds = [reference() for reference in _enclosing.get()]
    return [hold for hold in holds if hold is not None and hold.is_active()]


def prepare(
    entry: LockEntry,
    claim: Claim,
    permit_request: PermitRequest,
    previous: Claim | None,
    *,
    is_endless: bool,
) -> None:
    """Give a new claim its demand. ``previous`` is the claim that the same call has made before.

    Raises ConfigurationError if it asks for more permits than its limit, unless the limit is 0 or
    is being raised from there.
    """
    was_paused = previous is not None and previous.issued is None and not previous.lined_at
    if permit_request.permits > permit_request.limit.value > 0 and not was_paused:
        raise ConfigurationError(
            f"semaphore {entry.name!r} has a limit of {permit_request.limit.value}, so "
            f"{permit_request.permits} permits would never be free: ask for fewer",
            lock=entry.name,
        )
    enclosing = enclosing_holds(entry.name)
    if previous is not None and previous.permit_request is not None:
        permit_request = permit_request._replace(parents=previous.permit_request.parents)
    elif enclosing and is_endless:
        parents = [hold.claim_id for hold in _in_the_way(enclosing, permit_request)]
        permit_request = permit_request._replace(parents=tuple(parents))
    claim.ask_for(permit_request)
    if permit_request.permits == READ and (sponsor := _sponsor_for(entry, claim, enclosing)):
        claim.sponsor_by(sponsor)


def _in_the_way(holds: list[Hold], permit_request: PermitRequest) -> list[Hold]:
    """Return these holds, or none if all of them only read, as the claim does."""
    permits = {hold.permits for hold in holds} | {permit_request.permits}
    return [] if permits == {READ} else holds


def _sponsor_for(entry: LockEntry, claim: Claim, enclosing: list[Hold]) -> Hold | None:
    """Return the hold that lets a new reader skip the queue, if there is one."""
    writers = entry.state.entries.get((entry.name, "write"))
    if writers is not None and (own_write := writers.holds.get(claim.owner.id)):
        return own_write
    last = _last_sponsor.get()
    for hold in [*enclosing, None if last is None else last()]:
        if hold is None or hold.permits != READ or hold.bound.name != entry.name:
            continue
        # Readers that start each other would starve a writer if they outlasted the first one.
        if hold.is_active() and (hold.claim.root or hold).is_active():
            return hold
    return None


def review(entry: LockEntry, claim: Claim, stall: Stalled) -> bool:
    """Help a stalled claim, in its own thread or task. Return True if it may be deadlocked."""
    permit_request = claim.permit_request
    assert permit_request is not None
    if permit_request.permits == READ:
        _join_older_reader(entry, claim, stall.waiting_since)
    if not stall.is_endless:
        return False
    waiting = _holds_that_await_caller(entry.name)
    waiting += [hold for hold in enclosing_holds(entry.name) if hold.acquirer is current_owner()]
    parents = {hold.claim_id for hold in _in_the_way(waiting, permit_request)}
    if not parents.issubset(permit_request.parents):
        claim.start_over(tuple(sorted(parents.union(permit_request.parents))))
        return False
    is_overdue = now_seconds() >= stall.waiting_since + MAX_STALLS * claim.stall_seconds
    return bool(parents or (permit_request.parents and is_overdue))


def _holds_in_process(name: str) -> list[Hold]:
    """Return the valid holds of this name, of all clients: a job may connect for itself."""
    return [hold for _, hold in holds_named(name) if hold.is_active()]


def _holds_that_await_caller(name: str) -> list[Hold]:
    holds = _holds_in_process(name)
    waiting = waiting_for_caller({hold.acquirer or hold.owner for hold in holds})
    return [hold for hold in holds if (hold.acquirer or hold.owner) in waiting]


def _join_older_reader(entry: LockEntry, claim: Claim, waiting_since: float) -> None:
    """Let a stalled reader skip the queue if a reader of this process may be waiting for it.

    That may be any hold that is older than the wait, because letting a reader in does no harm.
    The delay doubles with each generation of sponsored readers, or long readers could starve
    a writer.
    """
    waited_seconds = now_seconds() - waiting_since
    holds = _holds_in_process(entry.name)
    # A hold of another client may be on another server, so those of this client come first.
    for hold in sorted(holds, key=lambda hold: hold.bound is not entry.bound):
        is_older = hold.permits == READ and hold.began_at <= waiting_since
        if is_older and waited_seconds / claim.stall_seconds >= 2**hold.claim.generation:
            claim.sponsor_by(hold, has_stalled=True)
            _last_sponsor.set(weakref.ref(hold))
            entry.state.request_poll(claim.id)
            return


def raise_if_parents_wait(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if all holders wait for their own work. Asks the server."""
    assert claim.permit_request is not None
    info = entry.recent_info(ASK_SECONDS)
    if info is None or claim.grant is not None or claim.must_poll or not is_deadlocked(info):
        return
    if any(each.owner in claim.permit_request.parents for each in info.holders):
        raise WouldDeadlockError(
            f"this call runs inside a hold of {claim.permit_request.kind} {entry.name!r}, and "
            "waits for it again while every holder has such a call waiting: release the outer hold "
            "first. If the holder does not wait for this call, give this call a timeout= argument",
            lock=entry.name,
            owner=claim.id,
        )
