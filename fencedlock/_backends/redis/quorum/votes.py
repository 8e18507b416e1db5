"""The votes of a quorum's servers for one claim. Nothing here does I/O or starts threads.

The caller's claim, called the *whole* claim here, has a separate claim on each server. Each of
those waits, is granted and is withdrawn like any other claim. A *vote* is the state of one of them,
and the *ballot* is the list of all votes. The whole claim holds the lock while a majority of the
servers have granted theirs.
"""

import itertools
import weakref
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.responses import (
    RELEASED,
    Busy,
    ClaimResponse,
    Gone,
    Grant,
    ReleaseResponse,
    Renewed,
    RenewResponse,
    Waiting,
)
from fencedlock._platform.clock import now_seconds

BUSY_SECONDS = 0.1
"""How long a ``Busy`` response is believed, since it does not say when the lock will be free."""

REGAIN_SECONDS = 0.05
"""The first delay before a holder tries again to win a server that another claim has."""


_serials = itertools.count(1)
"""Numbers the claims on the servers. Any thread may take a number, as ``next`` is atomic."""


class IdParts(NamedTuple):
    """The text around the serial number in the ids that one claim has at the servers."""

    before: str
    after: str


class Vote:
    """The state of a claim on one server.

    Only this class assigns to its fields. The claimant, the heartbeat, the server's threads and its
    subscriber call the methods under the mutex of the ``QuorumBackend``. The exceptions are
    :meth:`end_request` and :meth:`back_off`, which each set one field and need no mutex.
    """

    # The defaults are class attributes to save time: each acquisition creates a vote per server.
    holder_id: str = ""
    """The id of the claim that holds the lock on this server, or empty if it is unknown."""
    holder_known_until: float = 0.0
    """The local time until which :attr:`holder_id` is believed without a new response."""
    ended: bool = False
    """True once the whole claim is over. Later responses are ignored."""
    run_id: str = ""
    """The ``run_id`` of the server when it granted or last renewed the lock."""
    is_lost: bool = False
    """True if the hold has ended on this server. The hold must not win the server again."""
    counts: bool = False
    """True if the server's renewals count toward the majority of the hold.

    A server that was won later than the lock proves nothing: after a forced release, another claim
    may have held the lock on that server in between. See :meth:`Ballot.confirm`.
    """
    is_requesting: bool = False
    """True while an acquire request to the server is pending."""
    lifts_to: int = 0
    """The new token while it is uncertain whether the server has applied it, otherwise 0."""
    regain_seconds: float = 0.0
    """The delay that :meth:`back_off` returned last."""
    rests_until: float = 0.0
    """The local time until which a waiting claim leaves the server to the holder."""
    release_response: ReleaseResponse | None = None
    """The server's response to the release. A repeated release uses it again."""

    def __init__(self, ballot: Ballot, whole: Claim, lock: BoundLock, id_parts: IdParts) -> None:
        self.ballot: weakref.ref[Ballot] = weakref.ref(ballot)
        self.whole_id: str = whole.id
        """The id of the whole claim."""
        self._id_parts = id_parts
        self.claim: Claim = self._anew(whole, lock)
        """The current claim on this server."""
        self.earlier: list[Claim] = []
        """Earlier claims on this server that were given up and still have to be withdrawn."""

    def _anew(self, claim: Claim, lock: BoundLock) -> Claim:
        """Return a claim with the same settings and a new id."""
        claim_id = str(next(_serials)).join(self._id_parts)
        own = Claim(claim_id, lock, claim.owner, claim.lease_seconds, claim.fair, claim.blocking)
        own.label = claim.label
        return own

    def is_won(self, now: float) -> bool:
        """Return True while this claim has a valid grant from the server."""
        grant = self.claim.grant
        return grant is not None and now < grant[1] and not self.is_lost

    def is_taken(self, now: float) -> bool:
        """Return True while another claim is known to hold the lock on this server."""
        return self.holder_id != "" and now < self.holder_known_until

    def may_join(self) -> bool:
        """Return True if the server does not count for the hold, but may come to count."""
        return not (self.counts or self.is_lost or self.ended)

    def may_exist(self) -> bool:
        """Return True if the server may know of a claim that has to be withdrawn."""
        return bool(self.earlier) or self.claim.may_exist

    def begin_request(self, run_id: str) -> None:
        """Record that an acquire request is about to be sent to this run of the server."""
        self.is_requesting = True
        self.run_id = run_id
        self.claim.sending(now_seconds())

    def end_request(self) -> None:
        """Record that the acquire request has got a response or has failed."""
        self.is_requesting = False

    def record_response(self, response: ClaimResponse, known: Grant | None, now: float) -> None:
        """Record the response to an acquire request or a keepalive.

        ``known`` is the grant that was known when the request was sent. If a notification has
        brought a grant since then, or a lift has changed its token, the response may be stale. It
        is then ignored, unless it confirms the current token.
        """
        current = self.claim.grant
        if current is not known:
            confirms = isinstance(response, tuple) and (
                current is None or response[0] == current[0]
            )
            if not confirms:
                return
        claim = self.claim
        self.holder_id = ""
        if isinstance(response, tuple):
            claim.granted(response)
            return
        if claim.grant is not None:
            self.begin_anew()  # The hold has ended there, and a claim is granted only once.
            claim = self.claim
        elif isinstance(response, Gone):
            self.begin_anew()
        elif isinstance(response, Waiting):
            claim.waiting(response)  # This may apply a notification that arrived early.
        elif not claim.backend_state.unanswered:
            claim.released()
        if isinstance(response, (Waiting, Busy)) and claim.grant is None:
            self.holder_id = response.owner
            self.holder_known_until = now + BUSY_SECONDS
            if isinstance(response, Waiting):  # The next keepalive refreshes the holder.
                self.holder_known_until = min(
                    response.held_until, now + 1.5 * claim.keepalive_interval_seconds
                )

    def renewed(self, hold: Hold, response: RenewResponse, now: float, run_id: str) -> None:
        """Record the response to a renewal, which came from the given run of the server.

        If the server does not have the hold, somebody ended it on purpose and the vote is lost. But
        if the server has restarted, or was unreachable for a whole lease, it may merely have
        forgotten the hold, and the holder may win it again.
        """
        grant = self.claim.grant
        if self.claim is not hold.claim or grant is None:
            return
        if isinstance(response, Renewed):
            self.claim.granted((grant[0], response.deadline, False, False))
            self.run_id = run_id
        elif self.ended:
            pass  # The release may have arrived first, so only its response counts.
        elif self.lifts_to or grant[0] != hold.token:
            pass  # The server knows the hold by another token, which the next renewal will use.
        elif hold.deadline > now and self.run_id == run_id:
            self.is_lost = True
        else:
            self.begin_anew()

    def confirm(self) -> None:
        """Record that nobody else has held the lock between the hold's start and this grant."""
        self.counts = True

    def begin_anew(self) -> None:
        """Give up the grant or the queue entry, and prepare a new claim for this server.

        The new claim has a new id, so a response or notification that is still in flight cannot be
        mistaken for one about the new claim.
        """
        if self.claim.may_exist:
            self.earlier.append(self.claim)
        self.claim = self._anew(self.claim, self.claim.bound)
        self.holder_id = ""  # That holder came before the claim that was given up.
        self.lifts_to = 0
        self.counts = False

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

    def back_off(self, lease_seconds: float) -> float:
        """Record that the server does not count yet. Return the holder's delay before a renewal."""
        if self.claim.grant is not None:
            self.regain_seconds = 0.0  # Only the confirmation is missing.
        self.regain_seconds = min(2 * self.regain_seconds or REGAIN_SECONDS, lease_seconds / 3)
        return self.regain_seconds

    def end(self) -> None:
        """Record that the whole claim is over."""
        self.claim.close()
        self.ended = True

    def record_release(self, response: ReleaseResponse) -> None:
        """Record the response to a release, unless an earlier response has confirmed it."""
        if self.release_response is not RELEASED:
            self.release_response = response


