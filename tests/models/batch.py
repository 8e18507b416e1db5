"""A model of threads that hand a lock to each other, beside a thread of another process.

The server is what ``redis_lock.py`` has shown it to be: it grants the lock to one claim at a time.
Its clock stands still, which is the worst case for tokens. Thread 0 is that of the other process.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.models.search import run

RULES = {
    "turn": "each hold of a batch has the next token",
    "gap": "two grants differ by the length of a batch",
    "end": "a batch has an end",
    "deadline": "a hold that is passed on keeps its deadline",
    "unasked": "a hold is passed only to a claim that has not asked the server",
    "refusal": "a claim that is given up releases what was passed to it",
}

FAULTS = ("doubt", "leave", "stop", "force")

BATCH = 2


class Thread(NamedTuple):
    """A contender. It acquires the lock once."""

    state: str = "idle"
    token: int = 0
    grant: int = 0
    is_valid: bool = False
    """Its deadline has not passed."""


class World(NamedTuple):
    """The threads, and the server."""

    threads: tuple[Thread, ...]
    grant: int = 0
    """The token of the grant that has the lock on the server, or 0."""
    issued: int = 0
    forced: frozenset[int] = frozenset()
    used: tuple[int, ...] = ()


class Model:
    """The threads of one process are one more than ``contenders``."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:
        self.first = World((Thread(),) * (contenders + 2))
        self.without, self.faults = without, faults

    def steps(self, world: World) -> Iterator[tuple[str, World]]:
        for who in range(len(world.threads)):
            for text, after in self._steps_of(world, who):
                yield f"thread {who} {text}", after
        if world.grant and "stop" in self.faults:
            threads = tuple(
                each._replace(is_valid=self.without == "deadline" and each.state == "handed")
                for each in world.threads
            )
            yield "the lease ends", world._replace(grant=0, threads=threads)
        if world.grant and "force" in self.faults:
            yield "force_release", world._replace(grant=0, forced=world.forced | {world.grant})

    def _steps_of(self, world: World, who: int) -> Iterator[tuple[str, World]]:
        me = world.threads[who]
        has_leader = any(each.state in ("asks", "handed", "holds") for each in world.threads[1:])
        done = _with(world, who, Thread("done"))
        released = done._replace(grant=0) if me.grant == world.grant else done
        if me.state == "idle" and who and has_leader:
            yield "joins the line", _with(world, who, Thread("waits"))
        if me.state in ("idle", "waits") and (not (who and has_leader) or "doubt" in self.faults):
            yield "asks the server", _with(world, who, Thread("asks"))
        if me.state == "asks" and not world.grant:
            token = world.issued + (1 if self.without == "gap" else BATCH)
            after = world._replace(grant=token, issued=token, used=(*world.used, token))
            yield f"is granted {token}", _with(after, who, Thread("holds", token, token, True))
        if me.state == "handed" and me.is_valid:
            after = world._replace(used=(*world.used, me.token))
            yield f"enters with {me.token}", _with(after, who, me._replace(state="holds"))
        if me.state in ("waits", "handed") and "leave" in self.faults:
            yield "gives up", done if self.without == "refusal" else released
        if me.state == "holds":
            yield "releases at the server", released
            if who and me.is_valid and (me.token + 1 - me.grant < BATCH or self.without == "end"):
                yield from self._pass_on(done, me)

    def _pass_on(self, world: World, me: Thread) -> Iterator[tuple[str, World]]:
        handed = me._replace(state="handed", token=me.token + (self.without != "turn"))
        for who, other in enumerate(world.threads):
            if other.state == "waits":
                yield f"passes the lock to {who}", _with(world, who, handed)
            elif who and other.state == "asks" and self.without == "unasked":
                yield f"passes the lock to {who}, which waits for the server", world

    def damage_of(self, world: World) -> str:
        inside = [each for each in world.threads if each.state == "holds" and each.is_valid]
        if len([each for each in inside if each.grant not in world.forced]) > 1:
            return "two hold the lock"
        if len(set(world.used)) < len(world.used):
            return "a token is given twice"
        if any(each.token >= world.grant > each.grant for each in inside):
            return "a fence accepts a stale token"
        if world.grant and all(each.grant != world.grant for each in world.threads):
            return "the lock is held for nobody"
        return ""


def _with(world: World, who: int, thread: Thread) -> World:
    return world._replace(threads=(*world.threads[:who], thread, *world.threads[who + 1 :]))


if __name__ == "__main__":
    sys.exit(run("batch", Model, RULES, FAULTS))
