"""A model of how Redis forgets released locks, for an exhaustive state search.

``python -m tests.tools.models.redis_expiry`` tries every order of grants, releases, expiries and
steps of the clock. Each contender uses a name of its own, any number of times. Requests arrive at
once and clients send no floor, so only the server keeps the tokens in order.

The model describes ``lua/forgetting.lua``. The long TTL never ends here.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "mark": Rule(
        "the token of a name without a record is above the high-water mark",
        "token 1 is granted after token 1",
        faults=("back",),
    ),
    "highest": Rule(
        "a release never lowers the high-water mark",
        "token 2 is granted after token 2",
        faults=("back",),
    ),
    "long": Rule("a grant gives the record its long TTL back", "the lock of a is freed too early"),
    "kept": Rule(
        "the short TTL of a kept lock counts from the end of the kept time",
        "the lock of a is freed too early",
    ),
    "forced": Rule(
        "a forced release gives the record its long TTL back",
        "the next holder is not warned",
        faults=("force",),
    ),
    "lead": Rule(
        "in a cluster, the short TTL counts from when the clock reaches the token",
        "token 2 is granted after token 2",
        faults=("back", "cluster"),
    ),
}

FAULTS = ("back", "crash", "force", "cluster")
"""With ``cluster``, there is no high-water mark. Time that passes is also a forward step."""

LIFE = 2
"""The short TTL in ticks."""
KEEP = 3
"""The ticks for which a release may keep the lock."""
LAST_TICK = 6
MAX_TOKEN = 6
NEVER = 99


class Record(NamedTuple):
    """The hash of a name. Times are readings of the server's clock."""

    token: int = 0
    is_held: bool = False
    kept_until: int = 0
    is_abandoned: bool = False
    expires_at: int = NEVER


class Name(NamedTuple):
    """What the server stores about a name, and what has really happened to it."""

    record: Record | None = None
    highest: int = 0
    """The highest token that was ever granted."""


class World(NamedTuple):
    """A state of everything."""

    names: tuple[Name, ...]
    clock: int = 1
    latest: int = 1
    """The latest time that the clock has shown."""
    mark: int = 0
    damage: str = ""
    """The promise that the last step has broken."""


Step = tuple[str, World]


class Model:
    """All that can happen to the records of some names."""

    def __init__(
        self, contenders: int, without: str = "", faults: Sequence[str] = FAULTS[:3]
    ) -> None:
        self.without = without
        self.faults = faults
        self.first = World((Name(),) * contenders)

    def steps(self, world: World) -> Iterator[Step]:
        """Yield each next state, with a description of the step that leads there."""
        for number in range(len(world.names)):
            yield from self._steps_of_name(world, number)
        if world.clock < LAST_TICK:
            clock = world.clock + 1
            yield "time passes", world._replace(clock=clock, latest=max(clock, world.latest))
        if "back" in self.faults:
            # A cluster promises nothing if the clock is set back by the record's life or more.
            earliest = max(1, world.latest - LIFE + 1) if "cluster" in self.faults else 1
            for clock in range(earliest, world.clock):
                yield f"the clock is set back to {clock}", world._replace(clock=clock)

    def _steps_of_name(self, world: World, number: int) -> Iterator[Step]:
        letter, record = "abcdefgh"[number], world.names[number].record
        is_closed = record is not None and (record.is_held or record.kept_until > world.clock)
        if not is_closed:
            yield from self._grant(world, number, letter)
        if record is None:
            return
        if record.is_held:
            yield f"{letter} releases its lock", self._release(world, number, record, 0)
            yield f"{letter} keeps its lock", self._release(world, number, record, KEEP)
        abandoned = record._replace(is_held=False, kept_until=0, is_abandoned=True)
        if record.is_held and "crash" in self.faults:
            yield f"{letter} crashes, and its lease ends", _with(world, number, abandoned)
        if is_closed and "force" in self.faults:
            if self.without != "forced":
                abandoned = abandoned._replace(expires_at=NEVER)
            yield f"the lock of {letter} is released by force", _with(world, number, abandoned)
        if record.expires_at <= world.clock:
            after = _with(world, number, None)
            if is_closed:
                after = after._replace(damage=f"the lock of {letter} is freed too early")
            elif record.is_abandoned:
                after = after._replace(damage="the next holder is not warned")
            yield f"the record of {letter} expires", after

    def _grant(self, world: World, number: int, letter: str) -> Iterator[Step]:
        record, highest = world.names[number]
        if record is None:
            record = Record(0 if self.without == "mark" else world.mark)
        token = max(record.token + 1, world.clock)
        if token > MAX_TOKEN:
            return
        expires_at = record.expires_at if self.without == "long" else NEVER
        name = Name(Record(token, is_held=True, expires_at=expires_at), max(highest, token))
        after = world._replace(names=(*world.names[:number], name, *world.names[number + 1 :]))
        if token <= highest:
            after = after._replace(damage=f"token {token} is granted after token {highest}")
        yield f"{letter} acquires its lock with token {token}", after

    def _release(self, world: World, number: int, record: Record, keep: int) -> World:
        """Release a lock.

        The scripts leave the long TTL on some records whose tokens are ahead of the clock. That is
        the same as a record that happens not to expire, which the search tries too.
        """
        life = LIFE if self.without == "kept" else LIFE + keep
        if "cluster" not in self.faults:
            mark = record.token if self.without == "highest" else max(world.mark, record.token)
            world = world._replace(mark=mark)
        elif self.without != "lead":
            life += max(0, record.token - world.clock)
        kept_until = world.clock + keep if keep else 0
        released = Record(record.token, kept_until=kept_until, expires_at=world.clock + life)
        return _with(world, number, released)

    def damage_of(self, world: World) -> str:
        """Return which promise is broken in this state, or an empty text."""
        return world.damage


def _with(world: World, number: int, record: Record | None) -> World:
    name = world.names[number]._replace(record=record)
    return world._replace(names=(*world.names[:number], name, *world.names[number + 1 :]))


if __name__ == "__main__":
    sys.exit(run("redis_expiry", Model, RULES, FAULTS))
