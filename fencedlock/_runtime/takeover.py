"""Frees the lock of a process on this host that has ended, without waiting for its lease.

The id of each claim names its process. A waiter asks the server once who is before it, and from
then on only looks whether these processes still exist. Decision 17 has the reasons.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

from fencedlock._core.claims import BoundLock, Claim
from fencedlock._core.info import Detail
from fencedlock._errors import FencedLockError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.liveness import (
    Neighbour,
    neighbour_of,
)
from fencedlock._runtime.reporting import logger

if TYPE_CHECKING:
    from fencedlock._runtime.client_state import ClientState

LOOK_SECONDS = 0.05
"""The interval at which the processes before a waiting claim are looked at."""

FEW = 4
MAX_SLOWNESS = 5
"""With more than FEW processes before each claim, the interval grows, up to this factor."""

LOCKS_PER_LOOK = 500
CLAIMS_PER_LOOK = 5000
"""With more awaited locks or waiting claims than these, the interval grows in proportion."""

ASK_SECONDS = 0.5
"""How long the server has to say who holds a lock, and to free it."""


def holder_has_ended(state: ClientState, claim: Claim) -> bool:
    """Return True if the server has told the claim of a holder whose process has ended."""
    holders = [neighbour_of(holder_id, state.client_id) for holder_id in claim.holder_id.split(",")]
    return state.takes_over and any(each.has_ended() for each in holders if each is not None)


def take_over(
    state: ClientState, bound: BoundLock, timeout_seconds: float = ASK_SECONDS, claim_id: str = ""
) -> list[Neighbour] | None:
    """Free the lock if the process of its holder has ended.

    Return the processes that may hold it before this claim, the last in the queue first. Return
    None if they are not known.
    """
    has_ended = cache(Neighbour.has_ended)  # one process may hold many permits
    try:
        info = bound.inspect(timeout_seconds, Detail.NO_LEASES)
        found = []
        for held in info.holders:
            holder = neighbour_of(held.owner, state.client_id)
            if holder is None or not has_ended(holder):
                found.append(holder)
            elif (
                info.kind == "lock"
                and bound.inspect(timeout_seconds, Detail.LOCK_HOLDER).owner != held.owner
            ):
                # It has passed the lock on before its end, perhaps with the same token.
                return take_over(state, bound, timeout_seconds, claim_id)
            elif bound.force_release(held.grant, timeout_seconds):
                text = "lock %r was taken from %s, token %d, because that process has ended"
                logger.warning(text, bound.name, held.holder.partition(" ")[0], held.token)
    except FencedLockError:
        return None
    waiters = [waiter.owner for waiter in info.waiters]
    # In a pool, a claim with a larger limit may overtake.
    ahead = waiters.index(claim_id) if claim_id in waiters and info.kind == "lock" else None
    found += [neighbour_of(each, state.client_id) for each in waiters[:ahead]]
    return [each for each in dict.fromkeys(reversed(found)) if each is not None]


class Watch:
    """Looks after the oldest waiting claim of each lock of a client. The heartbeat calls it."""

    def __init__(self, state: ClientState) -> None:
        self._state = state
        self._before: dict[Claim, list[Neighbour] | None] = {}
        """The processes that may get the lock before a claim. None until the server was asked."""
        self._pause_until: dict[object, float] = {}
        self._rest_until: dict[BoundLock, float] = {}
        """Until when a lock with many holders or waiters is read only if a process has ended."""
        self._looks = 0

    def look(self, now: float, spare_seconds: Callable[[], float]) -> float:
        """Free what has to be freed. Return the local time of the next call, or infinity."""
        state, known, turn = self._state, self._before, Deadline(LOOK_SECONDS)
        claims = list(state.claims.values())
        oldest = {claim.bound: claim for claim in reversed(claims) if claim.issued is not None}
        self._before = {claim: known.get(claim) for claim in oldest.values()}
        self._rest_until = {bound: at for bound, at in self._rest_until.items() if at > now}
        ended = self._ended_among([each for each in self._before.values() if each])
        for claim, before in self._before.items():
            if before is None:
                # Most waits are over before their second look, and cost no question.
                is_due = claim in known and claim.bound not in self._rest_until
            else:
                is_due = not ended.isdisjoint(before)
            server = state.backend.server_of(claim.bound)
            may_ask = turn.left() and now >= self._pause_until.get(server, 0.0)
            if may_ask and (is_due or holder_has_ended(state, claim)):
                found = self._ask(claim, min(ASK_SECONDS, spare_seconds() / 2))
                if found is None:
                    self._before[claim] = None
                    self._pause_until[server] = now + 4 * ASK_SECONDS
                else:
                    self._before[claim] = [each for each in found if each not in ended]
        if not claims:
            return float("inf")
        return now + LOOK_SECONDS * self._slowness(len(claims))

    def _slowness(self, claim_count: int) -> float:
        """Return the factor by which looks are rarer, because turns are far or looks are costly."""
        fewest_before = min([len(each or ()) for each in self._before.values()], default=0)
        for_distance = min(fewest_before / FEW, MAX_SLOWNESS)
        for_locks = len(self._before) / LOCKS_PER_LOOK
        for_claims = claim_count / CLAIMS_PER_LOOK
        return max(1, for_distance, for_locks, for_claims)

    def _ask(self, claim: Claim, timeout_seconds: float) -> list[Neighbour] | None:
        claim.holder_id = ""
        began_at = time.thread_time()
        found = take_over(self._state, claim.bound, timeout_seconds, claim.id)
        work_seconds = time.thread_time() - began_at
        if work_seconds > LOOK_SECONDS / 10:
            self._rest_until[claim.bound] = now_seconds() + 100 * work_seconds
        return found

    def _ended_among(self, lists: list[list[Neighbour]]) -> set[Neighbour]:
        """Return the processes that were found to have ended.

        Only ``/proc`` tells of one that its parent has not collected yet, and that is slow to read.
        So it is read for the first two of each list, and for others in turn.
        """
        self._looks += 1
        suspects = {each for each in set().union(*lists) if not each.has_pid()}
        for processes in lists:
            suspects.update(processes[:2])
            suspects.add(processes[self._looks % len(processes)])
        return {each for each in suspects if each.has_ended()}
