"""A model of a lock on a quorum of three servers, for an exhaustive state search.

``python -m tests.tools.models.quorum_lock`` tries every order of events for two contenders. With
``--without RULE`` one rule of the protocol is disabled, and the shortest failing trace is shown.

``redis_lock.py`` models a single server, including the effects of delayed packets.
So a server responds at once here. Only the withdrawal of a claim may arrive at any time.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "majority": Rule(
        "a hold needs more than half of the servers",
        "the token of b is not higher than the last one",
    ),
    "agree": Rule(
        "a majority of the servers must know the token before the lock is used",
        "the token of b is not higher than the last one",
    ),
    "quarantine": Rule(
        "a server that has restarted grants nothing until old leases are over",
        "the token of b is not higher than the last one",
        faults=("restart",),
    ),
    "clock": Rule(
        "tokens follow the clock, and not only the last token of the server",
        "the token of b is not higher than the last one",
        faults=("restart",),
    ),
    "name": Rule(
        "a claim that is given up is withdrawn by its id, which is never used again",
        "a and b hold the lock at the same time",
    ),
    "shortest": Rule(
        "a hold lasts until its servers are no majority any more",
        "a and b hold the lock at the same time",
    ),
    "once": Rule(
        "another server joins a hold only if a majority still has the hold",
        "a and b hold the lock at the same time",
        faults=("force",),
    ),
    "early": Rule(
        "after a lease has expired on one server, no other server may name a holder",
        "a and b hold the lock at the same time",
        faults=("jump",),
    ),
}
FAULTS = ("restart", "split", "stop", "jump", "force")

SERVERS = 3
LEASE = 2
"""The length of a lease in ticks."""
LAST_TICK = 4
MAX_RESTARTS = 2
TOKENS_PER_TICK = 10


class Data(NamedTuple):
    """What a server keeps of the lock."""

    owner: str = ""
    """The id of the claim at this server: the contender, and how many it had given up."""
    token: int = 0
    """The last token that was issued."""
    until: int = 0
    """The tick at which the owner's lease ends."""
    is_abandoned: bool = False
    """True if no hold was released since the last lease was over. Only matters with jumps."""


class Server(NamedTuple):
    """One of the servers."""

    data: Data = Data()
    saved: Data = Data()
    """What it had before the last change. A restart may lead back to it, or to nothing."""
    counts_from: int = 0
    """The tick from which its grants count."""


class Vote(NamedTuple):
    """What a contender knows of one server."""

    number: int = 0
    """How many claims it has given up there."""
    token: int = 0
    """The token of its grant, 0 if it has none."""
    until: int = 0
    is_after_lease: bool = False
    """True if the server has granted the lock because the lease before was over."""


class Claim(NamedTuple):
    """One contender, which acquires the lock once."""

    state: str = "asks"
    """asks, holds, over"""
    votes: tuple[Vote, ...] = (Vote(),) * SERVERS
    token: int = 0
    must_end_at: int = 0
    """Once another contender has got the lock by force, the tick by which this hold must end."""


class World(NamedTuple):
    """A state of everything."""

    servers: tuple[Server, ...] = (Server(),) * SERVERS
    claims: tuple[Claim, ...] = ()
    late: frozenset[tuple[int, str, bool]] = frozenset()
    """Packets that end claims and are on their way: the server, the id of the claim, and whether it
    is a release."""
    now: int = 1
    restarts: int = 0
    jumps: int = 0
    is_forced: bool = False
    highest: int = 0
    """The highest token of a hold."""
    damage: str = ""

    def __hash__(self) -> int:
        """Return the same for states that differ only by the order of the servers."""
        columns = sorted(
            (
                server,
                tuple(claim.votes[place] for claim in self.claims),
                tuple(sorted(packet[1:] for packet in self.late if packet[0] == place)),
            )
            for place, server in enumerate(self.servers)
        )
        whole = tuple((claim.state, claim.token, claim.must_end_at) for claim in self.claims)
        return hash((tuple(columns), whole, self[3:]))


Step = tuple[str, World]


