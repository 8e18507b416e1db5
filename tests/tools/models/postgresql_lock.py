"""A model of what PostgreSQL adds to the protocol: checked transactions, turns and standbys.

Delayed requests are handled as in ``redis_lock.py``, so here they arrive at once. The model takes
PostgreSQL's locks for granted. In particular, ``FOR KEY SHARE`` fails if the row was locked with
``FOR UPDATE`` and then updated since the snapshot.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "gate": Rule(
        "a check holds an advisory lock until the end of its transaction, which a grant needs",
        "a transaction commits after the next grant",
    ),
    "weak-lock": Rule("a check keeps no lock that blocks a release", "a contender is stuck"),
    "lock-first": Rule(
        "a grant takes FOR UPDATE before it writes the token",
        "a transaction commits after the next grant",
    ),
    "no-wait": Rule(
        "a grant does not wait for a checked transaction",
        "a contender is stuck",
        faults=("crash", "slow"),
    ),
    "earlier-check": Rule(
        "a check waits for the transaction in which its lock was granted",
        "the transactions of two holders have passed the check",
        faults=("share",),
    ),
    "idle-limit": Rule(
        "the transaction of a frozen holder is ended", "a contender is stuck", faults=("freeze",)
    ),
    "mutex": Rule("the operations on a name run one at a time", "a contender is stuck"),
    "ask": Rule(
        "a notification only makes a waiter ask for the lock",
        "two hold the lock",
        faults=("forge",),
    ),
    "wake": Rule("a release notifies the first waiter", "a contender is stuck"),
    "bell": Rule(
        "a free lock is not reserved for a waiter whose session has stopped listening",
        "the lock is reserved for a process that is known to be dead",
        faults=("crash",),
    ),
    "turn": Rule(
        "a free lock is reserved for the first waiter that listens or polls",
        "a waiter is overtaken",
        contenders=3,
    ),
    "turn-end": Rule(
        "a turn ends if its waiter does not poll",
        "a contender is stuck",
        faults=("crash",),
        contenders=3,
    ),
    "durable": Rule(
        "a grant is on disk before its client learns of it",
        "two hold the lock",
        faults=("restart",),
    ),
    "confirmed": Rule(
        "a grant does not count if its wait for the standby was cancelled",
        "two hold the lock",
        faults=("cancel",),
        contenders=3,
    ),
    "repeat": Rule(
        "a client repeats a release that no durable commit has confirmed",
        "a contender is stuck",
        faults=("restart",),
    ),
    "session": Rule(
        "a commit confirms only the releases of its own session",
        "a contender is stuck",
        faults=("restart",),
    ),
}

FAULTS = ("crash", "slow", "leave", "freeze", "restart", "forge", "cancel", "share")

NAMES = "abcdefgh"
NOBODY = -1

STOPPED = ("dead", "frozen")


class Contender(NamedTuple):
    """A client. It acquires the lock once, and may run one transaction."""

    state: str = "idle"
    """idle, waits, holds, releases (during that call), done, dead or frozen."""
    token: int = 0
    is_valid: bool = False
    """It relies on its lease."""
    transaction: str = "none"
    """none, begun (its snapshot shows the hold), checked or ended."""
    listens: bool = False
    polls: bool = False
    """It will send another request without being notified."""
    has_turn: bool = False
    """It does not listen, and its last poll was recent."""


class World(NamedTuple):
    """The contenders, and the committed rows of the lock."""

    contenders: tuple[Contender, ...]
    owner: int = NOBODY
    """Who has a lease that has not ended."""
    token: int = 0
    queue: tuple[int, ...] = ()
    is_unconfirmed: bool = False
    """The standby lacks the grant to the owner."""
    unwritten: int = NOBODY
    """Whose release is not on disk yet."""
    is_forgotten: bool = False
    """The owner's release was undone, but the owner takes it for durable."""
    is_blocked: bool = False
    """An operation holds the mutex of the name, and waits for a checked transaction."""
    granted_in: int = NOBODY
    """Whose open transaction the latest grant did not wait for."""
    damage: str = ""


