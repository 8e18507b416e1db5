"""A model of the lock on etcd, and a search through all that can happen to it.

``python -m tests.models.etcd_lock`` tries every order of events for two contenders. With
``--without RULE`` one rule of the protocol is missing, and the shortest way to the damage is told.

The first half of this file is the server: what each transaction does to the keys of a lock. The
simulation compares the library's transactions with these functions. The second half is what
clients, leases, packets and time may do.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tests.models.search import run

RULES = {
    "tombstone": "a claim that is over leaves a tombstone if a packet of it may still arrive",
    "revision": "a release deletes the holder's key only if it was made by the same grant",
    "tie": "a hold whose grant had no answer moves to the lease that its client counts with",
    "renewal": "a lease counts from the moment of its renewal, and not of the answer",
    "mark": "a grant that nobody used leaves the mark of the abandoned hold before it",
    "leader": "a renewal counts only if its member had the right leader when it began",
}
FAULTS = ("crash", "cut", "leave", "elect")

# --- the server


class Place(NamedTuple):
    """A key in the queue."""

    claim: str
    revision: int
    """Its ``create_revision``."""
    lease: Any


class Lock(NamedTuple):
    """The keys of a lock."""

    owner: str = ""
    """The claim in the holder's key. Empty if there is no such key."""
    revision: int = 0
    """The ``create_revision`` of the holder's key, 0 without one."""
    lease: Any = None
    """The lease that the holder's key depends on."""
    grants: int = 0
    """The grants since the last release, which is the version of the mark. It counts to two."""
    queue: tuple[Place, ...] = ()
    over: frozenset[str] = frozenset()
    """The claims that have a tombstone."""


Answer = tuple[Any, ...]


def acquire(
    lock: Lock,
    claim: str,
    revision: int,
    lease: Any,
    *,
    place: int = 0,
    leaves: bool = False,
    passes_over: bool = False,
    joins: bool = True,
) -> tuple[Lock, Answer]:
    """Take the lock, or a place in its queue, at this revision.

    ``place`` is the revision of the claim's place, as far as it knows. If the claim ``leaves``, a
    grant deletes its place. If it ``passes_over`` the others, it does not matter who is before it.
    """
    before = [other for other in lock.queue if not place or other.revision < place]
    # In an empty queue, etcd finds no place. So a claim whose place is gone takes a new one first.
    is_next = passes_over or (not before and bool(lock.queue) == bool(place))
    if not lock.owner and claim not in lock.over and is_next:
        queue = _without(lock.queue, claim) if leaves else lock.queue
        grants = min(2, lock.grants + 1)
        after = Lock(claim, revision, lease, grants, queue, lock.over)
        return after, ("granted", revision, lock.grants > 0)
    mine = [other for other in lock.queue if other.claim == claim]
    if joins and not mine and claim not in lock.over:
        mine = [Place(claim, revision, lease)]
        lock = lock._replace(queue=(*lock.queue, *mine))
    if lock.owner == claim:
        return lock, ("ours", lock.revision, lock.lease)
    if not joins:
        return lock, ("busy",)
    if claim in lock.over:
        return lock, ("gone",)
    return lock, ("waiting", mine[0].revision, mine[0].lease)


def _without(queue: tuple[Place, ...], claim: str) -> tuple[Place, ...]:
    return tuple(place for place in queue if place.claim != claim)


def _end(lock: Lock, claim: str, *, marks: bool, leaves: bool) -> Lock:
    """Delete the place of a claim, and leave a tombstone."""
    if leaves:
        lock = lock._replace(queue=_without(lock.queue, claim))
    return lock._replace(over=lock.over | {claim}) if marks else lock


def release(
    lock: Lock, claim: str, revision: int, *, marks: bool, without: str = ""
) -> tuple[Lock, Answer]:
    """End a hold. It ``marks`` the claim as over if a packet of it may still arrive."""
    is_ours = bool(lock.owner) and (lock.revision == revision or without == "revision")
    if is_ours:
        lock = lock._replace(owner="", revision=0, lease=None, grants=0)
    return _end(lock, claim, marks=marks, leaves=marks), ("released" if is_ours else "lost",)


