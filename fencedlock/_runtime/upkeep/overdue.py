"""The renewals or keepalives that are due, but have not fitted into a round trip yet."""

import heapq

from fencedlock._core.claims import Claim, Hold


class Overdue[Target: (Hold, Claim)]:
    """Holds or waiting claims, in the order in which they expire. Only the heartbeat uses it.

    No method scans all targets, because a heartbeat that is behind would fall further behind.
    """

    def __init__(self) -> None:
        self._targets: dict[int, Target] = {}
        """The targets by their ``id()``. Unlike the targets, those numbers can be compared."""
        self._heap: list[tuple[float, int]] = []
        """The expiry and the ``id()`` from each call of :meth:`add`."""

    def __len__(self) -> int:
        return len(self._targets)

    def add(self, target: Target, expires_at: float) -> None:
        """Add a target. If it is added again before it is taken, its earliest expiry counts."""
        heapq.heappush(self._heap, (expires_at, id(target)))
        self._targets[id(target)] = target

    def take(self, most: int | None = None) -> list[Target]:
        """Remove and return this many of the targets that expire first, or all of them."""
        taken: list[Target] = []
        while self._heap and len(taken) != most:
            _, key = heapq.heappop(self._heap)
            if key in self._targets:
                taken.append(self._targets.pop(key))
        return taken
