"""A model of one lease on etcd. Its holder must stop relying on it before the server ends it.

``etcd_lock.py`` assumes this. The number of contenders does not matter here.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "renewal": Rule(
        "a lease counts from the start of its renewal, and not from the response",
        "a relies on a lease that has ended",
    ),
    "leader": Rule(
        "a renewal begins with a read that only a member with the current leader answers",
        "a relies on a lease that has ended",
        faults=("elect",),
    ),
}
FAULTS = ("elect",)

LEASE = 2
"""The length of the lease in ticks."""


class World(NamedTuple):
    """The lease, and the renewal that is in progress."""

    left: int = LEASE
    """The ticks that the lease has left on the current leader."""
    believed: int = LEASE
    """The ticks that it has left for the holder."""
    renewal: str = ""
    """``begun``, ``checked`` or ``renewed``. Empty between renewals."""
    promised: int = 0
    """The ticks that are left of a lease that is counted from the start of the renewal."""
    reaches_former_leader: bool = False
    """True if the renewal may be confirmed by a leader that does not know it was replaced."""


class Model:
    """Implements :class:`tests.tools.models.search.Model`."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:  # noqa: ARG002
        self.without = without
        self.faults = faults
        self.first = World()

    def damage_of(self, world: World) -> str:
        return "a relies on a lease that has ended" if world.believed and not world.left else ""

    def steps(self, world: World) -> Iterator[tuple[str, World]]:
        if not world.left:
            return
        believed, promised = max(0, world.believed - 1), max(0, world.promised - 1)
        later = world._replace(left=world.left - 1, believed=believed, promised=promised)
        yield "time passes", later
        if "elect" in self.faults:
            after = world._replace(left=LEASE, reaches_former_leader=True)
            yield "another member becomes the leader, and restarts the lease", after
        yield from self._of_renewal(world)

    def _of_renewal(self, world: World) -> Iterator[tuple[str, World]]:
        if not world.renewal:
            renewal = "checked" if self.without == "leader" else "begun"
            yield "a begins a renewal", world._replace(renewal=renewal, promised=LEASE)
        elif world.renewal == "begun":
            after = world._replace(renewal="checked", reaches_former_leader=False)
            yield "the read of a succeeds", after
        elif world.renewal == "checked":
            yield "the leader renews the lease", world._replace(renewal="renewed", left=LEASE)
            if world.reaches_former_leader:
                yield "a former leader renews the lease", world._replace(renewal="renewed")
        else:
            believed = LEASE if self.without == "renewal" else world.promised
            after = world._replace(renewal="", promised=0, believed=max(believed, world.believed))
            yield "a reads that its lease is renewed", after


if __name__ == "__main__":
    sys.exit(run("etcd_lease", Model, RULES, FAULTS))
