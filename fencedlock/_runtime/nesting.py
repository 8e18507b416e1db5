"""Keeps the holder of a semaphore or a read-write lock from deadlocking with its own work.

A holder may wait for a task, a thread or a nested call that needs the same lock. If that work waits
in the queue, nobody on any host makes progress, because the holder's lease keeps being renewed.

Work that only reads therefore skips the queue, with the holder as its *sponsor*. Any other work
names the holder as its *parent*, and gets WouldDeadlockError if all holders are such parents. A
claim that has waited for a while has *stalled*, and looks for sponsors and parents again.

The state of this module is in context variables, so it needs no mutex. Decision 21 has the reasons.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.shared_locks import READ, PermitRequest, is_deadlocked
from fencedlock._core.waiting import Stalled
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import LockEntry, holds_named
from fencedlock._runtime.joining import waiting_for_caller
from fencedlock._runtime.owners import current_owner
from fencedlock._runtime.takeover import INSPECT_SECONDS
from fencedlock.errors import WouldDeadlockError

MAX_ENCLOSING = 32
"""How many of its latest holds a context remembers. This bounds the cost of an acquisition."""

MAX_STALLS = 12
"""After this many stalls, a parent is assumed to wait in a way we can't see, such as on a queue."""

_enclosing: ContextVar[tuple[weakref.ref[Hold], ...]] = ContextVar("fencedlock", default=())
"""The holds inside which the calling code runs. Tasks and ``asyncio.to_thread`` inherit them."""

_last_sponsor: ContextVar[weakref.ref[Hold] | None] = ContextVar("fencedlock", default=None)
"""The reader that ended the caller's last stall, so that the caller's next job need not stall."""


def enclose(hold: Hold) -> None:
    """Record that the calling code, and the tasks that it starts, run inside this hold."""
    holds = [*_active_enclosing_holds(), hold]
    _enclosing.set(tuple(map(weakref.ref, holds[-MAX_ENCLOSING:])))


def enclosing_holds(name: str) -> list[Hold]:
    """Return the holds of this name inside which the calling code runs, outermost first."""
    return [hold for hold in _active_enclosing_holds() if hold.bound.name == name]


def _active_enclosing_holds() -> list[Hold]:
    holds = [reference() for reference in _enclosing.get()]
    return [hold for hold in holds if hold is not None and hold.is_active()]


def prepare(
    entry: LockEntry,
    claim: Claim,
    request: PermitRequest,
    previous: Claim | None,
    *,
    is_endless: bool,
) -> None:
    """Give a new claim its permit request, together with its parents and its sponsor.

    Args:
        entry: The lock.
        claim: A claim that has not sent a request yet.
        request: The permits that the lock object asks for.
        previous: The claim that this one replaces, if any.
        is_endless: True if the claim waits without a timeout. Only then can it deadlock.
    """
    enclosing = enclosing_holds(entry.name)
    if previous is not None and previous.permit_request is not None:
        request = request._replace(parents=previous.permit_request.parents)
    elif enclosing and is_endless:
        parents = [hold.claim_id for hold in _conflicting(enclosing, request)]
        request = request._replace(parents=tuple(parents))
    claim.request_permits(request)
    if request.permits == READ and (sponsor := _sponsor_for(entry, claim, enclosing)):
        claim.sponsor_by(sponsor)


def _conflicting(holds: list[Hold], request: PermitRequest) -> list[Hold]:
    """Return the holds, or an empty list if they and the request all only read."""
    permits = {hold.permits for hold in holds} | {request.permits}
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
        # A chain of readers that start each other would starve writers if it outlived its root.
        root = hold.claim.sponsorship.root or hold
        if hold.is_active() and root.is_active():
            return hold
    return None


def review(entry: LockEntry, claim: Claim, stall: Stalled) -> bool:
    """Look for a sponsor and for parents of a stalled claim. Call it in the claimant's context.

    Return True if the claim may be deadlocked, which :func:`raise_if_parents_wait` then confirms.
    """
    request = claim.permit_request
    assert request is not None
    if request.permits == READ:
        _join_older_reader(entry, claim, stall.waiting_since)
    if not stall.is_endless:
        return False
    waiting = _holds_that_await_caller(entry.name)
    waiting += [hold for hold in enclosing_holds(entry.name) if hold.acquirer is current_owner()]
    parents = {hold.claim_id for hold in _conflicting(waiting, request)}
    if not parents.issubset(request.parents):
        claim.start_over(tuple(sorted(parents.union(request.parents))))
        return False
    is_overdue = now_seconds() >= stall.waiting_since + MAX_STALLS * claim.stall_seconds
    return bool(parents or (request.parents and is_overdue))


def _holds_in_process(name: str) -> list[Hold]:
    """Return the active holds of this name in all clients, as a job may have its own client."""
    return [hold for _, hold in holds_named(name) if hold.is_active()]


def _holds_that_await_caller(name: str) -> list[Hold]:
    holds = _holds_in_process(name)
    waiting = waiting_for_caller({hold.acquirer or hold.owner for hold in holds})
    return [hold for hold in holds if (hold.acquirer or hold.owner) in waiting]


def _join_older_reader(entry: LockEntry, claim: Claim, waiting_since: float) -> None:
    """Let a stalled reader skip the queue if a reader in this process may be waiting for it.

    Any read hold that is older than the wait qualifies, because admitting one more reader is safe.
    The required delay doubles with each generation of sponsored readers, so that long-running
    readers cannot starve a writer.
    """
    stalls = (now_seconds() - waiting_since) / claim.stall_seconds
    holds = _holds_in_process(entry.name)
    # Another client may use a different server, so the holds of this client are preferred.
    for hold in sorted(holds, key=lambda hold: hold.bound is not entry.bound):
        is_older_reader = hold.permits == READ and hold.held_since <= waiting_since
        if is_older_reader and stalls >= 2**hold.claim.sponsorship.generation:
            claim.sponsor_by(hold, has_stalled=True)
            _last_sponsor.set(weakref.ref(hold))
            entry.state.request_poll(claim.id)
            return


def raise_if_parents_wait(entry: LockEntry, claim: Claim) -> None:
    """Ask the server, and raise WouldDeadlockError if every holder is waiting for its own work."""
    request = claim.permit_request
    assert request is not None
    info = entry.recent_info(INSPECT_SECONDS)
    if info is None or claim.grant is not None or claim.must_poll or not is_deadlocked(info):
        return
    holder_ids = {holder.owner for holder in info.holders}
    if not holder_ids.isdisjoint(request.parents):
        raise WouldDeadlockError(
            f"waiting for {request.kind} {entry.name!r} would deadlock: your code already holds "
            "it and is acquiring it again in a nested call. Release it before you make that call",
            lock=entry.name,
            owner=claim.id,
        )