class Model:
    """All that can happen to some contenders."""

    def __init__(self, contenders: int, without: str = "", faults: Sequence[str] = FAULTS) -> None:
        self.names = "abcdefgh"[:contenders]
        self.without = without
        self.faults = faults
        self.majority = SERVERS // 2 + (without != "majority")
        self.first = World(claims=(Claim(),) * contenders)

    def damage_of(self, world: World) -> str:
        """Return which promise is broken in this state, or an empty text."""
        if world.damage:
            return world.damage
        inside = {
            name: claim.token
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "holds" and self._ends_at(claim) > max(world.now, claim.must_end_at)
        }
        if len(inside) > 1:
            return f"{' and '.join(inside)} hold the lock at the same time"
        for name, token in inside.items():
            if token < world.highest:
                return f"{name} holds the lock again, after another one had it"
        return ""

    def _ends_at(self, claim: Claim) -> int:
        """Return the tick at which too few servers are left."""
        ends = sorted((vote.until for vote in claim.votes if vote.token), reverse=True)
        if len(ends) < self.majority:
            return 0
        return ends[0 if self.without == "shortest" else self.majority - 1]

    def steps(self, world: World) -> Iterator[Step]:
        """Yield each next state, with a description of the step that leads there."""
        for text, after in self._steps(world):
            yield text, self._without_what_is_over(after)

    def _without_what_is_over(self, world: World) -> World:
        """Forget what can have no effect any more, so that there are fewer states."""

        def data_of(data: Data) -> Data:
            if data.until > world.now:
                return data
            is_over = "jump" in self.faults and data.owner != ""
            return Data("", data.token, 0, data.is_abandoned or is_over)

        may_restart = "restart" in self.faults and world.restarts < MAX_RESTARTS
        servers = tuple(
            Server(
                data_of(server.data),
                data_of(server.saved) if may_restart else Data(),
                server.counts_from if server.counts_from > world.now else 0,
            )
            for server in world.servers
        )
        claims = tuple(
            claim._replace(
                votes=tuple(
                    vote if vote.until > world.now else vote._replace(until=0)
                    for vote in claim.votes
                )
            )
            for claim in world.claims
        )
        late = frozenset(
            (place, claim_id, releases)
            for place, claim_id, releases in world.late
            if self.without == "name"
            or claim_id in (servers[place].data.owner, servers[place].saved.owner)
        )
        return world._replace(servers=servers, claims=claims, late=late)

    def _steps(self, world: World) -> Iterator[Step]:
        for number, (name, claim) in enumerate(zip(self.names, world.claims, strict=True)):
            if claim.state == "over":
                continue
            for place in range(SERVERS):
                yield from self._at_server(world, number, place)
            if claim.state == "asks":
                yield from self._enter(world, number)
            elif "stop" in self.faults or self._ends_at(claim) > world.now:
                yield f"{name} releases the lock", self._end(world, number)
        yield from self._withdraw(world)
        # A server whose clock is set forward has failed, and of three servers only one may fail so.
        if "restart" in self.faults and world.restarts < MAX_RESTARTS and not world.jumps:
            yield from self._restart(world)
        if "jump" in self.faults and not world.jumps and not world.restarts:
            yield from self._jump(world)
        if "force" in self.faults:
            yield from self._force(world)
        if world.now < LAST_TICK:
            yield "time passes", world._replace(now=world.now + 1)

    def _withdraw(self, world: World) -> Iterator[Step]:
        """Let the packets arrive by which claims are withdrawn."""
        for packet in world.late:
            place, claim_id, releases = packet
            server = world.servers[place]
            data, after = server.data, world._replace(late=world.late - {packet})
            is_meant = data.owner == claim_id or (
                self.without == "name" and data.owner[:1] == claim_id[0]
            )
            if is_meant:
                is_abandoned = data.is_abandoned and not releases
                after = _change(after, place, Data("", data.token, 0, is_abandoned))
            yield f"server {place + 1} learns that {claim_id} is over", after

    def _restart(self, world: World) -> Iterator[Step]:
        """Let each server restart, with what it had before its last change or with nothing."""
        for place, server in enumerate(world.servers):
            for what, data in (("without its data", Data()), ("with old data", server.saved)):
                new = Server(data, Data(), world.now + LEASE)
                after = _with_server(world, place, new)
                text = f"server {place + 1} restarts {what}"
                yield text, after._replace(restarts=world.restarts + 1)

    def _jump(self, world: World) -> Iterator[Step]:
        """Let the clock of a server be set forward, so that the lease of a holder is over there."""
        holders = [
            name
            for name, claim in zip(self.names, world.claims, strict=True)
            if claim.state == "holds"
        ]
        for place, server in enumerate(world.servers):
            if server.data.owner[:1] in holders:
                after = _with_server(
                    world, place, server._replace(data=server.data._replace(until=0))
                )
                yield f"the clock of server {place + 1} is set forward", after._replace(jumps=1)

    def _force(self, world: World) -> Iterator[Step]:
        """Let a forced release reach any server. It may never reach the other ones."""
        for name, claim in zip(self.names, world.claims, strict=True):
            for place, server in enumerate(world.servers):
                if claim.state == "holds" and server.data.owner[:1] == name:
                    after = _change(world, place, Data("", server.data.token))
                    text = f"server {place + 1} ends the hold of {name} by force"
                    yield text, after._replace(is_forced=True)

    # --- one contender and one server

    def _may_win(self, world: World, number: int) -> bool:
        """Return True if a server that grants the lock now would count for the contender.

        A holder finds that out with a later renewal. A server that has the hold by then has it now.
        """
        name, claim = self.names[number], world.claims[number]
        if claim.state == "asks" or self.without == "once":
            return True
        kept = [
            vote.token and server.data.owner == f"{name}{vote.number}"
            for vote, server in zip(claim.votes, world.servers, strict=True)
            if server.data.until > world.now
        ]
        return kept.count(True) >= self.majority

    def _at_server(self, world: World, number: int, place: int) -> Iterator[Step]:
        name, claim, server = self.names[number], world.claims[number], world.servers[place]
        vote, now = claim.votes[place], world.now
        claim_id = f"{name}{vote.number}"
        at = f"server {place + 1}"
        is_valid = claim.state == "asks" or self._ends_at(claim) > now
        has_it = server.data.owner == claim_id and server.data.until > now
        if not vote.token and is_valid and self._may_win(world, number):
            counts = self.without == "quarantine" or now >= server.counts_from
            if counts and (has_it or server.data.until <= now):
                clock = 0 if self.without == "clock" else now * TOKENS_PER_TICK
                token = max(server.data.token + 1, clock)
                is_abandoned = server.data.is_abandoned
                after = _change(world, place, Data(claim_id, token, now + LEASE, is_abandoned))
                won = Vote(vote.number, token, now + LEASE, is_abandoned)
                yield f"{name} gets {at}", _vote(after, number, place, won)
        elif vote.token and is_valid and vote.until < now + LEASE:
            if has_it:
                after = _change(world, place, server.data._replace(until=now + LEASE))
                after = _vote(after, number, place, vote._replace(until=now + LEASE))
                yield f"{name} renews its lease at {at}", after
            else:
                yield (
                    f"{name} learns that {at} has ended its lease",
                    _give_up(world, number, place, claim_id),
                )
        # Of claims that have some servers each, the first one gets the others.
        may_yield = "split" in self.faults and number > 0 and not vote.number
        if claim.state == "asks" and vote.token and may_yield:
            yield f"{name} gives up {at}", _give_up(world, number, place, claim_id)
        # A server that joins a hold gets its token, even if it has issued a higher one.
        agreed = claim.token or max(each.token for each in claim.votes)
        if vote.token and vote.token != agreed and has_it and is_valid:
            after = _change(world, place, server.data._replace(token=agreed))
            yield (
                f"{name} tells {at} its token",
                _vote(after, number, place, vote._replace(token=agreed)),
            )

    # --- the whole lock

    def _enter(self, world: World, number: int) -> Iterator[Step]:
        """Let a contender work, if it has enough servers."""
        name, claim = self.names[number], world.claims[number]
        votes = [vote for vote in claim.votes if vote.token and vote.until > world.now]
        valid = [vote.token for vote in votes]
        if len(valid) < self.majority:
            return
        if True in [vote.is_after_lease for vote in votes] and self.without != "early":
            # Of three servers, this takes all that answer.
            answering = [server for server in world.servers if server.counts_from <= world.now]
            if [server for server in answering if server.data.owner[:1] != name]:
                return
        token = max(valid)
        if self.without != "agree" and valid.count(token) < self.majority:
            return
        if world.is_forced:  # A former holder may still rely on the renewals that it has made.
            claims = [
                each._replace(must_end_at=each.must_end_at or world.now + LEASE)
                if each.state == "holds"
                else each
                for each in world.claims
            ]
            world = world._replace(claims=tuple(claims))
        after = _with(world, number, claim._replace(state="holds", token=token))
        if token <= world.highest:
            after = after._replace(damage=f"the token of {name} is not higher than the last one")
        yield f"{name} has the lock", after._replace(highest=max(token, world.highest))

    def _end(self, world: World, number: int) -> World:
        claim, name = world.claims[number], self.names[number]
        late = {
            (place, f"{name}{vote.number}", claim.state == "holds")
            for place, vote in enumerate(claim.votes)
            if vote.token
        }
        after = _with(world, number, Claim("over"))
        return after._replace(late=after.late | late)


def _with(world: World, number: int, claim: Claim) -> World:
    claims = (*world.claims[:number], claim, *world.claims[number + 1 :])
    return world._replace(claims=claims)


def _with_server(world: World, place: int, server: Server) -> World:
    servers = (*world.servers[:place], server, *world.servers[place + 1 :])
    return world._replace(servers=servers)


def _change(world: World, place: int, data: Data) -> World:
    """Let a server write. After a restart it may have what it had before."""
    server = world.servers[place]
    return _with_server(world, place, server._replace(data=data, saved=server.data))


def _vote(world: World, number: int, place: int, vote: Vote) -> World:
    claim = world.claims[number]
    votes = (*claim.votes[:place], vote, *claim.votes[place + 1 :])
    return _with(world, number, claim._replace(votes=votes))


def _give_up(world: World, number: int, place: int, claim_id: str) -> World:
    """Let a contender begin anew at a server, and withdraw the claim that it had there."""
    vote = Vote(world.claims[number].votes[place].number + 1)
    after = _vote(world, number, place, vote)
    return after._replace(late=after.late | {(place, claim_id, False)})


if __name__ == "__main__":
    sys.exit(run("quorum_lock", Model, RULES, FAULTS))
