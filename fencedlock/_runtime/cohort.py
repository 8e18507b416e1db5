"""How the threads of one client, or the tasks of one loop, hand an RLock to each other.

One of their claims, the *leader*, deals with the server. The others wait in a *line*, of which the
server knows nothing. A release passes the hold to the next claim there, with a token that is one
higher. The holds that share one grant of the server are a *batch*. Where tokens leave no room for
that, as on etcd, the next claim becomes the leader and asks the server.

The line only saves requests, and the server still excludes. So a claim that has any doubt leaves
the line and asks for itself. The idea is lock cohorting (Dice, Marathe, Shavit, 2012). Decision 19
has the reasons, and ``tests/models/batch.py`` the model.
"""

from __future__ import annotations

from collections import OrderedDict

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Gone, Grant
from fencedlock._platform.clock import now_seconds

BATCH_TOKENS = 16
"""The most holds of a batch. The tokens of two grants of a server differ by at least this much."""

BATCH_SECONDS = 0.005
"""The time, from the beginning of its first hold, in which a batch passes the lock on."""

BATCH_REQUEST_SECONDS = 1.0
"""The same from the leader's first question, because the grant may have been long on its way."""

ENTRY_SECONDS = 0.25
"""How long after the end of its batch a hold that was passed on may still be entered."""

FIRST_LOOK_SECONDS = 0.1
LOOK_SECONDS = 1.0
"""The times after which a claim in a line looks whether its leader is still of use."""

_RELEASED = LeaseState.RELEASED


class Cohorts:
    """The leaders and the lines of all locks, by their names."""

    def __init__(self, *, has_batches: bool) -> None:
        self._has_batches = has_batches
        self.leaders: dict[str, Claim] = {}
        """A free lock changes this without a mutex, by single operations."""
        self.waiting: dict[str, OrderedDict[Claim, None]] = {}
        """A claim here has not asked the server. Changed under ``Hold.changing``."""

    def join(self, claim: Claim) -> float:
        """Put a claim at the end of its line. Return by how many seconds it looks less often."""
        name = claim.bound.name
        with Hold.changing:
            line = self.waiting.get(name) or self.waiting.setdefault(name, OrderedDict())
            line[claim] = None
        return len(line) / 1000

    def stays(self, claim: Claim, now: float, deadline: float) -> bool:
        """Return True if a claim in the line should sleep on. Replaces a leader of no use."""
        name = claim.bound.name
        leader = self.leaders.get(name)
        if leader is None:
            self._promote(name)
        elif leader is not claim and now >= leader.batch_until:
            if leader.has_entered or leader.closed or leader.grant or not leader.may_exist:
                self.leave(leader)
            elif now >= leader.alive_until:
                return False  # the server is silent, and each caller has its own patience
        elif (
            deadline - now < 2 * LOOK_SECONDS
            and leader.may_exist
            and not (leader.has_entered or leader.issued is not None)
        ):
            asked_at = leader.batch_until - BATCH_REQUEST_SECONDS
            if now >= asked_at + FIRST_LOOK_SECONDS:
                return False  # a question at the deadline would be answered too late
        return claim in self.waiting.get(name, ())

    def step_out(self, claim: Claim, now: float, deadline: float) -> Grant | Gone | None:
        """End the wait in the line. Return the grant, Gone after a time-out, or None to ask."""
        if claim in self.waiting.get(claim.bound.name, ()):
            self._remove(claim)
        grant, leader = inherited(claim), self.leaders.get(claim.bound.name)
        if grant is not None and not claim.closed:
            return grant
        # Only the server can say whether the lock is free, unless it has told the leader.
        is_busy = leader is not None and (leader.has_entered or leader.issued is not None)
        if now >= deadline and is_busy:
            claim.closed = True
        return Gone() if claim.closed else None

    def pass_on(self, hold: Hold) -> bool:
        """Hand a released hold to the next claim. Return False if the server has to release it."""
        claim = hold.claim
        name = claim.bound.name
        if name in self.waiting and self._has_batches and may_pass(hold):
            with Hold.changing:
                following = next(iter(self.waiting.get(name, ())), None)
                if (
                    following is not None
                    and following.lease_seconds == hold.lease_seconds
                    and self.leaders.get(name) is claim
                    # A signal handler may have waited here. None runs after the last call.
                    and name in self.waiting
                    and following in self.waiting[name]
                ):
                    following.predecessor, following.batch_until = hold, claim.batch_until
                    hold.passed_to = following.id  # this one step decides, whatever interrupts
                    self.leaders[name] = following
                    self._remove(following)
            if following is not None and hold.passed_to:
                following.wake()
                return True
        # The next leader asks while the release is on its way, which saves a round trip.
        if self.leaders.get(name) is claim:
            self.leaders.pop(name, None)
        if name in self.waiting:
            self._promote(name)
        return False

    def leave(self, claim: Claim) -> None:
        """Note that a claim neither waits nor leads any more."""
        name = claim.bound.name
        with Hold.changing:
            self._remove(claim)
            if self.leaders.get(name) is claim:
                self.leaders.pop(name, None)
        self._promote(name)

    def of(self, name: str) -> list[Claim]:
        """Return the claims in the line of this lock."""
        with Hold.changing:
            return list(self.waiting.get(name, ()))

    def _promote(self, name: str) -> None:
        """Make the first claim of a line its leader, if it has none."""
        with Hold.changing:
            first = next(iter(self.waiting.get(name, ())), None)
            if first is None or self.leaders.setdefault(name, first) is not first:
                return
            if first.predecessor is None:
                first.batch_until = now_seconds() + BATCH_REQUEST_SECONDS
            self._remove(first)
        first.wake()

    def _remove(self, claim: Claim) -> None:
        with Hold.changing:
            line = self.waiting.get(claim.bound.name)
            if line is not None:
                line.pop(claim, None)
                if not line:
                    self.waiting.pop(claim.bound.name, None)


def may_pass(hold: Hold) -> bool:
    """Return True if the batch of a released hold goes on, and nothing about it is unusual."""
    return (
        now_seconds() < hold.claim.batch_until
        and hold.token + 1 - hold.granted < BATCH_TOKENS
        and hold.state is _RELEASED
        and not (hold.operation or hold.successor or hold.reported_at_risk)
    )


def inherited(claim: Claim) -> Grant | None:
    """Return the grant that another owner has handed to this claim, or None."""
    before = claim.predecessor
    if before is None or before.passed_to != claim.id:
        return None
    return before.token + 1, before.deadline, False, True