class Standing(Enum):
    """The position of a claim relative to the competing claims."""

    WON = auto()
    """A majority has granted the lock to this claim."""
    WAITS = auto()
    """Another claim has a majority, or this claim has no server."""
    LEADS = auto()
    """No claim has a majority, and the others will give up their servers for this claim."""
    YIELDS = auto()
    """No claim has a majority, and this claim must give up its servers."""


class Ballot:
    """The votes of all servers for one claim. This is the claim's backend state.

    Only this class assigns to its fields. Its methods are called under the mutex of the
    ``QuorumBackend``, except for the methods that only read.
    """

    votes: Sequence[Vote] = ()
    token: int = 0
    """The token on which a majority has agreed, or 0 before that."""
    is_split: bool = False
    """True if the last round of requests left the claim with some servers and no clear holder."""

    @property
    def key(self) -> str:
        """The tie-breaker for a split vote. The lowest key, that of the earliest claim, wins."""
        return key_of(self.votes[0].claim.id)

    @property
    def knows_holder(self) -> bool:
        """True if any server has named a holder."""
        return any(vote.holder_id for vote in self.votes)

    @property
    def majority(self) -> int:
        """The number of servers that form a majority."""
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

    def confirm(self, won: Sequence[Claim]) -> None:
        """Let the servers count that still have one of these claims from :meth:`won_claims`.

        The claims must have been won when the lock was acquired, or before a successful renewal was
        sent. The majority that renewed the hold then kept out everybody else until their grants.
        """
        for vote in self.votes:
            if vote.claim in won:
                vote.confirm()

    def end(self) -> None:
        """Record that the claim is over, so that later responses are ignored."""
        for vote in self.votes:
            vote.end()

    def won(self, now: float) -> list[Vote]:
        """Return the votes of the servers that have granted the lock."""
        return [vote for vote in self.votes if vote.is_won(now)]

    def won_claims(self, now: float) -> list[Claim]:
        """Return the claims on the servers that have granted the lock."""
        return [vote.claim for vote in self.won(now)]

    def grants(self, now: float) -> list[Grant]:
        """Return the grants of the votes that are won."""
        grants = [vote.claim.grant for vote in self.won(now)]
        return [grant for grant in grants if grant is not None]

    def standing(self, now: float) -> Standing:
        """Return the position of the claim relative to the competing claims."""
        won = self.won(now)
        if len(won) >= self.majority:
            return Standing.WON
        if not won or self.is_outvoted(now):
            return Standing.WAITS
        is_late = min(self._holder_ids(now), default=self.key) < self.key
        return Standing.YIELDS if is_late else Standing.LEADS

    def is_outvoted(self, now: float) -> bool:
        """Return True if another claim has a majority."""
        return max(self._holder_ids(now).values(), default=0) >= self.majority

    def count_after_expiry(self, now: float) -> int:
        """Return how many servers granted the lock because the previous lease had expired.

        A lease expires too early if the server's clock is set forward. The other servers must then
        be consulted about who holds the lock.
        """
        return len([abandoned for _, _, abandoned, _ in self.grants(now) if abandoned])

    def doubtful_until(self, now: float) -> float:
        """Return the local time until which the claim's majority is in doubt, or 0 if it is not.

        It is in doubt if the servers that still name another claim, together with those on which a
        lease has expired, would form a majority for that claim.
        """
        over = self.count_after_expiry(now)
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
        """Count the servers that each other claim has, by the claim's key."""
        holder_ids = Counter(key_of(vote.holder_id) for vote in self.votes if not vote.is_won(now))
        del holder_ids[""]
        return holder_ids

    def deadline_of(self, grants: Sequence[Grant]) -> float:
        """Return the local time until which a majority of these grants is valid, or 0 if too few.

        No other claim can win a majority before that time.
        """
        deadlines = sorted([deadline for _, deadline, _, _ in grants])
        return deadlines[-self.majority] if len(deadlines) >= self.majority else 0.0


def id_parts(claim_id: str, client_id: str, arrival_us: int) -> IdParts:
    """Return the fixed parts of the ids that a claim has on the servers.

    The ids contain the arrival time. They begin with the client's id, so that notifications reach
    the client's subscriber even if the claim belongs to an event loop, which has its own client id.
    """
    of_loop, owner, key = claim_id.split("/")
    return IdParts(f"{client_id}/{owner}/{key}.{arrival_us:x}.", of_loop.removeprefix(client_id))


def id_of_whole(id_at_server: str) -> str:
    """Return the id of the whole claim, given its id on one server."""
    whole, dot, number = id_at_server.partition(".")
    if not dot:
        return id_at_server
    client_id, _, rest = whole.partition("/")
    _, dash, loop = number.partition("-")
    return f"{client_id}{dash}{loop}/{rest}"


def key_of(id_at_server: str) -> str:
    """Return the sort key of a claim, given its id on one server. Earlier claims sort first."""
    random_part, _, rest = id_at_server.rpartition("/")[2].partition(".")
    return random_part and f"{rest.partition('.')[0]:>16} {random_part}"