Steps = Iterator[tuple[str, World]]


class Model:
    """All contenders are alike, so they arrive in the order of their names."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:
        self.first = World((Contender(),) * contenders)
        self.without = without
        self.faults = faults

    def steps(self, world: World) -> Steps:
        yield from self._progress(world)
        yield from self._options(world)
        yield from self._faults(world)

    def damage_of(self, world: World) -> str:
        if world.damage:
            return world.damage
        if sum(each.is_valid for each in world.contenders) > 1:
            return "two hold the lock"
        if len({each.token for each in world.contenders if each.transaction == "checked"}) > 1:
            return "the transactions of two holders have passed the check"
        first = self._first_waiter(world, NOBODY)
        if world.owner == NOBODY and first != NOBODY:
            waiter = world.contenders[first]
            if waiter.state == "dead" and waiter.listens:
                return "the lock is reserved for a process that is known to be dead"
        is_awaited = any(each.state in ("waits", "releases") for each in world.contenders)
        if is_awaited and all(after == world for _, after in self._progress(world)):
            return "a contender is stuck"
        return ""

    # --- what happens sooner or later

    def _progress(self, world: World) -> Steps:
        # Keepalives would hide a missing notification, so only a stopped process may need them.
        has_keepalives = any(each.state in STOPPED for each in world.contenders)
        for who, me in enumerate(world.contenders):
            name = NAMES[who]
            if me.state in STOPPED:
                yield from self._timeouts(world, who)
            elif me.transaction == "checked" and me.state != "releases":
                yield f"{name} commits", self._commit(world, who)
            if world.is_blocked:
                continue
            if me.state == "waits" and (me.polls or has_keepalives):
                yield f"{name} polls", self._acquire(world, who)
            elif me.state == "holds":
                yield f"{name} releases", self._release(world, who)
            elif me.state == "releases":
                yield f"the release of {name} commits", _done(world._replace(owner=NOBODY), who)
            elif _is_undone(world, who) and not world.is_forgotten and self.without != "repeat":
                yield f"{name} repeats its release", self._offer(world._replace(owner=NOBODY))

    def _timeouts(self, world: World, who: int) -> Steps:
        me = world.contenders[who]
        if world.owner == who:
            yield f"the lease of {NAMES[who]} ends", _expire(world)
        if who in world.queue and me.listens:
            yield f"the place of {NAMES[who]} expires", _unqueue(world, who)
        if me.has_turn and self.without != "turn-end":
            yield f"the turn of {NAMES[who]} ends", _change(world, who, has_turn=False)
        if me.transaction == "checked" and self.without != "idle-limit":
            after = _change(world, who, transaction="ended")
            yield f"the server ends the transaction of {NAMES[who]}", after

    # --- what a contender may do

    def _options(self, world: World) -> Steps:
        for who, me in enumerate(world.contenders):
            name = NAMES[who]
            if me.state == "idle":
                if not world.is_blocked:
                    yield f"{name} asks, and does not listen", self._acquire(world, who)
                    listening = _change(world, who, listens=True)
                    yield f"{name} asks, and listens", self._acquire(listening, who)
                return
            if me.state == "holds" and me.transaction == "none" and world.owner == who:
                yield f"{name} begins a transaction", _change(world, who, transaction="begun")
            is_accepted = me.token == world.token or self.without == "lock-first"
            must_wait = world.granted_in != NOBODY and self.without != "earlier-check"
            is_ready = me.state in ("holds", "done") and me.transaction == "begun"
            if is_ready and is_accepted and not must_wait:
                yield f"{name} passes the check", _change(world, who, transaction="checked")

    def _faults(self, world: World) -> Steps:
        # Each cancelled grant uses up a token, so without a limit the search would not end.
        may_cancel = "cancel" in self.faults and world.token < len(world.contenders)
        for who, me in enumerate(world.contenders):
            name = NAMES[who]
            if me.state in ("waits", "holds") and "crash" in self.faults:
                dead = Contender("dead", listens=me.listens, has_turn=me.has_turn)
                yield f"{name} dies", _with(world, who, dead)
            if me.state in ("waits", "holds") and "freeze" in self.faults:
                yield f"{name} freezes", _change(world, who, state="frozen")
            if me.state == "waits" and "leave" in self.faults and not world.is_blocked:
                yield f"{name} gives up", self._withdraw(world, who)
            if me.state == "waits" and me.listens and "forge" in self.faults:
                yield f"somebody else notifies {name}", self._forge(world, who)
            if me.state == "waits" and may_cancel and not world.is_blocked:
                yield f"{name} polls, and the commit is cancelled", self._cancel(world, who)
            if me.state == "waits" and "share" in self.faults:
                yield from self._share(world, who)
            if me.state == "waits" and me.has_turn and "slow" in self.faults:
                yield f"{name} misses its turn", _change(world, who, has_turn=False)
            if me.state == "holds" and world.owner == who and "slow" in self.faults:
                yield f"the lease of {name} ends", _expire(world)
        if "restart" in self.faults:
            yield "the server crashes and restarts", self._restart(world)
        yield from self._undone_releases(world)
        if world.is_unconfirmed:
            forgotten = world._replace(owner=NOBODY, is_unconfirmed=False)
            yield "the standby takes over", self._restart(forgotten)

    def _undone_releases(self, world: World) -> Steps:
        if world.unwritten != NOBODY:
            undone = self._restart(world)._replace(owner=world.unwritten)
            yield f"the server crashes, and loses the release of {NAMES[world.unwritten]}", undone
        if world.owner == NOBODY or not _is_undone(world, world.owner):
            return
        name = NAMES[world.owner]
        yield f"{name} gets another lock", world._replace(is_forgotten=self.without == "session")
        if "crash" in self.faults:
            yield f"{name} dies", _with(world, world.owner, Contender("dead"))

    def _share(self, world: World, who: int) -> Steps:
        """Let a waiter name an open transaction as its own, and then check in another one."""
        checked = [i for i, each in enumerate(world.contenders) if each.transaction == "checked"]
        if world.owner != NOBODY or len(checked) != 1 or world.is_blocked:
            return
        after = _unqueue(world, who)._replace(
            owner=who, token=world.token + 1, granted_in=checked[0], unwritten=NOBODY
        )
        step = f"{NAMES[who]} gets the lock in the transaction of {NAMES[checked[0]]}"
        yield step, _with(after, who, Contender("holds", after.token, is_valid=True))

    def _forge(self, world: World, who: int) -> World:
        if self.without == "ask":
            return _change(world, who, is_valid=True)
        return _change(world, who, polls=True)

    def _cancel(self, world: World, who: int) -> World:
        after = self._acquire(world, who)
        if after.owner != who:
            return after
        after = after._replace(is_unconfirmed=True)
        if self.without == "confirmed":
            return after
        return _with(after, who, world.contenders[who]._replace(polls=True, has_turn=False))

    def _restart(self, world: World) -> World:
        world = world._replace(unwritten=NOBODY)
        for who, me in enumerate(world.contenders):
            if me.transaction != "none":
                world = _change(world, who, transaction="ended")
            if me.state == "waits":
                world = _change(world, who, polls=True)
        return world._replace(owner=NOBODY) if self.without == "durable" else world

    # --- the SQL functions

    def _acquire(self, world: World, who: int) -> World:
        if world.owner == who:  # A repeated request writes again, and so waits for the standby.
            holder = Contender("holds", world.token, is_valid=True)
            return _with(world, who, holder)._replace(is_unconfirmed=False)
        if who not in world.queue:
            world = world._replace(queue=(*world.queue, who))
        listens = world.contenders[who].listens
        world = _change(world, who, state="waits", has_turn=not listens)
        if world.owner == NOBODY and self._first_waiter(world, who) == who:
            world = self._grant(world, who)
        if world.owner == who:
            return world
        return _change(world, who, polls=not listens or world.owner == NOBODY)

    def _release(self, world: World, who: int) -> World:
        if world.owner != who:
            return _done(world, who)
        in_call = _change(world, who, state="releases", is_valid=False)
        if self.without == "weak-lock" and _is_checked(world):
            return in_call._replace(is_blocked=True)
        if self.without == "mutex" and not world.queue:
            return in_call  # It has seen an empty queue, and has not committed yet.
        if "restart" in self.faults:
            in_call = in_call._replace(unwritten=who)
        return _done(self._offer(in_call._replace(owner=NOBODY, is_unconfirmed=False)), who)

    def _withdraw(self, world: World, who: int) -> World:
        if world.owner == who:
            world = world._replace(owner=NOBODY, is_unconfirmed=False)
        return self._offer(_done(_unqueue(world, who), who))

    def _offer(self, world: World) -> World:
        """Notify the first waiter that listens. It is next, or it has to watch another's turn."""
        listeners = [who for who in world.queue if self._is_listening(world.contenders[who])]
        if world.owner == NOBODY and listeners and self.without != "wake":
            return _change(world, listeners[0], polls=True)
        return world

    def _first_waiter(self, world: World, caller: int) -> int:
        for who in world.queue:
            waiter = world.contenders[who]
            has_turn = waiter.has_turn or self._is_listening(waiter)
            if who == caller or (has_turn and self.without != "turn"):
                return who
        return NOBODY

    def _is_listening(self, waiter: Contender) -> bool:
        return waiter.listens and (waiter.state != "dead" or self.without == "bell")

    def _grant(self, world: World, who: int) -> World:
        if _is_checked(world) and self.without != "gate":
            return world._replace(is_blocked=self.without == "no-wait")
        ahead = [world.contenders[each] for each in world.queue[: world.queue.index(who)]]
        if any(each.state == "waits" and (each.listens or each.has_turn) for each in ahead):
            return world._replace(damage="a waiter is overtaken")
        world = _unqueue(world, who)._replace(owner=who, token=world.token + 1, unwritten=NOBODY)
        return _with(world, who, Contender("holds", world.token, is_valid=True))

    def _commit(self, world: World, who: int) -> World:
        if world.contenders[who].token != world.token and who != world.granted_in:
            return world._replace(damage="a transaction commits after the next grant")
        return _change(world, who, transaction="ended")._replace(is_blocked=False)


