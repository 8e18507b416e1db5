"""A model of a lock on Redis, for an exhaustive state search.

``python -m tests.tools.models.redis_lock`` tries every order of events for two contenders. With
``--without RULE`` one rule of the protocol is disabled, and the shortest failing trace is shown.

The first half of this file is the server: what each script does to a lock. The simulation compares
the library's scripts with these functions (``tests/simulation/``). The second half is what
clients, packets and time may do.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "same-grant": Rule(
        "a repeated request of the owner gets the same grant",
        "the lock is held for a, which is over",
        faults=("cut",),
    ),
    "late": Rule(
        "a request that arrives after its expiry time is rejected",
        "the lock is held for a, which is over",
        faults=("leave",),
    ),
    "tombstone": Rule(
        "a claim that is over has a tombstone until no packet of it can arrive",
        "the lock is held for a, which is over",
        faults=("cut", "leave"),
    ),
    "notification": Rule(
        "a notification counts only if its token is above those of earlier responses",
        "b and c hold the lock at the same time",
        contenders=3,
    ),
    "question": Rule(
        "a lease counts from the sending of the request, and not from the response",
        "a and b hold the lock at the same time",
    ),
    "hand-over": Rule(
        "a lease from a hand-off counts from the waiter's last successful keepalive",
        "b and c hold the lock at the same time",
        contenders=3,
    ),
    "warning": Rule(
        "a grant that nobody used passes on the warning of an abandoned hold",
        "c is not warned that a hold before it was abandoned",
        faults=("leave",),
        contenders=3,
    ),
    "lapsed": Rule(
        "the release of a hold whose lease has ended removes its owner",
        "the lock is held for b, which is over",
        faults=("cut", "leave"),
    ),
    "clock": Rule(
        "tokens follow the clock, and not only the last token",
        "token 1 is granted again",
        faults=("wipe",),
    ),
}

FAULTS = ("crash", "cut", "leave", "wipe")

# --- the server


class Lock(NamedTuple):
    """What the server knows. Times are what is left, in any unit."""

    owner: str = ""
    token: int = 0
    left: int = 0
    """What is left of the owner's lease."""
    abandoned: bool = False
    """The hold before this one ended without a release."""
    queue: tuple[tuple[str, int], ...] = ()
    """The waiting claims, each with the time for which it counts as alive."""
    tombstones: tuple[tuple[str, int], ...] = ()
    """The claims whose packets are refused, each with the time for which they are."""
    awaited: tuple[str, ...] = ()
    """The waiters that keep their turn after a failover, even if they do not listen yet."""


Answer = tuple[Any, ...]
Wakeup = tuple[str, int, bool]
"""A message to a claim: its token, and whether the hold before was abandoned."""
Outcome = tuple[Lock, Answer, Wakeup | None]


def ends_abandoned(lock: Lock) -> bool:
    """Return whether the next holder has to be warned if the lock is taken from its owner now."""
    if lock.owner:
        return lock.owner != "kept"
    return lock.abandoned


def grant(lock: Lock, claim: str, lease: int, abandoned: bool) -> Lock:
    return lock._replace(owner=claim, token=lock.token + 1, left=lease, abandoned=abandoned)


def hand_over(
    lock: Lock,
    abandoned: bool,
    listens: Callable[[str], bool],
    caller: str = "",
    caller_lease: int = 0,
) -> tuple[Lock, Wakeup | None]:
    """Grant the lock to the first waiter that can be reached, or free it."""
    passed_over: tuple[tuple[str, int], ...] = ()
    for place, (claim, left) in enumerate(lock.queue):
        rest = lock._replace(queue=passed_over + lock.queue[place + 1 :])
        if claim == caller:
            return grant(rest, claim, caller_lease, abandoned), None
        if left > 0 and listens(claim):
            made = grant(rest, claim, left, abandoned)
            return made, (claim, made.token, abandoned)
        if left > 0 and claim in lock.awaited:
            passed_over += lock.queue[place:]
            break
        if left > 0:
            passed_over += ((claim, left),)
    return lock._replace(owner="", left=0, abandoned=abandoned, queue=passed_over), None


def add_tombstone(lock: Lock, claim: str, left: int) -> Lock:
    if left <= 0:
        return lock
    others = tuple(each for each in lock.tombstones if each[0] != claim and each[1] > 0)
    return lock._replace(tombstones=(*others, (claim, left)))


