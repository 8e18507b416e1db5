"""One lock on etcd: the transactions that act on it, and what their responses mean.

An acquisition is one transaction, which creates the holder's key if the lock is free and nobody is
ahead, and otherwise may add the claim to the queue. Any request may be executed twice, or long
after its sender has given up. Each transaction therefore has conditions that make a late copy
harmless, and after a failed transaction the code checks whether an earlier copy has succeeded.

The module ``keys`` defines place, mark, tombstone and floor. The module ``queues`` explains turns
and passing over.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from fencedlock._backends.etcd.claim_state import EtcdClaimState, claim_state_of
from fencedlock._backends.etcd.claiming import ClaimClosedError, Claiming
from fencedlock._backends.etcd.connections import RANGE, TXN, Counted, LeaseGoneError
from fencedlock._backends.etcd.expiries import is_lease_restarted
from fencedlock._backends.etcd.keys import (
    FloorHistory,
    LockKeys,
    LockState,
    claim_of_holder,
    first_values_of,
    holder_value,
    place_value,
    read_holder,
    read_place,
    with_expiry,
    without_expiry,
)
from fencedlock._backends.etcd.leases import MARK_SECONDS, TOMBSTONE_SECONDS, Lease
from fencedlock._backends.etcd.message_types import (
    Compare,
    KeyValue,
    Operation,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from fencedlock._backends.etcd.messages import (
    EQUAL,
    GREATER,
    LESS,
    OLDEST_FIRST,
    VALUE,
    VERSION,
    created_at,
    delete,
    get,
    messages,
    modified_at,
    put,
    rewrite,
)
from fencedlock._backends.etcd.session import EtcdSession
from fencedlock._backends.etcd.shared_lock import EtcdSharedLock, mark_deletions
from fencedlock._backends.etcd.transactions import LockTransactions
from fencedlock._backends.etcd.turns import GRACE_SECONDS
from fencedlock._backends.etcd.view import View
from fencedlock._core.claims import KEPT, LOST, Claim, Hold
from fencedlock._core.info import Detail, LockInfo, Waiter
from fencedlock._core.responses import (
    RELEASED,
    Busy,
    ClaimResponse,
    Gone,
    Grant,
    NotOurs,
    ReleaseResponse,
    Waiting,
)
from fencedlock._core.shared_locks import refusal
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock.errors import BackendUnavailableError

RECHECK_SECONDS = 30.0
"""The interval at which a waiter polls while the watcher follows its queue.