def withdraw(
    lock: Lock, claim: str, *, marks: bool, leaves: bool = True, without: str = ""
) -> tuple[Lock, Answer]:
    """End a claim that does not know of a grant."""
    if lock.owner == claim:
        is_clean = lock.grants == 1 or without == "mark"
        grants = 0 if is_clean else lock.grants
        lock = lock._replace(owner="", revision=0, lease=None, grants=grants)
    return _end(lock, claim, marks=marks, leaves=leaves), ("withdrawn",)


def tie(lock: Lock, claim: str, revision: int, old: Any, lease: Any) -> tuple[Lock, Answer]:
    """Move a hold to another lease, if nothing has happened to it meanwhile."""
    if (lock.owner, lock.revision, lock.lease) != (claim, revision, old):
        return lock, ("changed",)
    return lock._replace(lease=lease), ("tied", revision, lock.grants > 1)


def leave(lock: Lock, revision: int) -> tuple[Lock, Answer]:
    """Delete the place that was made at this revision."""
    queue = tuple(place for place in lock.queue if place.revision != revision)
    return lock._replace(queue=queue), ("left",)


def end_lease(lock: Lock, lease: Any) -> Lock:
    """Delete all keys that depend on a lease. The mark stays."""
    queue = tuple(place for place in lock.queue if place.lease != lease)
    lock = lock._replace(queue=queue)
    return lock._replace(owner="", revision=0, lease=None) if lock.lease == lease else lock


# --- the clients, their leases and packets, and time

LEASE = 2
"""The length of a lease in ticks."""
MAX_LEASES = 2
"""The number of leases that a client takes, one after another."""


class Packet(NamedTuple):
    """What a client sends. It may arrive at any later time."""

    kind: str
    """``question``, ``release``, ``withdrawal``, ``move`` or ``leave``"""
    lease: str = ""
    revision: int = 0
    """That of the place in a question, and otherwise that of the key which is meant."""
    is_repeated: bool = False
    """A packet of the claim before this one had no answer, so it may still arrive."""
    passes_over: bool = False
    old_lease: str = ""


class Question(NamedTuple):
    """What a client waits for: a packet on its way, or its answer on the way back."""

    packet: Packet | None
    answer: Answer = ()


class Renewal(NamedTuple):
    """The renewal of a client's lease."""

    is_done: bool = False
    age: int = 0
    elected: bool = False
    """There was an election after it had begun."""


class Claim(NamedTuple):
    """One contender, which acquires the lock once."""

    state: str = "new"
    """new, asks, waits, holds, releases, withdraws, over or dead"""
    question: Question | None = None
    late: frozenset[Packet] = frozenset()
    """Packets for whose answers nobody waits any more."""
    unanswered: bool = False
    """A question had no answer."""
    place: int = 0
    """The revision of its place in the queue."""
    token: int = 0
    lease: int = 0
    """The number of its present lease."""
    left: int = 0
    """What is left of that lease, as far as the client knows."""
    renewal: Renewal | None = None


