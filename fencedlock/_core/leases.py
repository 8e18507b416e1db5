"""The states of a lease."""

from __future__ import annotations

from enum import IntEnum, auto

TRUSTED_FRACTION = 0.999
"""The share of a lease for which a client counts on it.

The client's clock may be slower than the server's. NTP lets each of them be wrong by up to 0.05 %,
which is 15 ms in a lease of 30 s.
"""


NOT_OURS_REASON = (
    "the server no longer lists this process as its holder. Likely causes: force_release(), a "
    "server that lost its data (restart, failover, FLUSHALL, eviction), or a process that stood "
    "still for longer than its lease"
)


NOTICE_REASON = "its lease could not be renewed, and is about to end"


CLOSED_REASON = "its client was closed"


HELD_TOO_LONG_REASON = "it was held for longer than its max_hold, so its lease was not renewed"


class LeaseState(IntEnum):
    """The state of a lease, as far as its holder knows."""

    HELD = auto()
    # A beat has failed, but the deadline has not passed: a lost packet does not mean a lost lock.
    UNKNOWN = auto()
    LOST = auto()
    RELEASED = auto()


class LeaseEvent(IntEnum):
    """What can happen to a lease."""

    RENEWED = auto()
    RENEWAL_FAILED = auto()
    NOT_OURS = auto()
    DEADLINE_PASSED = auto()
    OWNER_DIED = auto()
    FORKED = auto()  # this process is a forked child: it has a copy of the hold, but not the lock
    RELEASED = auto()
    RELEASE_REFUSED = auto()  # the server says that the lock was taken from us before the release


LEASE_TRANSITIONS: dict[tuple[LeaseState, LeaseEvent], LeaseState] = {
    (LeaseState.HELD, LeaseEvent.RENEWED): LeaseState.HELD,
    (LeaseState.HELD, LeaseEvent.RENEWAL_FAILED): LeaseState.UNKNOWN,
    (LeaseState.HELD, LeaseEvent.NOT_OURS): LeaseState.LOST,
    (LeaseState.HELD, LeaseEvent.DEADLINE_PASSED): LeaseState.LOST,
    (LeaseState.HELD, LeaseEvent.OWNER_DIED): LeaseState.LOST,
    (LeaseState.HELD, LeaseEvent.FORKED): LeaseState.LOST,
    (LeaseState.HELD, LeaseEvent.RELEASED): LeaseState.RELEASED,
    (LeaseState.UNKNOWN, LeaseEvent.RENEWED): LeaseState.HELD,
    (LeaseState.UNKNOWN, LeaseEvent.RENEWAL_FAILED): LeaseState.UNKNOWN,
    (LeaseState.UNKNOWN, LeaseEvent.NOT_OURS): LeaseState.LOST,
    (LeaseState.UNKNOWN, LeaseEvent.DEADLINE_PASSED): LeaseState.LOST,
    (LeaseState.UNKNOWN, LeaseEvent.OWNER_DIED): LeaseState.LOST,
    (LeaseState.UNKNOWN, LeaseEvent.FORKED): LeaseState.LOST,
    (LeaseState.UNKNOWN, LeaseEvent.RELEASED): LeaseState.RELEASED,
    (LeaseState.RELEASED, LeaseEvent.RELEASE_REFUSED): LeaseState.LOST,
    # Otherwise LOST and RELEASED are final: the late answer to a beat does not change them.
}
"""The next state for each state and event. A pair that is missing here leaves the state as it
is.
"""
