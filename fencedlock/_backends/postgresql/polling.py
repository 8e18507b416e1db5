"""Decides which of a client's waiters poll, if they get no notifications.

Waiters that want the same thing are admitted in order, so only the first of them polls. That keeps
the turns of the others too (see ``admitted_v1``). When the first leaves, it wakes the next.

There is no mutex. A waiter enters before it looks for the first, and leaves before it looks for the
next, so one of two threads always sees the other. Each keepalive looks again.
"""

import weakref
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from fencedlock._core.claims import Claim
from fencedlock._platform.clock import now_seconds

MIN_POLL_SECONDS = 0.002
"""The least time that is allowed for each poll, which limits a client's total rate."""


class _Place(NamedTuple):
    ticket: int
    claim_id: str
    expires_at: float
    """When the server drops the waiter, for example because a signal handler has paused it."""


class PollGroup:
    """The waiters of a client's threads, or of one event loop, that make the same request."""

    def __init__(self) -> None:
        self._places: dict[str, _Place] = {}

    def stay(self, claim: Claim, ticket: int) -> None:
        """Record that the server has given or confirmed this place."""
        expires_at = now_seconds() + claim.waiter_ttl_seconds
        self._places[claim.id] = _Place(ticket, claim.id, expires_at)

    def leave(self, claim: Claim) -> str | None:
        """Remove the claim. Return the id of the waiter that must poll in its place, if any."""
        place = self._places.pop(claim.id, None)
        first = self._first()
        if place is None or first is None:
            return None
        was_first = place.ticket < first.ticket
        return first.claim_id if was_first else None

    def is_behind_another(self, claim: Claim) -> bool:
        """Return True if an earlier waiter polls for this claim."""
        first = self._first()
        place = self._places.get(claim.id)
        return bool(first and place and first.ticket < place.ticket)

    def _first(self) -> _Place | None:
        now = now_seconds()
        places = list(self._places.values())
        return min([place for place in places if place.expires_at > now], default=None)


class Pollers:
    """The groups of one client. A group ends when no claim refers to it any more."""

    def __init__(self, wake: Callable[[str], None]) -> None:
        self.wake: Callable[[str], None] = wake
        self._groups = weakref.WeakValueDictionary[tuple[str, str, str], PollGroup]()
        self._round_trips = deque([0.0], maxlen=8)

    def group_of(self, claim: Claim) -> PollGroup:
        """Return the group to which a claim belongs."""
        client_id = claim.id.partition("/")[0]
        request = "" if claim.shared is None else str(claim.shared.request)
        return self._groups.setdefault((claim.bound.name, client_id, request), PollGroup())

    def record_round_trip(self, seconds: float) -> None:
        """Record how long a poll has taken."""
        self._round_trips.append(seconds)

    def min_interval_seconds(self) -> float:
        """Return the time for the polls of all other groups, which share one connection."""
        other_groups = len(self._groups) - 1
        if other_groups <= 0:
            return 0.0
        return other_groups * max(min(self._round_trips.copy()), MIN_POLL_SECONDS)


class Poller:
    """The membership of one claim in a group."""

    _group: PollGroup | None = None
    _has_bell = False
    _has_ended = False

    def __init__(self, pollers: Pollers) -> None:
        self._pollers = pollers

    def sending(self, *, has_bell: bool) -> None:
        """Record whether a request asks for a notification. Such a waiter polls only for itself."""
        self._has_bell = has_bell

    def stay(self, claim: Claim, ticket: int) -> None:
        """Record that the server has told the claim to poll."""
        group = self._pollers.group_of(claim)  # It changes if a semaphore's limit is raised.
        if self._has_bell or group is not self._group:
            self.leave(claim)
        if not self._has_bell:
            group.stay(claim, ticket)
        self._group = group
        if self._has_ended:  # This is the late response to a keepalive.
            self.leave(claim)

    def is_behind_another(self, claim: Claim) -> bool:
        """Return True if an earlier waiter polls for this claim."""
        group = self._group
        return group is not None and group.is_behind_another(claim)

    def leave(self, claim: Claim) -> None:
        """Record that the claim does not poll any more, and wake the waiter that must."""
        group = self._group
        if group is not None:
            self._group = None
            if next_id := group.leave(claim):
                self._pollers.wake(next_id)

    def end(self, claim: Claim) -> None:
        """Record that the claim has left the queue for good."""
        self._has_ended = True
        self.leave(claim)
