"""A model of how holders reclaim a lock that Redis has forgotten, for an exhaustive state search.

``python -m tests.tools.models.redis_reclaim`` tries every order of grants, renewals, releases,
snapshots and losses of data. Each contender acquires the lock once, and requests arrive at once.

The model describes ``durability/reclaims.py``, ``lua/reclaim.lua`` and ``reclaim_exclusive.lua``.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.tools.models.search import Rule, run

OVERLAP = "two holders have valid leases"
NEEDLESS = "a healthy holder loses its lock in the pause"
SILENT = "a holder goes on after a rival or a break"

RULES = {
    "pause": Rule("a restarted server grants nothing for one lease", OVERLAP, faults=("restart",)),
    "reclaim": Rule("a renewal restores a forgotten hold", NEEDLESS, faults=("restart",)),
    "late": Rule("an acquisition during the pause takes nothing", NEEDLESS, faults=("restart",)),
    "older": Rule(
        "during the pause, a hold replaces a record from before the restart",
        NEEDLESS,
        faults=("restart", "snapshot"),
    ),
    "later": Rule(
        "no hold is restored over the same or a higher token",
        SILENT,
        faults=("restart", "snapshot", "force"),
    ),
    "lower": Rule(
        "outside a pause, a lower token may be a rival's", SILENT, faults=("failover", "behind")
    ),
    "recent": Rule(
        "a missing record counts only while a rival's record can't have expired",
        SILENT,
        faults=("failover",),
    ),
}

FAULTS = ("restart", "snapshot", "force", "failover", "behind")
"""A failover loses data without a pause. With ``behind``, the new master's clock is behind."""

LEASE = 4
IDLE = 2
"""The ticks for which the record of a released lock stays."""
TOKENS_PER_TICK = 4
FIRST_TICK = 3
LAST_TICK = 8
MAX_LOSSES = 2


class Record(NamedTuple):
    """The hash of the lock. Times are true times."""

    token: int
    owner: int | None
    until: int
    """The end of the lease, or without an owner, of the record."""
    is_restored: bool = False


class Contender(NamedTuple):
    """What a contender knows, and what has really happened to its hold."""

    token: int = 0
    granted_at: int = 0
    deadline: int = 0
    """The end of its lease, or 0 if it does not hold the lock."""
    is_due: bool = False
    """True if the master has changed since it last confirmed the hold."""
    was_displaced: bool = False
    """True if there has been a later grant or a break."""
    is_displacement_known: bool = False
    """True if the server has lost no data since. Otherwise nobody can tell."""


class World(NamedTuple):
    """A state of everything."""

    contenders: tuple[Contender, ...]
    record: Record | None = None
    snapshot: Record | None = None
    clock: int = FIRST_TICK
    lag: int = 0
    """How far the server's clock is behind."""
    started_at: int = 0
    paused_until: int = 0
    losses: int = 0
    is_protected: bool = True
    """False after a failover or a break, which can lead to two holders by design."""
    damage: str = ""


Step = tuple[str, World]


