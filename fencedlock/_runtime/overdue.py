"""The renewals or keepalives that are due, but have not fitted into a round trip yet."""

from __future__ import annotations

import heapq
from typing import Generic, TypeVar

from fencedlock._core.claims import Claim, Hold

_Target = TypeVar("_Target", Hold, Claim)


class Overdue(Generic[_Target]):
    """Holds or waiting claims, in the order in which they expire. Only the heartbeat uses it.

    No method scans all targets, because a heartbeat that is behind would fall further behind.
    """

    def __init__(self) -> None:
        self._targets: dict[int, _Target] = {}
        """The targets by their ``id()``. Unlike the targets, those numbers can be compared."""
        self._heap: list[tuple[float, int]] = []
        """The expiry and the ``id()`` from each call of :meth:`add`."""

    def __len__(self) -> int:
        return len(self._targets)

    def add(self, target: _Target, expires_at: float) -> None:
        """Add a target. If it is added again before it is taken, its earliest expiry counts."""
        heapq.heappush(self._heap, (expires_at, id(target)))
        self._targets[id(target)] = target

    def take(self, most: int | None = None) -> list[_Target]:
        """Remove and return this many of the targets that expire first, or all of them."""
        taken: list[_Target] = []
        while self._heap and len(taken) != most:
            _, key = heapq.heappop(self._heap)
            if key in self._targets:
                taken.append(self._targets.pop(key))
        return taken