def acquire(  # noqa: PLR0911 - in the order of acquire.lua
    lock: Lock,
    claim: str,
    mode: str,
    lease: int,
    waiter_ttl: int,
    listens: Callable[[str], bool],
    fair: bool = True,
    without: str = "",
    detached: str = "",
) -> Outcome:
    """Answer a question: ``t`` tries, ``q`` takes a place in the queue, ``b`` keeps a place.

    A beat that names the owner of a ``detached`` hold attaches that hold.
    """
    if lock.owner == claim and without != "same-grant":
        lock = lock._replace(left=max(lock.left, lease))
        return lock, ("granted", lock.token, lock.left, lock.abandoned), None
    if any(each[0] == claim for each in lock.tombstones):
        return lock, ("gone",), None
    has_place = any(each[0] == claim for each in lock.queue)
    if mode == "b" and not has_place:
        if lock.left <= 0 or lock.owner != detached:
            return lock, ("gone",), None
        lock = lock._replace(owner=claim, left=lease)
        return lock, ("granted", lock.token, lease, lock.abandoned), None
    is_held, others = lock.left > 0, bool(lock.queue or lock.tombstones)
    if has_place:
        if is_held or fair:
            queue = tuple(
                (each, waiter_ttl if each == claim else left) for each, left in lock.queue
            )
            lock = lock._replace(queue=queue)
    elif mode != "t" and (is_held or (fair and others)):
        lock = lock._replace(queue=(*lock.queue, (claim, waiter_ttl)))
    if is_held:
        return lock, ("busy",) if mode == "t" else ("waiting", lock.token, lock.left), None
    abandoned, wakeup, before = ends_abandoned(lock), None, lock.token
    if fair and others:
        lock, wakeup = hand_over(lock, abandoned, listens, claim, lease)
    else:
        lock = lock._replace(queue=tuple(each for each in lock.queue if each[0] != claim))
    is_reserved = fair and any(each in lock.awaited for each, _ in lock.queue)
    if lock.token == before and not is_reserved and (mode == "t" or not (fair and others)):
        lock = grant(lock, claim, lease, abandoned)
    if lock.owner == claim:
        return lock, ("granted", lock.token, lock.left, lock.abandoned), None
    return lock, ("busy",) if mode == "t" else ("waiting", lock.token, lock.left), wakeup


def lost(lock: Lock, claim: str, token: int, listens: Callable[[str], bool]) -> Outcome:
    """Hand the lock on if its owner's lease has ended and nobody has had the lock since."""
    wakeup = None
    if (lock.owner, lock.token) == (claim, token):
        lock, wakeup = hand_over(lock, True, listens)
    return lock, ("lost",), wakeup


def release(
    lock: Lock,
    claim: str,
    token: int,
    tombstone_for: int | None,
    listens: Callable[[str], bool],
    without: str = "",
    successor: str = "",
    lease: int = 0,
) -> Outcome:
    """End a hold. ``tombstone_for`` is None if all questions of the claim were answered.

    With a ``successor``, the lock stays closed for this lease.
    """
    if successor and (lock.owner, lock.token) == (successor, token):
        return lock, ("released",), None
    is_ours = (lock.owner, lock.token) == (claim, token) and (
        lock.left > 0 or tombstone_for is None
    )
    lock = add_tombstone(lock, claim, tombstone_for or 0)
    if not is_ours:
        if without == "lapsed":
            return lock, ("lost",), None
        return lost(lock, claim, token, listens)
    if successor:
        return lock._replace(owner=successor, left=lease), ("released",), None
    lock, wakeup = hand_over(lock, False, listens)
    return lock, ("released",), wakeup


def withdraw(
    lock: Lock,
    claim: str,
    tombstone_for: int,
    listens: Callable[[str], bool],
    without: str = "",
    detached: str = "",
) -> Outcome:
    """Forget a claim. A ``detached`` hold that it has attached is detached again."""
    queue = tuple(each for each in lock.queue if each[0] != claim)
    lock = add_tombstone(lock._replace(queue=queue), claim, tombstone_for)
    if lock.owner == claim and detached:
        return lock._replace(owner=detached), ("withdrawn",), None
    wakeup = None
    if lock.owner == claim:
        abandoned = lock.abandoned and without != "warning"
        lock, wakeup = hand_over(lock, abandoned, listens)
    return lock, ("withdrawn",), wakeup


def force_release(lock: Lock, token: int, listens: Callable[[str], bool]) -> Outcome:
    if lock.left <= 0 or lock.token != token:
        return lock, ("lost",), None
    lock, wakeup = hand_over(lock, True, listens)
    return lock, ("forced",), wakeup


# --- the clients, their packets, and time

LEASE = 2
"""The length of a lease, and the time for which a waiter counts as alive, in ticks."""
ON_THE_WAY = 2
"""The ticks during which a question is valid, and during which its sender waits for the answer."""
FOR_EVER = 99