The interval is long, because events bring everything that the waiter needs to know.
"""

BLIND_RECHECK_SECONDS = 1.0
"""The interval at which a waiter polls while the watcher cannot follow its queue."""

EXPIRED_RECHECK_SECONDS = 0.5
"""The interval at which a waiter polls while a hold is past its expiry, but is not overdue."""

FREE_LOCK_POLL_SECONDS = 0.02
"""The interval at which a non-blocking claim checks whether the waiters of a free lock take it."""

_MAX_LEASES = 3
"""How many leases in a row one call of ``acquire`` may find gone before it gives up."""


class EtcdLock:
    """Implements :class:`fencedlock._core.claims.BoundLock` for one name.

    The fields never change. Claims on a semaphore or a read-write lock are passed to
    :attr:`shared`. The other operations handle all kinds of lock.
    """

    __slots__ = ("_claiming", "_transactions", "changing", "keys", "name", "session", "shared")

    def __init__(self, session: EtcdSession, name: str, keys: LockKeys) -> None:
        self.name: Final[str] = name
        self.keys: Final[LockKeys] = keys
        self.session: Final[EtcdSession] = session
        self.changing: Final[AbstractContextManager[bool]] = make_mutex()
        """A reentrant mutex, held while a hold is renewed or moved to another lease. It guards
        ``maybe_lease`` and ``written_operation`` in the :class:`EtcdClaimState` of each hold.
        """
        self._claiming = Claiming(session, keys)
        self.shared: Final[EtcdSharedLock] = EtcdSharedLock(name, self._claiming)
        self._transactions = LockTransactions.of(keys)

    # --- acquiring

    def begin(self) -> EtcdClaimState:
        return EtcdClaimState()

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        give_up_at = now_seconds() + timeout_seconds
        watcher = self.session.watcher
        if claim.issued is not None and watcher.begin_poll(self.keys, claim):
            watcher.polled(self.keys, self.holders(timeout_seconds))
            return self.waiting(claim.recheck_at)
        for _ in range(_MAX_LEASES):
            try:
                if claim.detached:
                    return self._attach(claim, give_up_at)
                if claim.shared is not None:
                    response = self.shared.acquire(claim, join=join, give_up_at=give_up_at)
                    return response or self.waiting(now_seconds() + RECHECK_SECONDS)
                return self._acquire(claim, join=join, give_up_at=give_up_at)
            except ClaimClosedError:
                return Gone()
            except LeaseGoneError:
                # Either the client's own lease or the shared lease is gone. If the client's lease
                # is gone, so is the claim's place.
                self.session.leases.forget_shared()
                self.session.leases.renew(claim_state_of(claim).lease, give_up_at - now_seconds())
        raise BackendUnavailableError(
            "the lock was not acquired, because its lease ended early on three attempts in a row. "
            "Check that etcd is not overloaded"
        )

    def _acquire(self, claim: Claim, *, join: bool, give_up_at: float) -> ClaimResponse:
        """Request an exclusive lock once."""
        shared_id = self.session.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
        state = self._claiming.ensure_lease(claim, give_up_at)
        if join:
            state.reserve_place_number(self.session.places)
        request = self._request_in_turn(claim, shared_id, join=join)
        response = self._claiming.send(claim, request, give_up_at)
        if not response.succeeded:
            self._raise_if_shared(claim, response)
        if not (response.succeeded or join or claim.blocking):
            response = self._try_again_if_free(claim, shared_id, response)
        if response.succeeded:
            return self._granted_by(response, claim)
        found = LockState(response.responses[0].response_range.kvs, self.keys)
        holder = found.holder
        if holder is not None and read_holder(holder.value).owner == claim.id:
            # An earlier attempt of the request was granted, and its response was lost.
            self._claiming.tie_hold(holder, state.lease, give_up_at)
            return self._claiming.granted(
                claim, holder.create_revision, found.floors, abandoned=found.follows_abandoned_hold
            )
        claim.saw_holder("" if holder is None else claim_of_holder(holder.value))
        outcome: ClaimResponse = Busy(claim.holder_id)
        if join:
            outcome = self._wait_in_queue(claim, response, holder, shared_id, give_up_at)
        # This comes last, because the next request has to know the place that this one has taken.
        if self.session.expiries.end_if_overdue(holder, response.header, give_up_at):
            return self._acquire(claim, join=join, give_up_at=give_up_at)
        return outcome

    def _wait_in_queue(
        self,
        claim: Claim,
        response: TxnResponse,
        holder: KeyValue | None,
        shared_id: int,
        give_up_at: float,
    ) -> ClaimResponse:
        """Record the place that a failed request has taken or found, and start to watch it."""
        state = claim_state_of(claim)
        watcher = self.session.watcher
        queue = response.responses[1].response_range
        joined = response.responses[2].response_txn
        if joined.succeeded:
            state.record_place(response.header.revision, now_seconds())
        else:
            places, tombstones = [each.response_range.kvs for each in joined.responses]
            if tombstones:
                return Gone()
            place = places[0]
            if place.lease != state.lease.id:
                # The lease of the place has expired by the local clock, but not yet on the server.
                # The place must not keep the claim's turn any longer.
                self._delete_created_at(
                    place.create_revision, place.key, give_up_at - now_seconds()
                )
                raise LeaseGoneError("the lease of this waiter's place in the queue has expired")
            state.record_existing_place(place.create_revision)
        watcher.wait(
            self.keys,
            claim.id,
            response.header.revision,
            queue.kvs,
            are_all=not queue.more,
            held_since=0 if holder is None else holder.create_revision,
        )
        if not (joined.succeeded or watcher.follows(self.keys)):
            # No events show whose turn it is, so the claim polls as a non-blocking claim does.
            response = self._try_again_if_free(claim, shared_id, response)
        if response.succeeded:
            return self._granted_by(response, claim)
        # No event reports that a hold has become overdue, so the claim polls at the hold's expiry.
        seconds = self.session.expiries.seconds_left(holder, give_up_at) or EXPIRED_RECHECK_SECONDS
        return self.waiting(now_seconds() + min(seconds, RECHECK_SECONDS))

    def _request_in_turn(self, claim: Claim, shared_id: int, *, join: bool) -> TxnRequest:
        """Return the claim's transaction, which also deals with claims that have missed a turn.

        The transaction rewrites the places of those claims. This wakes the clients that watch the
        places, and shows other clients that they need not wait for those claims.
        """
        watcher = self.session.watcher
        has_place = claim_state_of(claim).place_revision > 0
        passed = watcher.places_to_pass(self.keys, claim.id) if has_place else None
        request = self._acquire_request(claim, shared_id, join=join, pass_over=passed is not None)
        if passed is not None:
            request.success.extend([rewrite(kv, kv.value) for kv in passed])
        elif join and has_place:
            suspected = watcher.suspected_places(self.keys, claim.id)
            request.failure.extend([rewrite(kv, kv.value) for kv in suspected])
        return request

    def _raise_if_shared(self, claim: Claim, response: TxnResponse) -> None:
        """Raise ConfigurationError if a failed transaction has found a shared lock of this name."""
        kvs = list(response.responses[0].response_range.kvs)
        has_joined = len(response.responses) > 1
        if has_joined:
            kvs += response.responses[1].response_range.kvs[:1]
        kind = View(self.keys, kvs, response.header.revision).kind
        if kind not in (None, "lock"):
            raise refusal(self.name, claim.kind, kind)

    def _granted_by(self, response: TxnResponse, claim: Claim) -> Grant:
        """Return the grant that a successful transaction has made."""
        before = LockState(response.responses[0].response_range.kvs, self.keys)
        return self._claiming.granted(
            claim, response.header.revision, before.floors, abandoned=before.grant is not None
        )

    def waiting(self, recheck_at: float) -> Waiting:
        """Return the response for a claim that waits.

        The claim polls at ``recheck_at``, or sooner while no events of the queue arrive.
        """
        now = now_seconds()
        if not self.session.watcher.follows(self.keys):
            recheck_at = min(recheck_at, now + BLIND_RECHECK_SECONDS)
        return Waiting(now, 0, recheck_at)

    def _acquire_request(
        self, claim: Claim, shared_id: int, *, join: bool, pass_over: bool
    ) -> TxnRequest:
        """Return the transaction that takes the lock if it is free and no other claim is ahead.

        With ``join``, the transaction otherwise takes a place in the queue. With ``pass_over``, it
        ignores the claims that are ahead. The indexes refer to :class:`LockTransactions`.
        """
        state = claim_state_of(claim)
        request: TxnRequest = messages().TxnRequest.FromString(
            self._transactions.queue if join else self._transactions.attempt
        )
        tombstone = self.keys.tombstone_of(claim.id)
        request.compare[1].key = tombstone
        if pass_over:
            del request.compare[2]
        elif state.place_revision:
            nobody_ahead = request.compare[2]
            nobody_ahead.result = GREATER
            nobody_ahead.create_revision = state.place_revision - 1
        writes = request.success
        put_holder = writes[1].request_put
        put_holder.value = holder_value(0, claim.id, 1, claim.owner.holder, state.stamp())
        put_holder.lease = state.lease.id
        writes[2].request_put.lease = shared_id
        if state.place_revision or state.unanswered:
            writes.extend(self._claiming.place_deletion(claim, state.place_number))
        if join:
            take_place = request.failure[2].request_txn
            place_key = self.keys.place_of(claim.id, state.place_number)
            put_place = take_place.success[0].request_put
            put_place.key = place_key
            put_place.lease = state.lease.id
            put_place.value = place_value(claim.id, claim.owner.holder)
            for index, key in enumerate((place_key, tombstone)):
                take_place.compare[index].key = key
                take_place.failure[index].request_range.key = key
        return request

    def _try_again_if_free(
        self, claim: Claim, shared_id: int, response: TxnResponse
    ) -> TxnResponse:
        """Try again to take a lock that the claim has found free while other claims wait for it.

        If the waiters do not take the lock soon, they are presumed dead, and this claim may take
        the lock. Return the response to the last attempt.
        """
        grace_ends_at = now_seconds() + GRACE_SECONDS
        give_up_at = grace_ends_at + self.session.request_timeout_seconds
        found = LockState(response.responses[0].response_range.kvs, self.keys)
        while found.holder is None:
            if now_seconds() >= grace_ends_at:
                request = self._acquire_request(claim, shared_id, join=False, pass_over=True)
                return self._claiming.send(claim, request, give_up_at)
            time.sleep(FREE_LOCK_POLL_SECONDS)
            found = LockState(self._read_state(give_up_at).kvs, self.keys)
        return response

    def _read_state(self, give_up_at: float) -> RangeResponse:
        """Read the keys of a :class:`LockState`."""
        request = messages().RangeRequest(key=self.keys.floor, range_end=self.keys.holder_end)
        return self._claiming.read(request, give_up_at)

    # --- operations on a hold

    def is_superseded(self, hold: Hold) -> bool:
        """Return True if another claim of this client has got the exclusive lock since the hold."""
        state = claim_state_of(hold)
        return state.revision < self._claiming.last_grant and not state.permit_key

    def hold_key(self, state: EtcdClaimState) -> bytes:
        """Return the key that the grant of a claim creates."""
        return state.permit_key or self.keys.holder

    def write(self, hold: Hold, lease: Lease, timeout_seconds: float) -> bool:
        """Write the depth of the hold, and tie the hold to this lease.

        The caller holds :attr:`changing`. Return False if the hold has ended. Raises BackendError.
        """
        state = claim_state_of(hold)
        update = hold.next_update()
        key = self.hold_key(state)
        value = _value_of(hold, update.operation, hold.claim_id, update.depth)
        request = messages().TxnRequest(
            compare=self._may_write(state, value),
            success=[put(key, value, lease.id)],
            failure=[get(key)],
        )
        response: TxnResponse = self.session.connections.call(TXN, request, timeout_seconds)
        if not response.succeeded:
            kvs = response.responses[0].response_range.kvs
            if not kvs or kvs[0].create_revision != state.revision:
                return False
            # An earlier attempt of this operation, or a later operation, has been written, perhaps
            # with another lease.
            if kvs[0].lease != lease.id:
                return True
        state.record_write(update.operation, lease)
        return True

    def _may_write(self, state: EtcdClaimState, value: bytes) -> list[Compare]:
        """Return the conditions that the hold exists, and that its stored value is older."""
        key = self.hold_key(state)
        is_older = messages().Compare(result=LESS, target=VALUE, key=key, value=value)
        return [created_at(state.revision, key), is_older]

    def release_request(self, hold: Hold) -> TxnRequest:
        """Return the transaction that ends this hold, and cannot end a later hold."""
        request: TxnRequest = messages().TxnRequest.FromString(self._transactions.release)
        state = claim_state_of(hold)
        request.compare[0].create_revision = state.revision
        if state.permit_key:
            request.compare[0].key = state.permit_key
            request.success[0].CopyFrom(delete(state.permit_key))
            request.success.extend(mark_deletions(hold.claim, state.marks))
            if state.marks:
                request.failure[0].CopyFrom(get(state.marks[0]))
        return request

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        if hold.successor:
            return self._leave_to_successor(hold, timeout_seconds, attempts)
        state = claim_state_of(hold)

        def make_request(notices: list[Operation]) -> TxnRequest:
            request = self.release_request(hold)
            if notices:
                cleanup = [*self._claiming.place_deletion(hold.claim, state.place_number), *notices]
                request.success.extend(cleanup)
                request.failure.extend(cleanup)
            return request

        response, sent = self._end_claim(
            hold.claim, make_request, timeout_seconds, attempts=attempts
        )
        if state.permit_key and not state.unanswered:
            self.session.places.give_back(state, own_withdrawals=0)
        return _release_response(hold, response, sent)

    def _leave_to_successor(
        self, hold: Hold, timeout_seconds: float, attempts: int
    ) -> ReleaseResponse:
        """End the hold, but leave its key to the successor, with a lease that nobody renews."""
        keys = self.keys
        state = claim_state_of(hold)
        give_up_at = now_seconds() + timeout_seconds
        seconds = hold.succession_seconds(now_seconds())
        lease = self.session.leases.create_exact(seconds, timeout_seconds)
        expiry = None
        if hold.successor != LOST:  # a lock delay must not depend on any wall clock
            expiry = self.session.expiries.after(seconds, lease.header, give_up_at)
        # The operation number is higher than that of any delayed write of the hold.
        value = _value_of(hold, hold.operation + 1, hold.successor, hold.depth)
        # The conditions ignore the expiry, because each attempt of the request computes its own.
        put_hold = put(self.hold_key(state), with_expiry(value, expiry), lease.ID)
        # If the mark of the grant stays, the next holder learns that the hold was abandoned.
        delete_mark = [delete(keys.grant)] if hold.successor == KEPT else []

        def make_request(notices: list[Operation]) -> TxnRequest:
            cleanup = []
            if notices:
                cleanup = [*self._claiming.place_deletion(hold.claim, state.place_number), *notices]
            request: TxnRequest = messages().TxnRequest(
                compare=self._may_write(state, value),
                success=[put_hold, *delete_mark, *cleanup],
                failure=[get(keys.grant, keys.holder_end), *cleanup],
            )
            return request

        response, sent = self._end_claim(
            hold.claim, make_request, give_up_at - now_seconds(), attempts=attempts
        )
        if response.succeeded:
            return RELEASED
        found = LockState(response.responses[0].response_range.kvs, keys)
        holder = found.holder
        if state.permit_key or (holder is not None and without_expiry(holder.value) == value):
            return RELEASED  # by an earlier attempt of this request
        self.session.leases.end(lease.ID, timeout_seconds)
        is_marked = found.grant is not None and found.grant.mod_revision == state.revision
        return NotOurs(ended=0 if is_marked else hold.token, replayed=sent > 1)

    # --- detached holds

    def _attach(self, claim: Claim, give_up_at: float) -> ClaimResponse:
        """Make the claim the owner of the detached hold that it requests.

        Raises LeaseGoneError if somebody has changed the hold in the meantime.
        """
        state = claim_state_of(claim)
        leases = self.session.leases
        found = LockState(self._read_state(give_up_at).kvs, self.keys)
        holder = found.holder
        if holder is None:
            return Gone()
        stored = read_holder(holder.value)
        if stored.owner not in (claim.id, claim.detached):
            return Gone()
        if state.maybe_lease is None or not state.lease.suffices_for_grant(now_seconds()):
            # If no response arrives and nobody retries, the lock opens when this lease expires. The
            # client's own lease would keep the lock closed for as long as the client has any lock.
            state.use_lease(leases.create_separate(claim.lease_seconds, give_up_at - now_seconds()))
        if stored.owner == claim.id:
            # An earlier attempt of the request has attached the hold, and its response was lost.
            state.record_attach(stored.operation, stored.since_ms)
            self._claiming.tie_hold(holder, state.lease, give_up_at)
        else:
            operation = stored.operation + 1
            state.record_attach(operation, stored.since_ms)
            value = holder_value(
                operation, claim.id, stored.depth, claim.owner.holder, stored.since_ms
            )
            self._claiming.overwrite_hold(holder, value, state.lease, give_up_at)
            leases.end(holder.lease, give_up_at - now_seconds())
        return self._claiming.granted(
            claim, holder.create_revision, found.floors, abandoned=found.follows_abandoned_hold
        )

    def _detach_again(self, claim: Claim, timeout_seconds: float) -> None:
        """If the claim has attached the hold, detach the hold again. The hold keeps its lease."""
        give_up_at = now_seconds() + timeout_seconds
        response = self._read_state(give_up_at)
        holder = LockState(response.kvs, self.keys).holder
        if holder is not None and claim_of_holder(holder.value) == claim.id:
            stored = read_holder(holder.value)
            value = holder_value(
                stored.operation + 1, claim.detached, stored.depth, stored.holder, stored.since_ms
            )
            lease = claim_state_of(claim).lease
            seconds = lease.seconds + self.session.leases.delay_seconds
            expiry = self.session.expiries.after(seconds, response.header, give_up_at)
            self._claiming.overwrite_hold(holder, with_expiry(value, expiry), lease, give_up_at)

    # --- ending a claim

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        self.session.watcher.give_up(self.keys, claim.id)
        state = claim_state_of(claim)
        if state.maybe_lease is None:
            return  # nothing was ever sent
        if claim.detached:
            self._detach_again(claim, timeout_seconds)
            return
        classes = messages()
        delete_place = self._claiming.place_deletion(
            claim, self.session.places.begin_withdrawal(state)
        )
        delete_marks = self._unused_mark_deletions(claim)
        key = self.hold_key(state)
        bounds = first_values_of(claim.id)
        is_granted = [
            classes.Compare(result=GREATER, target=VALUE, key=key, value=bounds.below),
            classes.Compare(result=LESS, target=VALUE, key=key, value=bounds.above),
        ]

        def make_request(notices: list[Operation]) -> TxnRequest:
            cleanup = [*delete_place, *notices]
            request: TxnRequest = classes.TxnRequest(
                compare=is_granted,
                success=[delete(self.hold_key(state)), *delete_marks, *cleanup],
                failure=cleanup,
            )
            return request

        leaving = state.unanswered or state.place_revision > 0
        sent = self._end_claim(claim, make_request, timeout_seconds, leaving=leaving).sent
        was_sent_once = sent == 1  # otherwise another copy may still delete the place
        if was_sent_once and not state.unanswered:
            self.session.places.give_back(state, own_withdrawals=1)

    def _unused_mark_deletions(self, claim: Claim) -> list[Operation]:
        """Return the operations that delete the marks of a grant that nobody has used.

        A mark that existed before the grant belongs to an earlier, abandoned hold, and stays.
        """
        state = claim_state_of(claim)
        if state.permit_key:
            return mark_deletions(claim, state.marks, is_unused=True)
        classes = messages()
        is_new = classes.Compare(result=EQUAL, target=VERSION, key=self.keys.grant, version=1)
        request = classes.TxnRequest(compare=[is_new], success=[delete(self.keys.grant)])
        return [classes.RequestOp(request_txn=request)]

    def _end_claim(
        self,
        claim: Claim,
        make_request: Callable[[list[Operation]], TxnRequest],
        timeout_seconds: float,
        *,
        attempts: int = 1,
        leaving: bool = False,
    ) -> Counted[TxnResponse]:
        """Send the transaction that ends a claim. ``make_request`` gets the notices to write.

        There are two possible notices. If a request of the claim may still be in flight, a
        tombstone records that the claim has ended. If the claim is ``leaving`` the queue without
        the lock, a write of the key ``left`` notifies the other waiters.
        """
        connections = self.session.connections
        state = claim_state_of(claim)
        if not (state.unanswered or leaving):
            return connections.call_counted(
                TXN, make_request([]), timeout_seconds, attempts=attempts
            )
        leases = self.session.leases
        give_up_at = now_seconds() + timeout_seconds
        is_retry = False
        while True:
            lease_id = leases.shared_id(TOMBSTONE_SECONDS, give_up_at - now_seconds())
            notices = []
            if state.unanswered:
                notices.append(put(self.keys.tombstone_of(claim.id), b"", lease_id))
            if leaving:
                notices.append(put(self.keys.left, claim.id.encode(), lease_id))
            try:
                response, sent = connections.call_counted(
                    TXN, make_request(notices), give_up_at - now_seconds(), attempts=attempts
                )
            except LeaseGoneError:
                leases.forget_shared()
                if is_retry:
                    raise
                is_retry = True
            else:
                # The refused call may have sent an earlier attempt that was executed.
                return Counted(response, sent + 1 if is_retry else sent)

    # --- inspection and repair

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        keys = self.keys
        give_up_at = now_seconds() + timeout_seconds
        end = keys.holder_end if detail is Detail.LOCK_HOLDER else keys.queue_end
        request = messages().RangeRequest(key=keys.floor, range_end=end, **OLDEST_FIRST)

        def leases_of(response: RangeResponse) -> set[int]:
            kvs = response.kvs
            return {kv.lease for kv in kvs if kv.key == keys.holder or kv.key > keys.permits}

        connections = self.session.connections
        if detail is Detail.ALL:
            response, leases = connections.read_with_leases(request, leases_of, timeout_seconds)
            remaining = {lease_id: max(0.0, lease.TTL) for lease_id, lease in leases.items()}
        else:
            response = connections.call(RANGE, request, timeout_seconds)
            remaining = dict.fromkeys(leases_of(response), 0.0)
        view = View(keys, response.kvs, response.header.revision, remaining)
        expiries = self.session.expiries
        if expiries.end_if_overdue(view.state.holder, response.header, give_up_at):
            return self.inspect(give_up_at - now_seconds(), detail)
        if view.kind not in (None, "lock"):
            return view.info(self.name)
        places = [kv for kv in response.kvs if kv.key.startswith(keys.queue)]
        waiters = tuple(Waiter(*read_place(kv.value), remaining[kv.lease]) for kv in places)
        found = view.state
        if found.holder is None:
            mark = found.grant
            return LockInfo(
                name=self.name,
                locked=False,
                owner=None,
                holder=None,
                token=None,
                count=0,
                remaining=0.0,
                issued=None if mark is None else found.floors.token_of(mark.mod_revision),
                waiters=waiters,
            )
        stored = read_holder(found.holder.value)
        token = found.floors.token_of(found.holder.create_revision)
        seconds_left = remaining[found.holder.lease]
        if is_lease_restarted(found.holder, response.header):
            seconds_left = min(seconds_left, expiries.seconds_left(found.holder, give_up_at))
        return LockInfo(
            name=self.name,
            locked=True,
            owner=stored.owner,
            holder=stored.holder,
            token=token,
            count=stored.depth,
            remaining=seconds_left,
            issued=token,
            waiters=waiters,
            held_since=stored.since_ms / 1000,
        )

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        give_up_at = now_seconds() + timeout_seconds
        key, revision = self.holders(timeout_seconds).key_of(token)
        return self._delete_created_at(revision, key, give_up_at - now_seconds())

    def _delete_created_at(self, revision: int, key: bytes, timeout_seconds: float) -> bool:
        """Delete a key that was created at this revision. Return False if it was already gone.

        A key that was created later stays, so a delayed attempt of the request does no harm. If the
        key belongs to a hold, its mark stays too, and the next holder sees an abandoned hold.
        """
        request = messages().TxnRequest(compare=[created_at(revision, key)], success=[delete(key)])
        response, sent = self.session.connections.call_counted(TXN, request, timeout_seconds)
        return response.succeeded or sent > 1

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        give_up_at = now_seconds() + timeout_seconds
        connections = self.session.connections
        key = self.keys.floor
        while True:
            request = messages().RangeRequest(key=key)
            response: RangeResponse = connections.call(RANGE, request, give_up_at - now_seconds())
            floors = FloorHistory.read(response.kvs[0] if response.kvs else None)
            if floors.token_of(response.header.revision + 1) > token:
                return
            value = floors.raised_by(token - response.header.revision)
            request = messages().TxnRequest(
                compare=[modified_at(floors.since, key)], success=[put(key, value)]
            )
            if connections.call(TXN, request, give_up_at - now_seconds()).succeeded:
                return

    def holders(self, timeout_seconds: float) -> View:
        """Read the holder of an exclusive lock, or the holders of a shared lock, but no waiters."""
        request = messages().RangeRequest(key=self.keys.floor, range_end=self.keys.queue)
        response = self._claiming.read(request, now_seconds() + timeout_seconds)
        return View(self.keys, response.kvs, response.header.revision)


def _value_of(hold: Hold, operation: int, owner: str, depth: int) -> bytes:
    """Return the value of a hold's key. A shared lock stores its permits and allocation there."""
    state = claim_state_of(hold)
    holder = hold.owner.holder
    if state.permit_key:
        depth = hold.permits
        holder = f"{hold.allocation} {holder}"
    return holder_value(state.operation_offset + operation, owner, depth, holder, state.asked_ms)


def _release_response(hold: Hold, response: TxnResponse, sent: int) -> ReleaseResponse:
    """Interpret the response to a release transaction that was sent ``sent`` times."""
    if response.succeeded:
        return RELEASED
    # The grant writes the mark, and only a release of the hold deletes it. If the mark is still
    # there, nobody has released the hold.
    kvs = response.responses[0].response_range.kvs
    ended = 0 if kvs and kvs[0].mod_revision == claim_state_of(hold).revision else hold.token
    return NotOurs(ended=ended, replayed=sent > 1)
