"""A model of a local queue whose threads pass a lock to each other. See ``local_queues.py``.

The server grants the lock to one claim at a time, as ``redis_lock.py`` verifies.
Its clock stands still, which is the worst case for tokens. Thread 0 belongs to another process.
Thread 1 is the main thread, in which a signal handler may acquire the same lock.

Each contender makes one claim. If the claim is closed, the other contenders stand in for the claim
that would replace it. The backlog has no order, which allows more than the library does.
"""

import sys
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "turn": Rule("each hold of a batch has the next token", "a token is given twice"),
    "gap": Rule("two grants differ by the length of a batch", "a token is given twice"),
    "end": Rule("a batch has an end", "a token is given twice"),
    "deadline": Rule(
        "a hold that is passed on keeps its deadline", "two hold the lock", faults=("stop",)
    ),
    "unasked": Rule(
        "a hold is passed only to the backlog, never to the member at the server",
        "the lock is held for nobody",
    ),
    "refusal": Rule(
        "a claim that is given up releases what was passed to it",
        "the lock is held for nobody",
        faults=("leave",),
    ),
    "take-back": Rule(
        "the heartbeat takes the lock back from an heir that does not run",
        "all wait until the lease ends",
        faults=("block",),
    ),
    "fill": Rule(
        "the heartbeat sends a waiter to the server if no holder can pass the lock to it",
        "all wait for a free lock",
        faults=("hang",),
    ),
    "closed": Rule("a closed claim never becomes a hold", "two hold the lock"),
    "entered": Rule(
        "the lock is not taken back from a claim that has become a hold", "two hold the lock"
    ),
    "displace": Rule(
        "a signal handler gives up the claim that it has interrupted",
        "all wait until the lease ends",
        faults=("signal",),
    ),
    "complete": Rule(
        "a signal handler completes the release that it has interrupted",
        "all wait until the lease ends",
        faults=("signal",),
    ),
    "released": Rule(
        "a hold that a signal handler has released is not passed on",
        "two hold the lock",
        faults=("signal",),
    ),
    "passed": Rule(
        "a signal handler does not release a hold that was passed on",
        "two hold the lock",
        faults=("signal",),
    ),
}

FAULTS = ("doubt", "leave", "stop", "force", "block", "signal", "hang", "drop")

BATCH = 2

OTHER = 0
MAIN = 1
HANDLER = -1
"""The places of the special contenders in ``World.threads``."""

MEMBER = ("admitted", "asks", "granted", "heir")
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
    is_late: bool = False
    """It holds the lock, and the time of its batch is over."""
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


