"""The votes of the servers of a quorum for one claim, without I/O and threads.

At each server, the claim has a claim of its own, which waits, is granted and is withdrawn like any
other. The whole claim has the lock while most servers have granted theirs.
"""

from __future__ import annotations

import itertools
import weakref
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.responses import (
    Busy,
    ClaimResponse,
    Gone,
    Grant,
    Renewed,
    RenewResponse,
    Waiting,
)

BUSY_SECONDS = 0.1
"""How long the answer counts that a server is busy, which does not tell how long it will be."""

REGAIN_SECONDS = 0.05
"""The first delay before a holder tries again to win a server that another claim has."""


_serials = itertools.count(1)


class IdParts(NamedTuple):
    """The text around the serial number in the ids that one claim has at the servers."""

    before: str
    after: str


class Vote:
    """What one server says to a claim."""

    # These are class attributes because each acquisition makes a vote for every server.
    holder_id: str = ""
    """The claim that has the lock at this server. Empty if it is not known."""
    holder_known_until: float = 0.0
    """The local time until which that counts without another answer."""
    ended: bool = False
    """True once the whole claim is over. A later answer must not count."""
    run_id: str = ""
    """The run of the server that has granted the lock."""
    is_lost: bool = False
    """True if the server has ended its part of a hold. It must not be taken back."""
    is_requesting: bool = False
    """True while a question to the server has no answer."""
    lifts_to: int = 0
    """The token by which the server may know the hold, while that is not certain, or 0."""
    regain_seconds: float = 0.0
    """The last pause before a holder has tried again to get this server."""
    rests_until: float = 0.0
    """The local time until which a waiting claim leaves the server to the holder."""

    def __init__(self, ballot: Ballot, whole: Claim, lock: BoundLock, id_parts: IdParts) -> None:
        self.ballot: weakref.ref[Ballot] = weakref.ref(ballot)
        self.whole_id: str = whole.id
        """The id of the whole claim."""
        self._id_parts = id_parts
        self.claim: Claim = self._anew(whole, lock)
        """The claim at this server."""
        self.earlier: list[Claim] = []
        """Claims that were given up, and have to be withdrawn."""

    def _anew(self, claim: Claim, lock: BoundLock) -> Claim:
        """Return a claim like this one that was never made before."""
        claim_id = str(next(_serials)).join(self._id_parts)
        return Claim(claim_id, lock, claim.owner, claim.lease_seconds, claim.fair, claim.blocking)

    def is_won(self, now: float) -> bool:
        """Return True while the server has granted the lock to this claim."""
        grant = self.claim.grant
        return grant is not None and now < grant[1] and not self.is_lost

    def is_taken(self, now: float) -> bool:
        """Return True while another claim has the lock at this server, as far as that is known."""
        return self.holder_id != "" and now < self.holder_known_until

    def may_exist(self) -> bool:
        """Return True if the server may know of a claim that has to be withdrawn."""
        return bool(self.earlier) or self.claim.may_exist

    def begin_request(self, run_id: str) -> None:
        """Record that an acquire request is about to be sent to this run of the server."""
        self.is_requesting = True
        self.run_id = run_id
        self.claim.sending()

    def end_request(self) -> None:
        """Record that the acquire request has got a response or has failed."""
        self.is_requesting = False

    def record_response(self, response: ClaimResponse, known: Grant | None, now: float) -> None:
        """Record the answer to a question or a beat.

        ``known`` is the grant that was known when it was sent. A message may have told of another
        one since. Then an answer that tells of none is older than that.
        """
        if not isinstance(response, tuple) and self.claim.grant is not known:
            return
        claim = self.claim
        self.holder_id = ""
        if isinstance(response, tuple):
            claim.granted(response)
            return
        if claim.grant is not None:
            self.begin_anew()  # the hold has ended there, and a claim is granted only once
            claim = self.claim
        elif isinstance(response, Gone):
            self.begin_anew()
        elif isinstance(response, Waiting):
            claim.waiting(response)  # which may find a grant by a message that came before
        elif not claim.backend_state.unanswered:
            claim.released()
        if isinstance(response, (Waiting, Busy)) and claim.grant is None:
            self.holder_id = response.owner
            self.holder_known_until = now + BUSY_SECONDS
            if isinstance(response, Waiting):  # the next beat asks again
                self.holder_known_until = min(
                    response.recheck_at, now + 1.5 * claim.keepalive_interval_seconds
                )

    def renewed(self, hold: Hold, response: RenewResponse, now: float, run_id: str) -> None:
        """Record the answer of the present run of the server to the renewal of its hold.

        If the hold is not there, it was ended on purpose. But if the server could not be asked for
        a whole lease, or has restarted, then it has only forgotten the hold and may grant it anew.
        """
        grant = self.claim.grant
        if self.claim is not hold.claim or grant is None:
            return
        if isinstance(response, Renewed):
            self.claim.granted((grant[0], response.deadline, False, False))
            self.run_id = run_id
        elif self.lifts_to or grant[0] != hold.token:
            pass  # the server knows the hold by another token, and the next renewal names that
        elif hold.deadline > now and self.run_id == run_id:
            self.is_lost = True
        else:
            self.begin_anew()

    def begin_anew(self) -> None:
        """Give up the grant or the place at this server, and be ready for a new claim there.

        Each claim has an id of its own. So nothing that is still on its way can be taken for the
        present one.
        """
        if self.claim.may_exist:
            self.earlier.append(self.claim)
        self.claim = self._anew(self.claim, self.claim.bound)
        self.holder_id = ""  # it had the lock there before this claim did
        self.lifts_to = 0

    def withdrawn(self, earlier: Claim) -> None:
        """Record that an earlier claim has been withdrawn, unless another thread was faster."""
        if earlier in self.earlier:
            self.earlier.remove(earlier)

    def leave_to_holder(self, until: float) -> None:
        """Give up the grant, and do not request it again before this local time."""
        self.begin_anew()
        self.rests_until = until

    def stop_resting(self) -> None:
        """Allow requests again after :meth:`leave_to_holder`."""
        self.rests_until = 0.0

    def begin_lift(self, claim: Claim, token: int) -> None:
        """Record that a request is about to change the token of this claim at the server.

        The token is uncertain until :meth:`end_lift`, and remains so if the request fails.
        """
        if self.claim is claim:
            self.lifts_to = token

    def end_lift(self, claim: Claim, grant: Grant | None) -> None:
        """Record the grant with its new token, or None if the server does not have the hold."""
        if self.claim is not claim:
            return
        self.lifts_to = 0
        if grant is None:
            self.begin_anew()
        else:
            claim.granted(grant)

    def missed_lease(self) -> None:
        """Record that the lease of the hold ended before this server had granted the lock."""
        self.is_lost = True

    def back_off(self, lease_seconds: float) -> float:
        """Record that another claim has this server. Return the holder's delay before a retry."""
        self.regain_seconds = min(2 * self.regain_seconds or REGAIN_SECONDS, lease_seconds / 3)
        return self.regain_seconds

    def end(self) -> None:
        """Record that the whole claim is over."""
        self.claim.close()
        self.ended = True