class Model:
    """All that can happen to one lock."""

    def __init__(
        self, contenders: int, without: str = "", faults: Sequence[str] = FAULTS[:3]
    ) -> None:
        self.without = without
        self.faults = faults
        self.first = World((Contender(),) * contenders)

    def steps(self, world: World) -> Iterator[Step]:
        """Yield each next state, with a description of the step that leads there."""
        for number, contender in enumerate(world.contenders):
            letter = "abcdefgh"[number]
            if contender.deadline > world.clock:
                yield f"{letter} renews", self._renew(world, number)
                yield f"{letter} releases", _release(self._renew(world, number), number)
            elif not contender.token and not _is_held(world):
                yield f"{letter} asks for the lock", self._acquire(world, number)
        record = world.record
        if record and record.owner is None and record.until <= world.clock:
            yield "the record expires", world._replace(record=None)
        if "force" in self.faults and _is_held(world):
            broken = world._replace(record=Record(record.token, None, 99), is_protected=False)
            yield "the lock is released by force", _displace(broken, only=record.owner)
        if "snapshot" in self.faults:
            yield "the server saves a snapshot", world._replace(snapshot=record)
        if world.clock < LAST_TICK:
            later = world._replace(clock=world.clock + 1)
            yield "time passes", later
            if world.losses < MAX_LOSSES:
                yield from self._losses(later)

    def _losses(self, world: World) -> Iterator[Step]:
        told = [
            each._replace(is_due=True, is_displacement_known=False) for each in world.contenders
        ]
        world = world._replace(
            contenders=tuple(told), record=world.snapshot, losses=world.losses + 1
        )
        if "restart" in self.faults:
            paused_until = 0 if self.without == "pause" else world.clock + LEASE
            restarted = world._replace(started_at=world.clock, paused_until=paused_until)
            yield "the server restarts", restarted
        if "failover" in self.faults:
            promoted = world._replace(started_at=0, paused_until=0, is_protected=False)
            yield "a replica takes over", promoted
            if "behind" in self.faults:
                yield "a replica with a late clock takes over", promoted._replace(lag=2)

    def _acquire(self, world: World, number: int) -> World:
        is_paused = world.clock < world.paused_until
        if is_paused and self.without != "late":
            return world
        known = world.record.token if world.record else 0
        token = max(known + 1, (world.clock - world.lag) * TOKENS_PER_TICK)
        world = world._replace(record=Record(token, number, world.clock + LEASE))
        if is_paused:
            return _with(world, number, Contender(token))  # The grant is withheld.
        has_holder = any(each.deadline > world.clock for each in world.contenders)
        if has_holder and world.is_protected:
            world = world._replace(damage=OVERLAP)
        return _with(_displace(world), number, Contender(token, world.clock, world.clock + LEASE))

    def _renew(self, world: World, number: int) -> World:
        me, record = world.contenders[number], world.record
        is_named = record is not None and (record.owner, record.token) == (number, me.token)
        may_reclaim = me.is_due and self.without != "reclaim"
        if is_named and _is_held(world):
            is_restored = record.is_restored
        elif may_reclaim and (is_named or self._is_forgotten(world, me)):
            is_restored = True
        else:
            is_in_time = world.clock < min(world.paused_until, world.started_at + IDLE)
            if is_in_time and world.is_protected and not me.was_displaced:
                world = world._replace(damage=NEEDLESS)
            return _with(world, number, me._replace(deadline=0))
        if me.is_displacement_known:
            world = world._replace(damage=SILENT)
        deadline = world.clock + LEASE
        world = world._replace(record=Record(me.token, number, deadline, is_restored))
        return _with(world, number, me._replace(deadline=deadline, is_due=False))

    def _is_forgotten(self, world: World, me: Contender) -> bool:
        record = world.record
        if record is None:
            rivals_since = max(me.granted_at, world.started_at)
            return world.clock < rivals_since + IDLE or self.without == "recent"
        if record.token >= me.token:
            return self.without == "later"
        is_from_before = me.token < (world.started_at - world.lag) * TOKENS_PER_TICK
        is_older = world.clock < world.paused_until and is_from_before and self.without != "older"
        return record.is_restored or is_older or self.without == "lower"

    def damage_of(self, world: World) -> str:
        """Return which promise is broken in this state, or an empty text."""
        return world.damage


def _is_held(world: World) -> bool:
    record = world.record
    return record is not None and record.owner is not None and record.until > world.clock


def _release(world: World, number: int) -> World:
    """Release a hold that has just been renewed, unless that has failed."""
    me = world.contenders[number]
    if not me.deadline:
        return world
    world = world._replace(record=Record(me.token, None, world.clock + IDLE))
    return _with(world, number, Contender(me.token))


def _displace(world: World, only: int | None = None) -> World:
    """Record that the holders, or only this one, no longer have the lock to themselves."""
    for number, each in enumerate(world.contenders):
        if each.deadline and only in (None, number):
            displaced = each._replace(was_displaced=True, is_displacement_known=True)
            world = _with(world, number, displaced)
    return world


def _with(world: World, number: int, contender: Contender) -> World:
    contenders = world.contenders
    return world._replace(contenders=(*contenders[:number], contender, *contenders[number + 1 :]))


if __name__ == "__main__":
    sys.exit(run("redis_reclaim", Model, RULES, FAULTS))
