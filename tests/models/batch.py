"""A model of a local queue whose threads pass a lock to each other. See ``local_queues.py``.

The server is what ``redis_lock.py`` has shown it to be: it grants the lock to one claim at a time.
Its clock stands still, which is the worst case for tokens. Thread 0 is that of another process.
Thread 1 is the main thread, in which a signal handler may acquire the same lock.

Each contender makes one claim. If the claim is closed, the other contenders stand in for the claim
that would replace it. The backlog has no order, which allows more than the library does.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple, TypeAlias

from tests.models.search import run

RULES = {
    "turn": "each hold of a batch has the next token",
    "gap": "two grants differ by the length of a batch",
    "end": "a batch has an end",
    "deadline": "a hold that is passed on keeps its deadline",
    "unasked": "a hold is passed only to the backlog, never to the member at the server",
    "refusal": "a claim that is given up releases what was passed to it",
    "take-back": "the heartbeat takes the lock back from an heir that does not run",
    "closed": "a closed claim never becomes a hold",
    "entered": "the lock is not taken back from a claim that has become a hold",
    "displace": "a signal handler gives up the claim that it has interrupted",
    "complete": "a signal handler completes the release that it has interrupted",
    "released": "a hold that a signal handler has released is not passed on",
    "passed": "a signal handler does not release a hold that was passed on",
}

FAULTS = ("doubt", "leave", "stop", "force", "block", "signal")

BATCH = 2

OTHER = 0
MAIN = 1
HANDLER = -1
"""The places of the special contenders in ``World.threads``."""

MEMBER = ("asks", "granted", "heir")
"""The states of a member of the local queue. A holder is not a member."""
CLAIMING = ("backlog", *MEMBER)
"""The states of a claim that has not become a hold."""


class Thread(NamedTuple):
    """A contender: a thread, or the signal handler."""

    state: str = "idle"
    token: int = 0
    grant: int = 0
    is_valid: bool = False
    """Its deadline has not passed."""
    is_closed: bool = False
    is_blocked: bool = False
    """It never runs again, like a task whose event loop was stopped."""


ABSENT = Thread("absent")
DONE = Thread("done")


class World(NamedTuple):
    """The contenders, the heartbeat and the server."""

    threads: tuple[Thread, ...]
    grant: int = 0
    """The token of the grant that has the lock on the server, or 0."""
    issued: int = 0
    forced: frozenset[int] = frozenset()
    used: tuple[int, ...] = ()
    taking_back: int = 0
    """The heir whose claim the heartbeat has closed, and has not looked at since, or 0."""


Steps: TypeAlias = Iterator[tuple[str, World]]


class Model:
    """The threads of one process are one more than ``contenders``."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:
        self.first = World((*[Thread()] * (contenders + 2), ABSENT))
        self.without = without
        self.faults = faults

    def steps(self, world: World) -> Steps:
        for text, after in chain(self._progress(world), self._faults(world)):
            yield text, _without_past(after)

    def _progress(self, world: World) -> Steps:
        """Yield the steps that need no fault, and therefore happen sooner or later."""
        for who, me in enumerate(world.threads):
            # The server does not care whether the claimant runs.
            if me.state == "asks" and not me.is_closed and not world.grant:
                token = world.issued + (1 if self.without == "gap" else BATCH)
                granted = me._replace(state="granted", token=token, grant=token, is_valid=True)
                after = _with(world, who, granted)._replace(grant=token, issued=token)
                yield f"{_name(world, who)} is granted {token}", after
            if _runs(world, who):
                for text, after in self._steps_of(world, who):
                    yield f"{_name(world, who)} {text}", after
        if self.without != "take-back":
            yield from self._heartbeat(world)

    def _steps_of(self, world: World, who: int) -> Steps:
        me = world.threads[who]
        if me.state in ("idle", "backlog") and not me.is_closed:
            if who == OTHER or not _has_member(world):
                yield "asks the server", _with(world, who, Thread("asks"))
            elif me.state == "idle":
                yield "joins the backlog", _with(world, who, Thread("backlog"))
        elif me.state in (*CLAIMING, "enters"):
            yield from self._enter(world, who)
        elif me.state == "holds":
            yield "begins to release", _with(world, who, me._replace(state="releases"))
        elif me.state == "releases":
            yield "releases at the server", _with(_released(world, me), who, DONE)
            if who != OTHER:
                yield from self._pass_on(world, who)
        elif me.state == "passed":
            yield "returns from its release", _with(world, who, DONE)

    def _enter(self, world: World, who: int) -> Steps:
        """Yield the steps of ``give_to_owner``, which sets ``has_entered`` and reads ``closed``."""
        me = world.threads[who]
        if me.is_closed and self.without != "closed":
            yield "finds its claim closed", self._given_up(world, who)
        elif me.state == "enters":
            after = _with(world, who, me._replace(state="holds"))
            yield f"holds the lock with {me.token}", after._replace(used=(*world.used, me.token))
        elif me.is_valid:
            yield "begins to enter", _with(world, who, me._replace(state="enters"))
        elif me.grant:
            yield "finds its grant expired", self._given_up(world, who)

    def _given_up(self, world: World, who: int) -> World:
        me = world.threads[who]
        if self.without == "refusal" and me.state == "heir":
            return _with(world, who, DONE)
        return _with(_released(world, me), who, DONE)

    def _pass_on(self, world: World, who: int) -> Steps:
        me = world.threads[who]
        if me.token + 1 - me.grant >= BATCH and self.without != "end":
            return
        if me.is_closed and self.without != "released":
            return
        token = me.token + (self.without != "turn")
        # Only a signal handler can tell the end of the release from its return.
        passed = Thread("passed", grant=me.grant) if who == MAIN else DONE
        after = _with(world, who, passed)
        for heir, other in enumerate(world.threads):
            if heir == OTHER or other.is_closed:
                continue
            text = f"passes the lock to {_name(world, heir)}"
            if other.state == "backlog":
                lucky = other._replace(
                    state="heir", token=token, grant=me.grant, is_valid=me.is_valid
                )
                yield text, _with(after, heir, lucky)
            elif other.state == "asks" and self.without == "unasked":
                yield f"{text}, which waits for the server", after

    def _heartbeat(self, world: World) -> Steps:
        """Yield the steps of ``displace``, which sets ``closed`` and reads ``has_entered``."""
        if world.taking_back:
            heir = world.threads[world.taking_back]
            name = _name(world, world.taking_back)
            after = world._replace(taking_back=0)
            if heir.state == "heir" or self.without == "entered":
                yield f"the heartbeat releases the lock of {name}", _released(after, heir)
            else:
                yield f"the heartbeat leaves {name} alone", after
            return
        for who, heir in enumerate(world.threads):
            # The heir may have run since the heartbeat has found it.
            is_heir = heir.state in ("heir", "enters", "holds") and heir.token > heir.grant
            if is_heir and not heir.is_closed:
                after = _with(world, who, heir._replace(is_closed=True))
                text = f"the heartbeat closes the claim of {_name(world, who)}"
                yield text, after._replace(taking_back=who)

    def _faults(self, world: World) -> Steps:
        for who, me in enumerate(world.threads):
            if not _runs(world, who) or me.is_closed:
                continue
            name = _name(world, who)
            # A client's only claim is in no local queue, and a claim whose time is over may ask.
            if "doubt" in self.faults and me.state in ("idle", "backlog"):
                yield f"{name} asks the server", _with(world, who, Thread("asks"))
            if "leave" in self.faults and me.state in CLAIMING:
                yield f"{name} gives up", self._given_up(world, who)
            if "block" in self.faults and me.state == "heir":
                yield f"{name} stops running", _with(world, who, me._replace(is_blocked=True))
        if "signal" in self.faults and world.threads[HANDLER] == ABSENT and _runs(world, MAIN):
            yield from self._signal(_with(world, len(world.threads) - 1, Thread()))
        if "stop" in self.faults and world.grant:
            threads = tuple(
                each._replace(is_valid=self.without == "deadline" and each.state == "heir")
                for each in world.threads
            )
            yield "the lease ends", world._replace(grant=0, threads=threads)
        if "force" in self.faults and world.grant:
            yield "force_release", world._replace(grant=0, forced=world.forced | {world.grant})

    def _signal(self, world: World) -> Steps:
        """Yield the start of a handler that acquires the lock. See ``_end_interrupted``."""
        main = world.threads[MAIN]
        closed = _with(world, MAIN, main._replace(is_closed=True))
        text = f"the handler interrupts thread {MAIN}"
        if main.state in CLAIMING:
            if self.without == "displace":
                yield text, world
            else:
                yield f"{text}, and gives up its claim", _released(closed, main)
        elif main.state == "releases" and self.without == "complete":
            yield text, world
        elif main.state == "releases" or (main.state == "passed" and self.without == "passed"):
            yield f"{text}, and releases at the server", _released(closed, main)
        elif main.state == "passed":
            yield text, closed

    def damage_of(self, world: World) -> str:
        inside = [each for each in world.threads if each.state == "holds" and each.is_valid]
        if len([each for each in inside if each.grant not in world.forced]) > 1:
            return "two hold the lock"
        if len(set(world.used)) < len(world.used):
            return "a token is given twice"
        if any(each.token >= world.grant > each.grant for each in inside):
            return "a fence accepts a stale token"
        users = [each for each in world.threads if each.state != "passed"]
        if world.grant and all(each.grant != world.grant for each in users):
            return "the lock is held for nobody"
        open_claims = [each for each in world.threads if not each.is_closed]
        is_awaited = any(each.state in ("asks", "backlog") for each in open_claims)
        if is_awaited and not any(self._progress(world)):
            return "all wait until the lease ends"
        return ""


