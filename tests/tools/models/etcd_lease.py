"""A model of one lease on etcd. Its holder must stop relying on it before the server ends it.

``etcd_lock.py`` assumes this. The number of contenders does not matter here.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "renewal": Rule(
        "a lease counts from the start of its renewal, and not from the response",
        "a relies on a lease that has ended",
    ),
    "term": Rule(
        "a renewal counts only if a read that follows it finds the Raft term of the lease's grant",
        "a relies on a lease that has ended",
        faults=("elect",),
    ),
    "order": Rule(
        "that read follows the renewal, and does not precede it",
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
    left_on_former: int | None = None
    """The same on the first leader that was replaced, or None if there was no election."""
    believed: int = LEASE
    """The ticks that it has left for the holder."""
    steps_left: tuple[str, ...] = ()
    """The steps that remain of the renewal in progress."""
    promised: int = 0
    """The ticks that are left of a lease that is counted from the start of the renewal."""

    @property
    def may_have_ended(self) -> bool:
        """A former leader that resumes revokes the lease by its own count."""
        return 0 in (self.left, self.left_on_former)


class Model:
    """Implements :class:`tests.tools.models.search.Model`."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:  # noqa: ARG002
        self.without = without
        self.faults = faults
        self.first = World()

    def damage_of(self, world: World) -> str:
        is_damaged = world.believed and world.may_have_ended
        return "a relies on a lease that has ended" if is_damaged else ""

    def steps(self, world: World) -> Iterator[tuple[str, World]]:
        if world.may_have_ended:
            return
        former = world.left_on_former
        later = world._replace(
            left=world.left - 1,
            left_on_former=None if former is None else former - 1,
            believed=max(0, world.believed - 1),
            promised=max(0, world.promised - 1),
        )
        yield "time passes", later
        if "elect" in self.faults:
            after = world._replace(left=LEASE, left_on_former=former or world.left)
            yield "another member becomes the leader, and restarts the lease", after
        yield from self._of_renewal(world)

    def _of_renewal(self, world: World) -> Iterator[tuple[str, World]]:
        if not world.steps_left:
            requests = ("read", "renew") if self.without == "order" else ("renew", "read")
            after = world._replace(steps_left=(*requests, "end"), promised=LEASE)
            yield "a begins a renewal", after
            return
        step = world.steps_left[0]
        after = world._replace(steps_left=world.steps_left[1:])
        was_elected = world.left_on_former is not None
        if step == "renew":
            yield "the leader renews the lease", after._replace(left=LEASE)
            if was_elected:
                yield "a former leader confirms the renewal", after
        elif step == "read" and was_elected and self.without != "term":
            yield "a reads a later term", world._replace(steps_left=(), promised=0)
        elif step == "read":
            yield "the read of a succeeds", after
        else:
            believed = LEASE if self.without == "renewal" else world.promised
            after = after._replace(promised=0, believed=max(believed, world.believed))
            yield "a relies on the renewal", after


if __name__ == "__main__":
    sys.exit(run("etcd_lease", Model, RULES, FAULTS))
