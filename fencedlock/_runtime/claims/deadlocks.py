"""Detects a caller that is about to wait for a lock whose release has to wait for that caller."""

import weakref
from collections.abc import Callable

from fencedlock._core.claims import Claim, Hold, Owner
from fencedlock._core.shared_locks import fits
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.callers.owners import current_owner, running_loop, this_thread
from fencedlock._runtime.holds.context_holds import holds_of_context
from fencedlock._runtime.state.client_state import LockEntry
from fencedlock.errors import WouldDeadlockError

type Objection = Callable[[Claim], str]
"""Returns why a hold can't end while the calling thread or task waits, or an empty string."""

objections: weakref.WeakKeyDictionary[Hold, Objection] = weakref.WeakKeyDictionary()
"""What integrations know of the work that their holds wait for. Nobody iterates over this."""


def raise_if_deadlocked(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if a blocking call would wait for another owner in its own thread.

    That owner is usually a task of the event loop that the call blocks.
    """
    stuck = [hold for hold in _competing_holds(entry, claim) if _needs_this_thread(hold, claim)]
    if stuck and not _has_room_beside(stuck, claim):
        holder = stuck[0].acquirer or stuck[0].owner
        raise WouldDeadlockError(
            f"waiting for lock {entry.name!r} would deadlock, because it is held by "
            f"{holder.name()} in the calling thread: {_remedy(holder)}",
            lock=entry.name,
            acquisition_id=stuck[0].claim_id,
        )


def _remedy(holder: Owner) -> str:
    """Return what a blocking caller can do about this holder, without getting another error."""
    caller = current_owner()
    if holder is caller:
        return "release the lock first"
    if running_loop() is None:
        return "wait in another thread"
    if holder is caller.thread:
        return "release the lock before you run the event loop"
    return (
        "in a coroutine, import the class from fencedlock.asyncio and write 'async with', or put "
        "the decorator on an async def"
    )


def raise_if_held_by_thread_of_loop(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if a task would wait for the thread that runs its event loop.

    That thread acquired the lock before it started the loop, and cannot release it until the loop
    ends. Waiting for another task is fine.
    """
    thread = this_thread.owner
    entries = [entry] if claim.shared is None else entry.state.entries_of(entry.name)
    for each in entries:
        hold = each.holds.get(thread.id)
        if hold is not None and _is_in_thread(hold, thread):
            raise WouldDeadlockError(
                f"waiting for lock {entry.name!r} would deadlock, because it is held by "
                f"{thread.name()}, which runs this event loop: release the lock before you run "
                "the loop",
                lock=entry.name,
                acquisition_id=hold.claim_id,
            )


def raise_if_awaited(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if an integration knows that the lock's holder awaits the caller."""
    if not (objections and entry.holds):
        return
    for hold in holds_of_context():
        objection = objections.get(hold) if hold.bound is entry.bound and _is_valid(hold) else None
        if objection and (why := objection(claim)):
            raise WouldDeadlockError(
                f"waiting for lock {entry.name!r} would deadlock, because {why}",
                lock=entry.name,
                acquisition_id=hold.claim_id,
            )


def _competing_holds(entry: LockEntry, claim: Claim) -> list[Hold]:
    """Return the holds of this client that the claim may have to wait for."""
    if claim.shared is None:
        return list(entry.holds.values())
    if claim.shared.request.permits > 0 and not entry.state.sessions:
        return []  # any thread may release a thread's permit, and there may be thousands
    entries = entry.state.entries_of(entry.name)
    holds = [hold for each in entries for hold in each.distinct_holds()]
    return [hold for hold in holds if hold.owner is not claim.owner]  # a writer may also read


def _needs_this_thread(hold: Hold, claim: Claim) -> bool:
    """Return True if the hold cannot be released while the claimant's thread is blocked."""
    if _is_in_thread(hold, claim.owner):
        return True
    # Any thread may release a fencedlock.Lock, but only a task releases a fencedlock.asyncio.Lock.
    holder = hold.acquirer or hold.owner
    return (
        hold.claim.loop is not None
        and holder.alive()
        and holder.thread is current_owner().thread
        and _is_valid(hold)
    )


def _has_room_beside(holds: list[Hold], claim: Claim) -> bool:
    """Return True if a semaphore has enough permits for the claim even while these holds last."""
    if claim.shared is None or claim.shared.request.permits < 1:
        return False
    request = claim.shared.request
    return fits(request.permits, [hold.permits for hold in holds], request.limit.value)


def _is_in_thread(hold: Hold, owner: Owner) -> bool:
    return owner.thread is not None and hold.owner.thread is owner.thread and _is_valid(hold)


def _is_valid(hold: Hold) -> bool:
    return hold.is_active() and now_seconds() < hold.deadline