class Packet(NamedTuple):
    """What a client sends."""

    kind: str
    """``q`` and ``b`` as above, ``release`` or ``withdraw``."""
    left: int
    """The ticks for which the server accepts it."""
    token: int = 0
    tombstone_for: int | None = None
    """The ticks for which an unanswered question may still arrive, or None if there is none."""


class Question(NamedTuple):
    """What a client waits for: a packet on its way, or its answer on the way back."""

    packet: Packet | None
    answer: Answer | None = None
    age: int = 0


class Claim(NamedTuple):
    """One contender, which acquires the lock once."""

    state: str = "new"
    """new, asks, waits, holds, releases, withdraws, over or dead"""
    question: Question | None = None
    late: frozenset[Packet] = frozenset()
    """Packets for whose answers nobody waits any more."""
    unanswered: int = 0
    """The ticks for which a question may still arrive that had no answer."""
    issued: int = -1
    """The highest token in an answer "waiting"."""
    alive: int = 0
    """The ticks for which the server counts this waiter as alive, as far as it knows."""
    token: int = 0
    left: int = 0
    """What is left of the lease, as far as the holder knows."""
    wakeups: tuple[tuple[int, bool], ...] = ()
    """Messages on their way."""


class World(NamedTuple):
    """A state of everything."""

    lock: Lock
    claims: tuple[Claim, ...]
    highest: int = 0
    """The highest token ever granted."""
    inside: str = ""
    """The claim that has used the last grant and has not released it."""
    is_damaged: bool = False
    """A hold was abandoned, and no later holder was warned."""
    was_wiped: bool = False
    damage: str = ""
    """The promise that the last step has broken."""


Step = tuple[str, World]