class World(NamedTuple):
    """A state of everything."""

    lock: Lock
    claims: tuple[Claim, ...]
    leases: tuple[tuple[str, int], ...] = ()
    """What is left of each lease on the server."""
    revision: int = 0
    inside: str = ""
    """The claim that has used the last grant and has not released it."""
    is_damaged: bool = False
    """A hold was abandoned, and no later holder was warned."""
    former: frozenset[str] | None = None
    """The leases that a former leader knows, which has not heard that it was replaced."""
    damage: str = ""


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
            yield text, _with_small_revisions(self._without_the_past(after))

    def _steps(self, world: World) -> Iterator[Step]:
        for number, (name, claim) in enumerate(zip(self.names, world.claims, strict=True)):
            for text, after in self._of_client(name, claim):
                yield text, self._with(world, number, after)
            if claim.state in ("new", "asks", "waits") and not (claim.question or claim.left):
                yield from self._new_lease(world, number)
            yield from self._of_renewal(world, number)
            if claim.question is not None and claim.question.packet is not None:
                text, after_world, answer = self._execute(world, name, claim.question.packet)
                mine = after_world.claims[number]._replace(question=Question(None, answer))
                yield text, self._with(after_world, number, mine)
            elif claim.question is not None:
                yield self._read(world, number, claim.question.answer)
            for packet in claim.late:
                text, after_world, _ = self._execute(world, name, packet)
                mine = after_world.claims[number]._replace(late=claim.late - {packet})
                yield f"late, {text}", self._with(after_world, number, mine)
        for lease, left in world.leases:
            if not left:
                yield f"the lease {lease} ends", self._without_lease(world, lease)
        yield "time passes", self._tick(world)
        if "elect" in self.faults and world.former is None:
            yield "another member becomes the leader", self._elect(world)

    def _with(self, world: World, number: int, claim: Claim) -> World:
        claims = (*world.claims[:number], claim, *world.claims[number + 1 :])
        return world._replace(claims=claims)

    def _of_client(self, name: str, claim: Claim) -> Iterator[tuple[str, Claim]]:
        """Yield what a client can do by itself."""
        state = claim.state
        if state in ("over", "dead"):
            return
        if claim.question is not None:
            if "cut" in self.faults and not claim.late:  # otherwise there are too many states
                yield f"{name} loses its connection", _without_question(claim)
        elif state in ("holds", "releases"):
            packet = Packet("release", revision=claim.token, is_repeated=claim.unanswered)
            yield f"{name} releases the lock", _asking(claim, "releases", packet)
        elif state != "withdraws" and claim.left:
            packet = Packet("question", f"{name}{claim.lease}", claim.place, claim.unanswered)
            after = "asks" if state == "new" else state
            yield f"{name} asks for the lock", _asking(claim, after, packet)
            if claim.place:
                packet = packet._replace(passes_over=True)
                yield f"{name} asks, whoever is before it", _asking(claim, after, packet)
        may_give_up = state == "withdraws" or (
            state in ("asks", "waits") and "leave" in self.faults
        )
        if claim.question is None and may_give_up:
            packet = Packet("withdrawal", is_repeated=claim.unanswered)
            yield f"{name} gives up", _asking(claim, "withdraws", packet)
        if state != "new" and "crash" in self.faults:
            yield f"{name} crashes", Claim("dead", late=_without_question(claim).late)

    # --- leases

    def _new_lease(self, world: World, number: int) -> Iterator[Step]:
        name, claim = self.names[number], world.claims[number]
        if claim.lease < MAX_LEASES:
            lease = f"{name}{claim.lease + 1}"
            after = claim._replace(lease=claim.lease + 1, left=LEASE, place=0, renewal=None)
            leases = tuple(sorted((*world.leases, (lease, LEASE))))
            after_world = self._with(world, number, after)._replace(leases=leases)
            yield f"{name} takes the lease {lease}", after_world

    def _of_renewal(self, world: World, number: int) -> Iterator[Step]:
        """Yield what can happen to the renewal of a client's lease."""
        name, claim = self.names[number], world.claims[number]
        lease, renewal = f"{name}{claim.lease}", claim.renewal
        if renewal is None:
            if 0 < claim.left < LEASE:
                after = claim._replace(renewal=Renewal())
                yield f"{name} renews its lease", self._with(world, number, after)
            return
        if renewal.is_done:
            age = 0 if self.without == "renewal" else renewal.age
            left = max(claim.left, LEASE - age)
            after = claim._replace(left=left, renewal=None)
            yield f"{name} reads that its lease is renewed", self._with(world, number, after)
            return
        done = self._with(world, number, claim._replace(renewal=renewal._replace(is_done=True)))
        left = dict(world.leases).get(lease, 0)
        if left:
            leases = tuple((each, LEASE if each == lease else left) for each, left in world.leases)
            yield f"the server renews the lease {lease}", done._replace(leases=leases)
        if lease in (world.former or ()) and (renewal.elected or self.without == "leader"):
            yield f"a former leader renews the lease {lease}", done

    def _without_lease(self, world: World, lease: str) -> World:
        leases = tuple(each for each in world.leases if each[0] != lease)
        return world._replace(lock=end_lease(world.lock, lease), leases=leases)

    def _elect(self, world: World) -> World:
        """Let a new leader give each lease its whole time again."""
        claims = tuple(
            claim
            if claim.renewal is None
            else claim._replace(renewal=claim.renewal._replace(elected=True))
            for claim in world.claims
        )
        leases = tuple((lease, LEASE) for lease, _ in world.leases)
        former = frozenset(lease for lease, _ in leases)
        return world._replace(claims=claims, leases=leases, former=former)

    # --- packets

    def _execute(self, world: World, name: str, packet: Packet) -> tuple[str, World, Answer]:
        """Let a packet arrive at the server."""
        lock, revision = world.lock, world.revision + 1
        marks = packet.is_repeated and self.without != "tombstone"
        if packet.kind == "release":
            after, answer = release(lock, name, packet.revision, marks=marks, without=self.without)
        elif packet.kind == "withdrawal":
            after, answer = withdraw(lock, name, marks=marks, without=self.without)
        elif packet.kind == "move":
            after, answer = tie(lock, name, packet.revision, packet.old_lease, packet.lease)
        elif packet.kind == "leave":
            after, answer = leave(lock, packet.revision)
        else:
            after, answer = acquire(
                lock,
                name,
                revision,
                packet.lease,
                place=packet.revision,
                leaves=packet.revision > 0 or packet.is_repeated,
                passes_over=packet.passes_over,
            )
        if packet.lease and after != lock and packet.lease not in dict(world.leases):
            after, answer = lock, ("no lease",)
        if answer == ("released",) and lock.owner != name:
            world = world._replace(damage=f"the release of {name} ends the hold of {lock.owner}")
        inside, is_damaged = world.inside, world.is_damaged
        if answer == ("released",) and inside == name:
            inside = ""
        if answer[0] == "granted":
            inside, is_damaged = "", is_damaged or bool(inside)
        world = world._replace(
            lock=after,
            revision=revision if after != lock else world.revision,
            inside=inside,
            is_damaged=is_damaged,
        )
        return f"the server answers the {packet.kind} of {name}: {answer[0]}", world, answer

    def _read(self, world: World, number: int, answer: Answer) -> Step:
        """Let a client read the answer to its question."""
        name, claim = self.names[number], world.claims[number]
        claim, text = claim._replace(question=None), f"{name} reads: {answer[0]}"
        lease = f"{name}{claim.lease}"
        if claim.state in ("releases", "withdraws") or answer[0] == "gone":
            claim = Claim("over", late=claim.late, lease=claim.lease)
        elif answer[0] in ("granted", "tied"):
            return text, self._enter(world, number, claim, answer[1], abandoned=answer[2])
        elif answer[0] == "ours":
            packet = Packet("move", lease, answer[1], old_lease=answer[2])
            if self.without == "tie":
                abandoned = world.lock.grants > 1
                return text, self._enter(world, number, claim, answer[1], abandoned=abandoned)
            claim = _asking(claim, claim.state, packet)
        elif answer[0] == "waiting" and answer[2] == lease:
            claim = claim._replace(state="waits", place=answer[1])
        elif answer[0] == "waiting":
            claim = _asking(claim, claim.state, Packet("leave", revision=answer[1]))
        elif answer[0] == "no lease":
            claim = claim._replace(left=0, place=0, renewal=None)
        return text, self._with(world, number, claim)

    def _enter(
        self, world: World, number: int, claim: Claim, token: int, *, abandoned: bool
    ) -> World:
        """Let a client work under a grant, if enough of its lease is left."""
        name = self.names[number]
        if not claim.left:
            return self._with(world, number, claim._replace(state="withdraws"))
        if world.is_damaged and not abandoned:
            damage = f"{name} is not warned that a hold before it was abandoned"
            world = world._replace(damage=damage)
        claim = claim._replace(state="holds", token=token, place=0)
        return self._with(world, number, claim)._replace(inside=name, is_damaged=False)

    def _tick(self, world: World) -> World:
        # The client of a claim that is over may have other locks, for which it renews its lease.
        kept = {
            f"{name}{claim.lease}"
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "over"
        }
        leases = tuple(
            (lease, left if lease in kept else max(0, left - 1)) for lease, left in world.leases
        )
        return world._replace(leases=leases, claims=tuple(map(_older, world.claims)))

    def _without_the_past(self, world: World) -> World:
        """Return the same state without what can't matter any more."""
        lock = world.lock
        for number, (name, claim) in enumerate(zip(self.names, world.claims, strict=True)):
            if (
                claim.state in ("over", "dead")
                and claim != _PAST
                and lock.owner != name
                and not any(place.claim == name for place in lock.queue)
                and not any(packet.kind in ("question", "move") for packet in claim.late)
            ):
                world = self._with(world, number, _PAST)
                world = world._replace(lock=lock._replace(over=lock.over - {name}))
                lock = world.lock
        used = {lock.lease, *(place.lease for place in lock.queue)}
        for name, claim in zip(self.names, world.claims, strict=True):
            if claim != _PAST:
                used |= {f"{name}{claim.lease}", *(packet.lease for packet in claim.late)}
                if claim.question is not None and claim.question.packet is not None:
                    used.add(claim.question.packet.lease)
        leases = tuple(each for each in world.leases if each[0] in used)
        former = None if world.former is None else world.former & used
        return world._replace(leases=leases, former=former)

    def damage_of(self, world: World) -> str:
        """Return which promise is broken in this state, or an empty text."""
        if world.damage:
            return world.damage
        inside = [
            name
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "holds" and claim.left
        ]
        if len(inside) > 1:
            return f"{' and '.join(inside)} hold the lock at the same time"
        # What depends on an earlier lease ends with it.
        over = {
            (name, f"{name}{claim.lease}")
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "over"
        }
        lock = world.lock
        if world.is_damaged and not lock.grants:
            return "the next holder is not warned that a hold was abandoned"
        if (lock.owner, lock.lease) in over:
            return f"the lock is held for {lock.owner}, which is over"
        waiting = [place.claim for place in lock.queue if (place.claim, place.lease) in over]
        return f"the queue waits for {waiting[0]}, which is over" if waiting else ""


