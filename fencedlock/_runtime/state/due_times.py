"""Keeps track of when the renewal of each hold, or the keepalive of each claim, is due."""

import math

from fencedlock._core.claims import Claim, Hold

EARLY_FRACTION = 0.1
"""A target may be served early by this fraction of its interval if another target is due.

One round trip for many targets costs less than one round trip for each.
"""

MAX_AT_ONCE = 2000
"""The most targets of one interval that are served in a round, so that others get their turn."""


class DueTimes[Target: Hold | Claim]:
    """Targets that are due at regular intervals.

    Each interval has a queue of its own. Appending keeps such a queue sorted by due time, so the
    cost of adding or removing a target does not depend on the number of targets.

    Most holds are released long before their first renewal. A new target is therefore only noted as
    a *newcomer*, and is moved to its queue when somebody next reads the schedule. :meth:`announce`,
    :meth:`retract`, :meth:`interval_of` and :meth:`targets` need no mutex. For all other methods,
    the caller holds the mutex of the client.
    """

    def __init__(self) -> None:
        self._newcomers: dict[Target, tuple[float, float]] = {}
        """The interval and the due time of each newcomer. A named tuple would be slower."""
        self._queues: dict[float, dict[Target, float]] = {}
        """For each interval, its targets and their due times."""
        self._intervals: dict[Target, float] = {}
        """For each target that has been in a queue, the interval of its latest queue."""

    def announce(self, target: Target, interval_seconds: float, due: float) -> None:
        """Add a target that is not in the schedule yet."""
        self._newcomers[target] = (interval_seconds, due)

    def retract(self, target: Target) -> bool:
        """Remove a newcomer. Return False if it has been in a queue, and so needs :meth:`drop`."""
        self._newcomers.pop(target, None)
        return target not in self._intervals

    def plan(self, target: Target, interval_seconds: float, due: float) -> None:
        """Add a target, or replace its interval and due time."""
        self._settle()  # keeps earlier targets ahead of this one
        # Interrupts: finish later. The target is added before it is removed.
        self._newcomers[target] = (interval_seconds, due)
        self._dequeue(target)

    def drop(self, target: Target) -> None:
        """Remove a target, wherever it is."""
        self._newcomers.pop(target, None)
        self._dequeue(target)
        self._intervals.pop(target, None)

    def has(self, target: Target) -> bool:
        """Return True if the target is scheduled. Removing it then needs the mutex."""
        self._settle()
        return target in self._intervals

    def interval_of(self, target: Target) -> float | None:
        """Return the interval of the target's latest queue, or None if it has not been in one."""
        return self._intervals.get(target)

    def targets(self) -> list[Target]:
        """Return all targets. Without the mutex, one that is being planned anew may be missed."""
        newcomers = list(self._newcomers)
        queued = [target for queue in list(self._queues.values()) for target in list(queue)]
        return newcomers + queued

    def next_expiring_holds(self) -> list[Hold]:
        """Return, for each interval, the first target that is a hold whose lease can end."""
        self._settle()
        holds: list[Hold] = []
        for queue in self._queues.values():
            for target in queue:
                if isinstance(target, Hold) and target.deadline != math.inf:
                    holds.append(target)
                    break
        return holds

    def next_due(self) -> float:
        """Return when the next target is due, or infinity if there is none."""
        self._settle()
        unused = [interval for interval, queue in self._queues.items() if not queue]
        for interval in unused:
            del self._queues[interval]
        firsts = [next(iter(queue.values())) for queue in self._queues.values()]
        return min(firsts, default=math.inf)

    def take_due(self, now: float) -> list[Target]:
        """Return the targets that are due, and schedule each of them again after its interval."""
        self._settle()
        taken: list[Target] = []
        for interval_seconds, queue in self._queues.items():
            due: list[Target] = []
            for target, due_at in queue.items():
                latest = now + EARLY_FRACTION * interval_seconds if due else now
                if due_at > latest or len(due) == MAX_AT_ONCE:
                    break
                due.append(target)
            for target in due:
                del queue[target]
                queue[target] = now + interval_seconds
            taken += due
        return taken

    def _settle(self) -> None:
        """Move the newcomers into their queues."""
        for target in list(self._newcomers):
            planned = self._newcomers.get(target)
            if planned is None:
                continue
            interval_seconds, due = planned
            self._dequeue(target)  # in case plan() was interrupted
            queue = self._queues.setdefault(interval_seconds, {})
            # The target enters its queue before it stops being a newcomer. That way retract()
            # always finds it in one of the two places. Interrupts: finish later.
            self._intervals[target] = interval_seconds
            queue[target] = due
            if self._newcomers.pop(target, None) is None:
                self.drop(target)  # it was retracted in the meantime

    def _dequeue(self, target: Target) -> None:
        interval_seconds = self._intervals.get(target)
        if interval_seconds is not None:
            self._queues.get(interval_seconds, {}).pop(target, None)