class Model:
    """All that can happen to some contenders.

    ``without`` names a rule that is missing. Without ``faults``, packets and contenders may be as
    slow as they like, but nothing breaks.
    """

    def __init__(
        self, contenders: int, without: str = "", faults: Sequence[str] = FAULTS[:3]
    ) -> None:
        self.names = "abcdefgh"[:contenders]
        self.without = without
        self.faults = faults
        self.first = World(Lock(), (Claim(),) * contenders)

    def steps(self, world: World) -> Iterator[Step]:
        """Yield each next state, with a description of the step that leads there."""
        for text, after in self._steps(world):
            yield text, with_small_tokens(without_the_past(self.names, after))

    def _steps(self, world: World) -> Iterator[Step]:
        for number, (name, claim) in enumerate(zip(self.names, world.claims, strict=True)):
            for text, after in self._of_client(name, claim):
                yield text, self._with(world, number, after)
            if claim.question is not None and claim.question.packet is not None:
                packet = claim.question.packet
                text, after_world, answer = self._execute(world, name, packet)
                question = claim.question._replace(packet=None, answer=answer)
                mine = after_world.claims[number]._replace(question=question)
                yield text, self._with(after_world, number, mine)
            for packet in claim.late:
                text, after_world, _ = self._execute(world, name, packet)
                late = claim.late - {packet}
                mine = after_world.claims[number]._replace(late=late)
                yield f"late, {text}", self._with(after_world, number, mine)
            for token, abandoned in claim.wakeups:
                yield self._ring(world, number, token, abandoned)
            if claim.question is not None and claim.question.answer is not None:
                yield self._read(world, number, claim.question)
        yield "time passes", self._tick(world)
        if "wipe" in self.faults and not world.was_wiped:
            yield "the server loses its data", world._replace(lock=Lock(), was_wiped=True)

    def _with(self, world: World, number: int, claim: Claim) -> World:
        claims = (*world.claims[:number], claim, *world.claims[number + 1 :])
        return world._replace(claims=claims)

    def _ask(self, claim: Claim, state: str, kind: str) -> Claim:
        left = FOR_EVER if len(kind) > 1 or self.without == "late" else ON_THE_WAY
        tombstones = (
            None if len(kind) == 1 or self.without == "tombstone" else claim.unanswered or None
        )
        packet = Packet(kind, left, claim.token if kind == "release" else 0, tombstones)
        return claim._replace(state=state, question=Question(packet))

    def _of_client(self, name: str, claim: Claim) -> Iterator[tuple[str, Claim]]:
        """Yield what a client can do by itself."""
        state = claim.state
        if state in ("over", "dead"):
            return
        if claim.question is not None:
            if "cut" in self.faults and not claim.late:  # otherwise there are too many states
                yield f"{name} loses its connection", _without_question(claim)
        elif state in ("new", "asks"):
            yield f"{name} asks for the lock", self._ask(claim, "asks", "q")
        elif state == "waits" and claim.alive < LEASE:
            yield f"{name} sends a beat", self._ask(claim, "waits", "b")
        elif state in ("holds", "releases"):
            yield f"{name} releases the lock", self._ask(claim, "releases", "release")
        may_give_up = state == "withdraws" or (
            state in ("asks", "waits") and "leave" in self.faults
        )
        if claim.question is None and may_give_up:
            yield f"{name} gives up", self._ask(claim, "withdraws", "withdraw")
        if state != "new" and "crash" in self.faults:
            late = _without_question(claim).late
            yield f"{name} crashes", Claim("dead", late=late)

    def _execute(self, world: World, name: str, packet: Packet) -> tuple[str, World, Answer]:
        """Let a packet arrive at the server."""
        lock, before = world.lock, world.lock.token

        def listens(claim: str) -> bool:
            return world.claims[self.names.index(claim)].state != "dead"

        if self.without != "clock":  # the clock is above every token that was issued
            lock = lock._replace(token=max(lock.token, world.highest))
            before = lock.token
        if packet.kind == "release":
            after, answer, wakeup = release(
                lock, name, packet.token, packet.tombstone_for, listens, self.without
            )
        elif packet.kind == "withdraw":
            after, answer, wakeup = withdraw(
                lock, name, packet.tombstone_for or 0, listens, self.without
            )
        else:
            after, answer, wakeup = acquire(
                lock, name, packet.kind, LEASE, LEASE, listens, without=self.without
            )
        inside, is_damaged = world.inside, world.is_damaged
        if answer == ("released",) and inside == name:
            inside = ""
        if after.token != before:
            if after.token <= world.highest:
                world = world._replace(damage=f"token {after.token} is granted again")
            inside, is_damaged = "", is_damaged or bool(inside)
        world = world._replace(
            lock=after,
            highest=max(world.highest, after.token),
            inside=inside,
            is_damaged=is_damaged,
        )
        if wakeup is not None:
            number = self.names.index(wakeup[0])
            claim = world.claims[number]
            wakeups = tuple(sorted({*claim.wakeups, wakeup[1:]}))
            world = self._with(world, number, claim._replace(wakeups=wakeups))
        said = f"granted, token {answer[1]}" if answer[0] == "granted" else answer[0]
        return f"the server answers the {_NAMES[packet.kind]} of {name}: {said}", world, answer

    def _ring(self, world: World, number: int, token: int, abandoned: bool) -> Step:
        """Let a message arrive."""
        name, claim = self.names[number], world.claims[number]
        claim = claim._replace(wakeups=tuple(each for each in claim.wakeups if each[0] != token))
        text = f"the notification of {name} arrives for token {token}"
        is_new = token > claim.issued or self.without == "notification"
        if claim.state == "waits" and is_new and claim.alive > 0:
            left = LEASE if self.without == "hand-over" else claim.alive
            claim = _without_question(claim)
            return text, self._enter(world, number, claim, token, left, abandoned)
        return text, self._with(world, number, claim)

    def _read(self, world: World, number: int, question: Question) -> Step:
        """Let a client read the answer to its question."""
        name, answer = self.names[number], question.answer
        assert answer is not None
        claim = world.claims[number]._replace(question=None)
        text = f"{name} reads: {answer[0]}"
        if claim.state in ("releases", "withdraws") or (
            answer[0] == "gone" and not claim.unanswered
        ):
            return text, self._with(world, number, Claim("over", late=claim.late))
        if answer[0] == "granted":
            _, token, left, abandoned = answer
            left -= 0 if self.without == "question" else question.age
            if left > 0:
                return text, self._enter(world, number, claim, token, left, abandoned)
        if answer[0] == "waiting":
            alive = max(claim.alive, LEASE - question.age)
            issued = max(claim.issued, answer[1])
            claim = claim._replace(state="waits", issued=issued, alive=alive)
            return text, self._with(world, number, claim)
        return text, self._with(world, number, claim._replace(state="withdraws"))

    def _enter(
        self, world: World, number: int, claim: Claim, token: int, left: int, abandoned: bool
    ) -> World:
        """Let a client work under a grant."""
        name = self.names[number]
        if world.is_damaged and not abandoned and not world.was_wiped:
            damage = f"{name} is not warned that a hold before it was abandoned"
            world = world._replace(damage=damage)
        claim = claim._replace(
            state="holds", token=token, left=left, issued=-1, alive=0, wakeups=()
        )
        return self._with(world, number, claim)._replace(inside=name, is_damaged=False)

    def _tick(self, world: World) -> World:
        lock = world.lock._replace(
            left=max(0, world.lock.left - 1),
            queue=tuple((claim, max(0, left - 1)) for claim, left in world.lock.queue),
            tombstones=tuple(
                (claim, left - 1) for claim, left in world.lock.tombstones if left > 1
            ),
        )
        return world._replace(lock=lock, claims=tuple(map(_older, world.claims)))

    def damage_of(self, world: World) -> str:
        """Return which promise is broken in this state, or an empty text."""
        if world.damage or world.was_wiped:
            return world.damage
        inside = [
            name
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "holds" and claim.left > 0
        ]
        if len(inside) > 1:
            return f"{' and '.join(inside)} hold the lock at the same time"
        lock = world.lock
        if lock.left > 0 and world.claims[self.names.index(lock.owner)].state == "over":
            return f"the lock is held for {lock.owner}, which is over"
        return ""