type Steps = Iterator[tuple[str, World]]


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
            if who != OTHER and _is_in_batch(me):
                after = _with(world, who, me._replace(is_late=True))
                yield f"the batch of {_name(world, who)} runs out of time", after
            if _runs(world, who):
                for text, after in self._steps_of(world, who):
                    yield f"{_name(world, who)} {text}", after
        if self.without != "take-back":
            yield from self._heartbeat(world)
        if self.without != "fill":
            for who, after in _admissions(world):
                yield f"the heartbeat admits {_name(world, who)}", after

    def _steps_of(self, world: World, who: int) -> Steps:
        me = world.threads[who]
        if me.state == "idle" and who != OTHER and (_backlog(world) or not _has_room(world)):
            yield "joins the backlog", _with(world, who, Thread("backlog"))
        elif me.state in ("idle", "admitted") and not me.is_closed:
            yield "asks the server", _with(world, who, Thread("asks"))
        elif me.state in (*CLAIMING, "enters"):
            yield from self._enter(world, who)
        elif me.state == "holds":
            yield "begins to release", _with(world, who, me._replace(state="releases"))
        elif me.state == "releases":
            after = _with(_released(world, me), who, DONE)
            if me.is_valid:
                yield from _and_fill("releases at the server", after, who)
            else:
                yield "releases at the server", after
            if who != OTHER and not me.is_late:
                yield from self._pass_on(world, who)
        elif me.state == "passed":
            yield "returns from its release", _with(world, who, DONE)

    def _enter(self, world: World, who: int) -> Steps:
        """Yield the steps of ``give_to_owner``, which sets ``has_entered`` and reads ``closed``."""
        me = world.threads[who]
        if me.is_closed and self.without != "closed":
            yield from _and_fill("finds its claim closed", self._given_up(world, who), who)
        elif me.state == "enters":
            after = _with(world, who, me._replace(state="holds"))
            yield f"holds the lock with {me.token}", after._replace(used=(*world.used, me.token))
        elif me.is_valid:
            yield "begins to enter", _with(world, who, me._replace(state="enters"))
        elif me.grant:
            yield from _and_fill("finds its grant expired", self._given_up(world, who), who)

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
                yield from _and_fill(f"{name} gives up", self._given_up(world, who), who)
            if "block" in self.faults and me.state == "heir":
                yield f"{name} stops running", _with(world, who, me._replace(is_blocked=True))
            if me.state == "holds" and who != OTHER:
                yield from self._ends_without_release(world, who)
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

    def _ends_without_release(self, world: World, who: int) -> Steps:
        """Yield the ways in which a hold can end without any notice to the local queue."""
        me = world.threads[who]
        name = _name(world, who)
        after = _released(world, me)
        if "hang" in self.faults:
            hung = _with(after, who, me._replace(is_blocked=True))
            text = f"{name} hangs, and force_release ends its hold"
            yield text, hung._replace(forced=world.forced | {me.grant})
        if "drop" in self.faults:
            yield f"the hold of {name} ends without a release", _with(after, who, DONE)

    def _signal(self, world: World) -> Steps:
        """Yield the start of a handler that acquires the lock. See ``_end_interrupted``."""
        main = world.threads[MAIN]
        closed = _with(world, MAIN, main._replace(is_closed=True))
        text = f"the handler interrupts thread {MAIN}"
        if main.state in CLAIMING:
            if self.without == "displace":
                yield text, world
            else:
                yield from _and_fill(
                    f"{text}, and gives up its claim", _released(closed, main), MAIN
                )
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
            return "all wait until the lease ends" if world.grant else "all wait for a free lock"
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


def _is_in_batch(thread: Thread) -> bool:
    return thread.state == "holds" and not thread.is_late


def _has_room(world: World) -> bool:
    """Return True if the local queue has no member, and no holder may still pass the lock on."""
    local = world.threads[MAIN:]
    has_member = any(each.state in MEMBER and not each.is_closed for each in local)
    return not (has_member or any(map(_is_in_batch, local)))


def _backlog(world: World) -> list[int]:
    threads = enumerate(world.threads)
    return [who for who, each in threads if each.state == "backlog" and not each.is_closed]


def _admissions(world: World) -> list[tuple[int, World]]:
    """Return each contender that ``fill`` may make a member, with the world after that."""
    candidates = _backlog(world) if _has_room(world) else []
    return [(who, _with(world, who, Thread("admitted"))) for who in candidates]


def _and_fill(text: str, world: World, who: int) -> Steps:
    """Yield a step of this contender that ends with a call of ``fill``."""
    admissions = [] if who == OTHER else _admissions(world)
    for member, after in admissions:
        yield f"{text}, which admits {_name(world, member)}", after
    if not admissions:
        yield text, world


def _released(world: World, thread: Thread) -> World:
    """Return the world after a release, which the server ignores if its grant has ended."""
    return world._replace(grant=0) if thread.grant == world.grant else world


def _name(world: World, who: int) -> str:
    return "the handler" if who == len(world.threads) - 1 else f"thread {who}"


def _with(world: World, who: int, thread: Thread) -> World:
    return world._replace(threads=(*world.threads[:who], thread, *world.threads[who + 1 :]))


if __name__ == "__main__":
    sys.exit(run("batch", Model, RULES, FAULTS))