def _without_past(world: World) -> World:
    """Forget the tokens that nobody can get again, so that fewer states have to be searched."""
    oldest = min([each.grant for each in world.threads if each.grant], default=world.issued + 1)
    used = tuple(sorted([token for token in world.used if token >= oldest]))
    forced = frozenset([grant for grant in world.forced if grant >= oldest])
    return world._replace(used=used, forced=forced)


def _runs(world: World, who: int) -> bool:
    """Return False for a contender that is blocked, or that a signal handler has interrupted."""
    is_interrupted = who == MAIN and world.threads[HANDLER] not in (ABSENT, DONE)
    return not (is_interrupted or world.threads[who].is_blocked)


def _has_member(world: World) -> bool:
    return any(each.state in MEMBER and not each.is_closed for each in world.threads[MAIN:])


def _released(world: World, thread: Thread) -> World:
    """Return the world after a release, which the server ignores if its grant has ended."""
    return world._replace(grant=0) if thread.grant == world.grant else world


def _name(world: World, who: int) -> str:
    return "the handler" if who == len(world.threads) - 1 else f"thread {who}"


def _with(world: World, who: int, thread: Thread) -> World:
    return world._replace(threads=(*world.threads[:who], thread, *world.threads[who + 1 :]))


if __name__ == "__main__":
    sys.exit(run("batch", Model, RULES, FAULTS))
