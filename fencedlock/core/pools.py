"""The rules of a *pool*: a name that several claims may hold at once.

Semaphores, read-write locks and elections are pools. Their claims wait, beat and end as those of a
lock do, and only carry a :class:`Demand`. ``backends/redis/lua/pool.lua`` is the twin of the rules
here. Decision 20 has the reasons.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from fencedlock.core.backend import Holder, LockInfo, Waiter
from fencedlock.errors import ConfigurationError

KINDS = ("semaphore", "rwlock", "election")

READ, WRITE = 0, -1
"""The ``permits`` of a claim that shares with all but a writer, and of one that is alone."""


class Demand(NamedTuple):
    """What a claim asks of a pool."""

    kind: str
    value: int
    """The limit that the handle was made with. 0 unless it is a semaphore."""
    permits: int


class Share(NamedTuple):
    """What a grant of a pool has besides its token."""

    floor: int
    """The token of the oldest holder at the time of the grant. 0 if there was none."""
    slots: tuple[int, ...]

    def __str__(self) -> str:
        return ",".join(map(str, (self.floor, *self.slots)))

    @classmethod
    def read(cls, text: str) -> Share:
        """Return the share that is written so. Raises ValueError."""
        floor, *slots = map(int, text.split(","))
        return cls(floor, tuple(slots))


@dataclass(frozen=True, slots=True)
class Terms:
    """What a server remembers of a pool while nobody holds it."""

    kind: str
    limit: int
    values: frozenset[int]
    """The first value and each limit that was set. Handles with any of them are served."""

    @classmethod
    def first(cls, demand: Demand) -> Terms:
        """Return the terms that the first user of a name sets."""
        return cls(demand.kind, demand.value, frozenset({demand.value}))

    def check(self, name: str, demand: Demand) -> None:
        """Raise ConfigurationError unless this demand can ever be served."""
        is_known = demand.kind == self.kind and demand.value in self.values
        if not is_known or demand.permits > self.limit > 0:
            raise refusal(name, demand, self.kind, self.limit)

    def changed(self, name: str, demand: Demand, *, adds: bool) -> Terms:
        """Return the terms with a limit of ``demand.permits``, or of so many more."""
        if adds or demand.kind != self.kind:
            self.check(name, demand._replace(permits=1))
            return replace(self, limit=self.limit + demand.permits)
        return replace(self, limit=demand.permits, values=self.values | {demand.permits})


def fits(permits: int, beside: Collection[int], limit: int) -> bool:
    """Return True if a claim may hold beside those with these permits."""
    if permits == WRITE:
        return not beside
    return WRITE not in beside and sum(beside) + permits <= limit


def reads_own(claim_id: str, permits: int, holders: Sequence[Holder]) -> bool:
    """Return True if the writer asks to read. It waits for nobody, because all wait for it."""
    writers = [each.owner.rpartition("/")[0] for each in holders if each.permits == WRITE]
    return permits == READ and claim_id.rpartition("/")[0] in writers


def share_of(permits: int, holders: Sequence[Holder]) -> Share:
    """Return the floor and the lowest free slots for a grant beside these holders."""
    taken = {slot for each in holders for slot in each.slots}
    free = itertools.filterfalse(taken.__contains__, itertools.count())
    floor = min([each.token for each in holders], default=0)
    return Share(floor, tuple(itertools.islice(free, max(0, permits))))


def info_of(
    name: str, kind: str, limit: int, holders: Sequence[Holder], waiters: Sequence[Waiter]
) -> LockInfo:
    """Return the state of a pool. The fields that a lock has too tell of its oldest holder."""
    held = tuple(sorted(holders, key=lambda each: each.token))
    shown = limit if kind == "semaphore" else None
    info = LockInfo(name, False, None, None, None, 0, 0.0, None, tuple(waiters), None, kind, shown)
    if not held:
        return info
    first = held[0]
    info = replace(info, locked=True, owner=first.owner, holder=first.holder, token=first.token)
    info = replace(info, count=1, remaining=first.remaining, held_since=first.held_since)
    return replace(info, issued=held[-1].token, _holders=held)


def refusal(name: str, demand: Demand | None, kind: str, limit: int) -> ConfigurationError:
    """Return the error for a claim on a name that the server knows with this kind and limit."""
    if demand is None or demand.kind != kind:
        wanted = "lock" if demand is None else demand.kind
        words = f"{name!r} is of the kind {kind} on the server: give this {wanted} another name"
    elif demand.permits > limit > 0:
        words = f"semaphore {name!r} has {limit} permits, so {demand.permits} would never be free"
    else:
        words = (
            f"semaphore {name!r} has {limit} permits on the server, and this handle has value="
            f"{demand.value}: use one value everywhere, or call set_limit({demand.value}) once"
        )
    return ConfigurationError(words, lock=name)