_PAST = Claim("over")


def _asking(claim: Claim, state: str, packet: Packet) -> Claim:
    return claim._replace(state=state, question=Question(packet))


def _without_question(claim: Claim) -> Claim:
    """Return the claim after its client has stopped waiting for an answer."""
    question = claim.question
    if question is None:
        return claim
    late = claim.late if question.packet is None else claim.late | {question.packet}
    unanswered = claim.unanswered or claim.state in ("asks", "waits")
    return claim._replace(question=None, late=late, unanswered=unanswered)


def _older(claim: Claim) -> Claim:
    """Return the claim one tick later."""
    renewal = claim.renewal
    if renewal is not None:
        is_useless = renewal.age + 1 >= LEASE
        renewal = None if is_useless else renewal._replace(age=renewal.age + 1)
    return claim._replace(left=max(0, claim.left - 1), renewal=renewal)


def _with_small_revisions(world: World) -> World:
    """Return the same state with the smallest revisions in the same order.

    Only their order matters, and so there is an end to the states.
    """
    found = {0, world.lock.revision, *(place.revision for place in world.lock.queue)}
    for claim in world.claims:
        found |= {claim.place, claim.token, *(packet.revision for packet in claim.late)}
        if claim.question is not None:
            packet, answer = claim.question
            found.add(packet.revision if packet is not None else _revision_in(answer))
    if world.revision == max(found) == len(found) - 1:
        return world
    small = {revision: number for number, revision in enumerate(sorted(found))}

    def of_packet(packet: Packet) -> Packet:
        return packet._replace(revision=small[packet.revision])

    def of_question(question: Question) -> Question:
        packet, answer = question
        if packet is not None:
            return Question(of_packet(packet))
        revision = _revision_in(answer)
        return Question(None, (answer[0], small[revision], answer[2]) if revision else answer)

    claims = tuple(
        claim._replace(
            place=small[claim.place],
            token=small[claim.token],
            late=frozenset(map(of_packet, claim.late)),
            question=None if claim.question is None else of_question(claim.question),
        )
        for claim in world.claims
    )
    queue = tuple(place._replace(revision=small[place.revision]) for place in world.lock.queue)
    lock = world.lock._replace(revision=small[world.lock.revision], queue=queue)
    return world._replace(lock=lock, claims=claims, revision=len(small) - 1)


def _revision_in(answer: Answer) -> int:
    return int(answer[1]) if len(answer) > 1 else 0


if __name__ == "__main__":
    sys.exit(run("etcd_lock", Model, RULES, FAULTS))
