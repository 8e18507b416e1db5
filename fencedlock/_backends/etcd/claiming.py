"""The steps of an acquisition that exclusive and shared locks have in common.

A request whose response is lost may still be executed later, even after its claim was withdrawn. It
would then take a lock that nobody releases. :meth:`Claiming.send` therefore records whether such a
request may exist. If so, the end of the claim writes a *tombstone*, a key whose existence makes
every later acquisition by that claim fail.

A *place* is a claim's key in the queue. A key is *tied* to a lease if etcd deletes the key when
that lease ends.
"""

from __future__ import annotations

from typing import Final

from fencedlock._backends.etcd.claim_state import EtcdClaimState, claim_state_of
from fencedlock._backends.etcd.connections import RANGE, TXN, Counted, LeaseGoneError
from fencedlock._backends.etcd.keys import FloorHistory, LockKeys
from fencedlock._backends.etcd.leases import Lease
from fencedlock._backends.etcd.message_types import (
    KeyValue,
    Message,
    Operation,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from fencedlock._backends.etcd.messages import delete, messages, modified_at, put
from fencedlock._backends.etcd.session import EtcdSession
from fencedlock._core.claims import Claim
from fencedlock._core.responses import Grant
from fencedlock._platform.clock import now_seconds


class ClaimClosedError(Exception):
    """Stops the requests of a claim that was withdrawn, because its client is being closed."""


class Claiming:
    """Prepares, sends and records the requests of the claims on one lock.

    Only :attr:`last_grant` changes. Any thread that receives a grant updates it, without a mutex.
    If two threads race, the older revision may win, and ``EtcdLock.is_superseded`` then misses a
    hold that has ended.
    """

    __slots__ = ("keys", "last_grant", "session")

    def __init__(self, session: EtcdSession, keys: LockKeys) -> None:
        self.session: Final[EtcdSession] = session
        self.keys: Final[LockKeys] = keys
        self.last_grant: int = 0
        """The revision of the latest grant to a claim of this client."""

    def ensure_lease(self, claim: Claim, give_up_at: float) -> EtcdClaimState:
        """Return the claim's state, after giving it a lease with enough time left for a grant."""
        leases = self.session.leases
        state = claim_state_of(claim)
        lease = state.maybe_lease
        if lease is not None and not lease.suffices_for_grant(now_seconds()):
            leases.renew(lease, give_up_at - now_seconds())
        if lease is None or lease.gone:
            state.use_lease(leases.obtain(claim.lease_seconds, give_up_at - now_seconds()))
        return state

    def read(self, request: Message, give_up_at: float) -> RangeResponse:
        """Read a range of the lock's keys that includes the holder. An overdue hold ends first."""
        connections = self.session.connections
        response: RangeResponse = connections.call(RANGE, request, give_up_at - now_seconds())
        holder = next((kv for kv in response.kvs if kv.key == self.keys.holder), None)
        if self.session.expiries.end_if_overdue(holder, response.header, give_up_at):
            response = connections.call(RANGE, request, give_up_at - now_seconds())
        return response

    def send(self, claim: Claim, request: TxnRequest, give_up_at: float) -> TxnResponse:
        """Send a transaction that may grant the claim, and record whether a response is missing.

        Raises ClaimClosedError instead of sending if the claim is closed.
        """
        state = claim_state_of(claim)
        was_unanswered = state.begin_request()
        # This thread sets ``unanswered`` and then reads ``closed``. A thread that closes the client
        # sets ``closed`` and then reads ``unanswered``. At least one of them sees the other's
        # write, so either nothing is sent, or the withdrawal leaves a tombstone.
        if claim.closed:
            state.end_request(others_unanswered=was_unanswered)
            raise ClaimClosedError
        session = self.session
        at_least = session.highest_revision
        result: Counted[TxnResponse] = session.connections.call_counted(
            TXN, request, give_up_at - now_seconds()
        )
        response, sent = result
        was_sent_once = sent == 1  # otherwise another copy may still be executed
        if was_sent_once:
            state.end_request(others_unanswered=was_unanswered)
        session.saw_revision(response, at_least)
        return response

    def granted(
        self, claim: Claim, revision: int, floors: FloorHistory, *, abandoned: bool
    ) -> Grant:
        """Record that the claim's hold was created at this revision, and return the grant."""
        state = claim_state_of(claim)
        state.record_grant(revision, now_seconds())
        self.last_grant = max(self.last_grant, revision)
        self.session.watcher.give_up(self.keys, claim.id)
        # The grant has deleted the place, so its number can be reused, with two exceptions. A
        # delayed request may still refer to the place. And the key of a hold on a shared lock
        # (``permit_key``) ends in the place number, which stays in use until the release.
        if not (state.unanswered or state.permit_key):
            self.session.places.give_back(state, own_withdrawals=0)
        lease = state.lease
        is_brief = not lease.is_recently_renewed(now_seconds())
        return floors.token_of(revision), lease.deadline, abandoned, is_brief

    def tie_hold(self, holder: KeyValue, lease: Lease, give_up_at: float) -> None:
        """Tie the key of a granted hold to the claim's current lease, if it has another lease.

        The other lease has expired by the local clock. The hold would end with that lease on the
        server, while the client still relies on the hold. Raises LeaseGoneError if the hold has
        already ended.
        """
        if holder.lease != lease.id:
            self.overwrite_hold(holder, holder.value, lease, give_up_at)

    def overwrite_hold(
        self, holder: KeyValue, value: bytes, lease: Lease, give_up_at: float
    ) -> None:
        """Write the key of a hold, and tie it to this lease.

        Raises LeaseGoneError if the key has changed since it was read.
        """
        request = messages().TxnRequest(
            compare=[modified_at(holder.mod_revision, holder.key)],
            success=[put(holder.key, value, lease.id)],
        )
        if not self.session.connections.call(TXN, request, give_up_at - now_seconds()).succeeded:
            raise LeaseGoneError("the lease expired before the lock could be used")

    def place_deletion(self, claim: Claim, place_number: int) -> list[Operation]:
        """Return the operation that deletes the claim's place, or none if the number is 0."""
        return [delete(self.keys.place_of(claim.id, place_number))] if place_number else []
