"""Detects waits that can never end."""

from __future__ import annotations

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.shared_locks import fits
from fencedlock._errors import (
    FencedLockError,
    WouldDeadlockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import (
    ClientState,
    LockEntry,
    holds_named,
)
from fencedlock._runtime.owners import Owner, current_owner, this_thread


def raise_if_deadlocked(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if another owner of this thread holds the lock.

    Any thread may release a :class:`fencedlock.Lock`, but only tasks release one of
    ``fencedlock.asyncio``, and those of this thread's event loop do not run while the thread waits.
    """
    owner, stuck = claim.owner, []
    for hold in _holds_against(entry, claim):
        holder = hold.acquirer or hold.owner
        if _is_in_thread(hold, owner) or (
            hold.claim.loop is not None
            and holder.alive()
            and holder.thread is current_owner().thread
            and _is_valid(hold)
        ):
            stuck.append(hold)
    if stuck and not _has_room_beside(stuck, claim):
        raise _deadlock(stuck[0], f"{(stuck[0].acquirer or stuck[0].owner).name()} of this thread")


def _has_room_beside(holds: list[Hold], claim: Claim) -> bool:
    """Return True if the permits that others hold are enough for a claim."""
    if claim.permit_request is None or claim.permit_request.permits < 1:
        return False
    return fits(
        claim.permit_request.permits,
        [hold.permits for hold in holds],
        claim.permit_request.limit.value,
    )


def _holds_against(entry: LockEntry, claim: Claim) -> list[Hold]:
    """Return the holds of this client that a claim may have to wait for."""
    if claim.permit_request is None:
        return list(entry.holds.values())
    if claim.permit_request.permits > 0 and not entry.state.sessions:
        return []  # any thread may release the permit of a thread, and there may be thousands
    sides = entry.state.entries_of(entry.name)
    holds = [hold for side in sides for hold in list(side.holds.values())]
    return [hold for hold in holds if hold.owner is not claim.owner]  # a writer may read


def raise_if_held_by_thread_of_loop(entry: LockEntry, claim: Claim) -> None:
    """Raise WouldDeadlockError if the thread has acquired the lock before it began to run the loop.

    It can't release the lock while the loop runs. Other tasks can, so a task may wait for them.
    """
    thread = this_thread.owner
    for side in [entry] if claim.permit_request is None else entry.state.entries_of(entry.name):
        hold = side.holds.get(thread.id)
        if hold is not None and _is_in_thread(hold, thread):
            raise WouldDeadlockError(
                f"lock {entry.name!r} is held by {thread.name()}, which runs this event loop "
                "and can't release it while a task waits",
                lock=entry.name,
                owner=hold.claim_id,
            )


def raise_if_held_by_another_client(state: ClientState, claim: Claim) -> None:
    """Raise WouldDeadlockError if this thread holds the lock that it waits for by another client.

    The server is asked only if another client of this process holds a lock of this name in this
    thread, because that may be the lock of another server.
    """
    for entry, hold in holds_named(claim.bound.name):
        if entry.state is not state and _is_in_thread(hold, claim.owner):
            try:
                info = claim.bound.inspect(state.request_seconds(claim.lease_seconds))
            except FencedLockError:
                return  # the wait goes on, and reports what is wrong with the server
            if any(each.owner == hold.claim_id for each in info.holders):
                raise _deadlock(hold, f"{hold.owner.name()} by another client of its server")


def _is_in_thread(hold: Hold, owner: Owner) -> bool:
    return owner.thread is not None and hold.owner.thread is owner.thread and _is_valid(hold)


def _is_valid(hold: Hold) -> bool:
    return hold.is_active() and now_seconds() < hold.deadline


def _deadlock(hold: Hold, holder: str) -> WouldDeadlockError:
    return WouldDeadlockError(
        f"lock {hold.bound.name!r} is held by {holder}, which can't release it while this call "
        "waits. In an event loop, wait in another thread (asyncio.to_thread); otherwise use one "
        "client for each server",
        lock=hold.bound.name,
        owner=hold.claim_id,
    )