_NAMES = {"q": "question", "b": "beat", "release": "release", "withdraw": "withdrawal"}


def _without_question(claim: Claim) -> Claim:
    """Return the claim after its client has stopped waiting for an answer."""
    question = claim.question
    if question is None:
        return claim
    late, unanswered = claim.late, claim.unanswered
    if question.packet is not None:
        late |= {question.packet}
    if claim.state in ("asks", "waits"):
        unanswered = max(unanswered, ON_THE_WAY - question.age)
    return claim._replace(question=None, late=late, unanswered=unanswered)


def _older_packet(packet: Packet) -> Packet:
    left = packet.left if packet.left == FOR_EVER else packet.left - 1
    tombstone_for = None if packet.tombstone_for is None else max(0, packet.tombstone_for - 1)
    return packet._replace(left=left, tombstone_for=tombstone_for)


def _older(claim: Claim) -> Claim:
    """Return the claim one tick later."""
    if claim.question is not None:
        packet, answer, age = claim.question
        if packet is not None:
            packet = _older_packet(packet)
        claim = claim._replace(question=Question(packet, answer, age + 1))
        if age + 1 >= ON_THE_WAY:
            claim = _without_question(claim)
    older = {_older_packet(packet) for packet in claim.late}
    return claim._replace(
        late=frozenset(packet for packet in older if packet.left > 0),
        unanswered=max(0, claim.unanswered - 1),
        alive=max(0, claim.alive - 1),
        left=max(0, claim.left - 1),
    )


def without_the_past(names: str, world: World) -> World:
    """Return the same state without claims of which nothing can be heard any more."""
    lock = world.lock
    for name, claim in zip(names, world.claims, strict=True):
        if (
            claim.state in ("over", "dead")
            and claim != _PAST
            and lock.owner != name
            and not any(each[0] == name for each in lock.queue)
            and not any(packet.kind in ("q", "b") for packet in claim.late)
        ):
            claims = tuple(_PAST if each is claim else each for each in world.claims)
            return without_the_past(names, world._replace(claims=claims))
    return world


_PAST = Claim("over")


def with_small_tokens(world: World) -> World:
    """Return the same state with the smallest tokens in the same order.

    Only their order matters, and so there is an end to the states.
    """
    found = {0, -1, world.lock.token, world.highest}
    for claim in world.claims:
        found |= {claim.issued, claim.token, *(token for token, _ in claim.wakeups)}
        found |= {packet.token for packet in claim.late}
        if claim.question is not None:
            if claim.question.packet is not None:
                found.add(claim.question.packet.token)
            if claim.question.answer is not None and len(claim.question.answer) > 1:
                found.add(claim.question.answer[1])
    if max(found) == len(found) - 2:
        return world
    small = {token: number - 1 for number, token in enumerate(sorted(found))}

    def of_packet(packet: Packet) -> Packet:
        return packet._replace(token=small[packet.token])

    def of_question(question: Question) -> Question:
        packet, answer, age = question
        if answer is not None and len(answer) > 1:
            answer = (answer[0], small[answer[1]], *answer[2:])
        return Question(None if packet is None else of_packet(packet), answer, age)

    claims = tuple(
        claim._replace(
            issued=small[claim.issued],
            token=small[claim.token],
            wakeups=tuple((small[token], abandoned) for token, abandoned in claim.wakeups),
            late=frozenset(map(of_packet, claim.late)),
            question=None if claim.question is None else of_question(claim.question),
        )
        for claim in world.claims
    )
    lock = world.lock._replace(token=small[world.lock.token])
    return world._replace(lock=lock, claims=claims, highest=small[world.highest])


if __name__ == "__main__":
    sys.exit(run("redis_lock", Model, RULES, FAULTS))