class Standing(Enum):
    """How a claim stands among its rivals."""

    WON = auto()
    """Most servers have granted it."""
    WAITS = auto()
    """Another claim has most servers, or this one has none."""
    LEADS = auto()
    """Nobody has most servers, and the others will give theirs to this claim."""
    YIELDS = auto()
    """Nobody has most servers, and this claim has to give up its own."""


class Ballot:
    """All votes for one claim. It is the ticket of the claim."""

    votes: Sequence[Vote] = ()
    token: int = 0
    """The token on which most servers have agreed, 0 before that."""
    is_split: bool = False
    """True if nobody had most servers when the claim was looked at last."""

    @property
    def key(self) -> str:
        """Decides between claims of which each has some servers: the lowest key gets the others.

        So the earliest claim does.
        """
        return key_of(self.votes[0].claim.id)

    @property
    def holder_id(self) -> str:
        """The other claim that the most servers have named. Empty if none has."""
        named = [id_of_whole(vote.holder_id) for vote in self.votes if vote.holder_id]
        return max(named, key=named.count, default="")

    @property
    def majority(self) -> int:
        """The number of servers that decide."""
        return len(self.votes) // 2 + 1

    @property
    def unanswered(self) -> bool:
        """True if a server may know of the claim."""
        return True in [vote.may_exist() for vote in self.votes]

    def open(self, votes: Sequence[Vote]) -> None:
        """Use these votes, unless a thread that closes the client has already made its own."""
        self.votes = self.votes or votes

    def record_standing(self, standing: Standing) -> None:
        """Record the standing after a round of requests that has not won the lock."""
        self.is_split = standing is not Standing.WAITS
        if self.is_split:
            for vote in self.votes:
                vote.stop_resting()  # There is no holder to leave the server to.

    def agreed(self, token: int) -> None:
        """Record that a majority of the servers know the hold by this token."""
        self.token = token

    def end(self) -> None:
        """Record that the claim is over, so that later responses are ignored."""
        for vote in self.votes:
            vote.end()

    def won(self, now: float) -> list[Vote]:
        """Return the votes that the claim has."""
        return [vote for vote in self.votes if vote.is_won(now)]

    def grants(self, now: float) -> list[Grant]:
        """Return the grants of these votes."""
        grants = [vote.claim.grant for vote in self.won(now)]
        return [grant for grant in grants if grant is not None]

    def standing(self, now: float) -> Standing:
        """Return how the claim stands."""
        won = self.won(now)
        if len(won) >= self.majority:
            return Standing.WON
        if not won or self.is_outvoted(now):
            return Standing.WAITS
        is_late = min(self._holder_ids(now), default=self.key) < self.key
        return Standing.YIELDS if is_late else Standing.LEADS

    def is_outvoted(self, now: float) -> bool:
        """Return True if another claim has most servers."""
        return max(self._holder_ids(now).values(), default=0) >= self.majority

    def after_leases(self, now: float) -> int:
        """Return how many servers have granted the lock because the lease before was over.

        If the clock of a server was set forward, that was too early. So the others have to say who
        has the lock.
        """
        return len([grant for grant in self.grants(now) if grant[2]])

    def doubtful_until(self, now: float) -> float:
        """Return 0, or the local time until which a claim with most servers may not have the lock.

        Another claim may have had most of them, counted with those whose leases were over.
        """
        over = self.after_leases(now)
        if not over:
            return 0.0
        won = self.won(now)
        named = [vote for vote in self.votes if vote not in won and vote.is_taken(now)]
        if not named or len(won) < self.majority:
            return 0.0
        most = max(Counter(key_of(vote.holder_id) for vote in named).values())
        is_doubtful = most + over >= self.majority
        return min(vote.holder_known_until for vote in named) if is_doubtful else 0.0

    def _holder_ids(self, now: float) -> Counter[str]:
        """Return the keys of other claims, with the number of servers that each has."""
        holder_ids = Counter(key_of(vote.holder_id) for vote in self.votes if not vote.is_won(now))
        del holder_ids[""]
        return holder_ids

    def deadline_of(self, grants: Sequence[Grant]) -> float:
        """Return the local time until which most servers have granted the lock, 0 if they have not.

        Until then, no other claim can get most of them.
        """
        deadlines = sorted([grant[1] for grant in grants])
        return deadlines[-self.majority] if len(deadlines) >= self.majority else 0.0


def id_parts(claim_id: str, client_id: str, arrival_us: int) -> IdParts:
    """Return what stands before and after the number in the ids of a claim at single servers.

    They tell when the claim was made. NodeListener for them come to the subscriber of the client, also
    if the claim is that of an event loop, which has a client id of its own.
    """
    of_loop, owner, key = claim_id.split("/")
    return IdParts(f"{client_id}/{owner}/{key}.{arrival_us:x}.", of_loop.removeprefix(client_id))


def id_of_whole(id_at_server: str) -> str:
    """Return the id of the claim that has this id at one server."""
    whole, dot, number = id_at_server.partition(".")
    if not dot:
        return id_at_server
    client_id, _, rest = whole.partition("/")
    _, dash, loop = number.partition("-")
    return f"{client_id}{dash}{loop}/{rest}"


def key_of(id_at_server: str) -> str:
    """Return the key of the claim with this id at one server. Earlier claims have lower ones."""
    random_part, _, rest = id_at_server.rpartition("/")[2].partition(".")
    return random_part and f"{rest.partition('.')[0]:>16} {random_part}"