def _is_checked(world: World) -> bool:
    return any(each.transaction == "checked" for each in world.contenders)


def _is_undone(world: World, who: int) -> bool:
    return world.owner == who and world.contenders[who].state == "done"


def _expire(world: World) -> World:
    """End the lease. The waiters know when it ends, and poll at that time."""
    for who in world.queue:
        if world.contenders[who].state == "waits":
            world = _change(world, who, polls=True)
    return _change(world, world.owner, is_valid=False)._replace(owner=NOBODY, is_unconfirmed=False)


def _unqueue(world: World, who: int) -> World:
    return world._replace(queue=tuple(each for each in world.queue if each != who))


def _done(world: World, who: int) -> World:
    me = world.contenders[who]
    if me.transaction in ("none", "ended"):
        return _with(world, who, Contender("done"))
    return _with(world, who, Contender("done", me.token, transaction=me.transaction))


def _change(world: World, who: int, **fields: Any) -> World:
    return _with(world, who, world.contenders[who]._replace(**fields))


def _with(world: World, who: int, me: Contender) -> World:
    if who == world.granted_in and me.transaction != "checked":
        world = world._replace(granted_in=NOBODY)
    return world._replace(contenders=(*world.contenders[:who], me, *world.contenders[who + 1 :]))


if __name__ == "__main__":
    sys.exit(run("postgresql_lock", Model, RULES, FAULTS))
