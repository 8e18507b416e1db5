"""One lock on etcd: what is asked of the cluster, and what its answers mean."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from fencedlock._backends.etcd import shared_lock
from fencedlock._backends.etcd.claim_state import EtcdClaimState, claim_state_of
from fencedlock._backends.etcd.connections import RANGE, TXN, LeaseGoneError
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
)
from fencedlock._backends.etcd.leases import MARK_SECONDS, TOMBSTONE_SECONDS, Lease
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
from fencedlock._backends.etcd.transactions import LockTransactions
from fencedlock._backends.etcd.turns import GRACE_SECONDS
from fencedlock._backends.etcd.view import View
from fencedlock._core.claims import KEPT, Claim, Hold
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
from fencedlock._errors import BackendUnavailableError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex

if TYPE_CHECKING:
    from fencedlock._backends.etcd.backend import EtcdBackend

RECHECK_SECONDS = 30.0
"""The interval at which a waiter asks by itself while its queue is followed.

It is long, because events tell the waiter all that it has to know.
"""

BLIND_RECHECK_SECONDS = 1.0
"""The interval at which a waiter asks by itself while its queue can't be followed."""

LOOK_SECONDS = 0.02
"""The interval at which a single try looks whether the waiters of a free lock take it."""


_MAX_LEASES = 3
"""The number of leases in a row that one question may find gone."""


class _GivenUpError(Exception):
    """Ends the questions of a claim that was withdrawn, because its client is being closed."""


class EtcdLock:
    """Implements :class:`fencedlock._core.backend.BoundLock`."""

    __slots__ = (
        "_transactions",
        "asking",
        "changing",
        "cluster",
        "keys",
        "last_grant",
        "name",
        "was_alone",
    )

    def __init__(self, cluster: EtcdBackend, name: str, keys: LockKeys) -> None:
        self.name: str = name
        self.keys: LockKeys = keys
        self.changing: AbstractContextManager[bool] = make_mutex()
        """Held while a hold of the lock is renewed or moved to another lease.

        Both the heartbeat and the owner do so.
        """
        self.last_grant: int = 0
        """The revision of the last grant to a claim of this client."""
        self.asking: Any = make_mutex()
        """Held while a claim asks for a share of a pool of this name."""
        self.was_alone: bool = False
        """True if the last grant of a pool of this name met no other holder or waiter."""
        self.cluster: EtcdBackend = cluster
        self._transactions = LockTransactions.of(keys)

    # --- acquire

    def begin(self) -> EtcdClaimState:
        return EtcdClaimState()

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        give_up_at = now_seconds() + timeout_seconds
        watcher = self.cluster.watcher
        if claim.issued is not None and watcher.begin_poll(self.keys, claim):
            watcher.polled(self.keys, self.holders(timeout_seconds))
            return self.waiting(claim.recheck_at)
        for _ in range(_MAX_LEASES):
            try:
                if claim.detached:
                    return self._attach(claim, give_up_at)
                if claim.permit_request is not None:
                    answer = shared_lock.acquire(self, claim, join=join, give_up_at=give_up_at)
                    return answer or self.waiting(now_seconds() + RECHECK_SECONDS)
                return self._acquire(claim, join=join, give_up_at=give_up_at)
            except _GivenUpError:
                return Gone()
            except LeaseGoneError:
                # Our lease is gone, or the shared one. A place that was tied to our lease is gone
                # with it.
                self.cluster.leases.forget_shared()
                self.cluster.leases.renew(claim_state_of(claim).lease, give_up_at - now_seconds())
        raise BackendUnavailableError("etcd has forgotten three leases in a row")

    def _acquire(self, claim: Claim, *, join: bool, give_up_at: float) -> ClaimResponse:  # noqa: C901
        cluster = self.cluster
        shared_id = cluster.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
        backend_state = self._state_with_lease(claim, give_up_at)
        if join and not backend_state.number:
            backend_state.number = cluster.places.take()
        request = self._request_in_turn(claim, backend_state, shared_id, join=join)
        answer = self._ask_for(claim, request, give_up_at)
        if not answer.succeeded:
            self._raise_if_pool(claim, answer)
        if not (answer.succeeded or join or claim.blocking):
            answer = self._try_again_if_free(claim, backend_state, shared_id, answer)
        if answer.succeeded:
            return self.granted_by(answer, claim, backend_state)
        state = LockState(answer.responses[0].response_range.kvs, self.keys)
        if state.holder is not None and read_holder(state.holder.value).owner == claim.id:
            # An earlier copy of the question was granted, and its answer was lost.
            self._tie(state.holder, backend_state.lease, give_up_at)
            abandoned = state.grant is not None and state.grant.version > 1
            return self._granted(
                claim,
                backend_state,
                state.holder.create_revision,
                state.floors,
                abandoned=abandoned,
            )
        claim.saw_holder("" if state.holder is None else claim_of_holder(state.holder.value))
        if not join:
            return Busy(claim.holder_id)
        line, joined = answer.responses[1].response_range, answer.responses[2].response_txn
        if joined.succeeded:
            backend_state.place, backend_state.since = answer.header.revision, now_seconds()
        else:
            place, withdrawn = (operation.response_range.kvs for operation in joined.responses)
            if withdrawn:
                return Gone()
            if place[0].lease != backend_state.lease.id:
                # The place is tied to a lease that is over here, but not on the server. It must not
                # keep our turn any more.
                self._delete_made_at(
                    place[0].create_revision, place[0].key, give_up_at - now_seconds()
                )
                raise LeaseGoneError("the claim's place was tied to a lease that is over")
            backend_state.place = place[0].create_revision
        cluster.watcher.wait(
            self.keys,
            claim.id,
            answer.header.revision,
            line.kvs,
            are_all=not line.more,
            held_since=getattr(state.holder, "create_revision", 0),
        )
        if not (joined.succeeded or cluster.watcher.follows(self.keys)):
            # No event tells whose turn it is, so this claim looks as a single try does.
            answer = self._try_again_if_free(claim, backend_state, shared_id, answer)
        return self._granted_or_waiting(answer, claim, backend_state)

    def _request_in_turn(
        self, claim: Claim, backend_state: EtcdClaimState, shared_id: int, *, join: bool
    ) -> Any:
        """Return the claim's transaction, which also deals with claims that have let a turn pass.

        It rewrites their places. That wakes whoever watches them, and tells others not to wait.
        """
        watcher = self.cluster.watcher
        passed = watcher.places_to_pass(self.keys, claim.id) if backend_state.place else None
        pass_over = passed is not None
        request = self._acquire_request(
            claim, backend_state, shared_id, join=join, pass_over=pass_over
        )
        if passed is not None:
            request.success.extend([rewrite(kv, kv.value) for kv in passed])
        elif join and backend_state.place:
            suspected = watcher.suspected_places(self.keys, claim.id)
            request.failure.extend([rewrite(kv, kv.value) for kv in suspected])
        return request

    def try_request(self, claim: Claim, give_up_at: float) -> Any:
        """Return the transaction of a single try, for a caller that sends several together."""
        shared_id = self.cluster.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
        backend_state = self._state_with_lease(claim, give_up_at)
        return self._acquire_request(claim, backend_state, shared_id, join=False, pass_over=False)

    def _raise_if_pool(self, claim: Claim, answer: Any) -> None:
        """Raise ConfigurationError if a failed transaction has found the name in use as a pool."""
        kvs = list(answer.responses[0].response_range.kvs)
        has_joined = len(answer.responses) > 1
        if has_joined:
            kvs += answer.responses[1].response_range.kvs[:1]
        kind = View(self.keys, kvs, answer.header.revision).kind
        if kind not in (None, "lock"):
            raise refusal(self.name, claim.permit_request, kind)

    def _granted_or_waiting(
        self, answer: Any, claim: Claim, backend_state: EtcdClaimState
    ) -> ClaimResponse:
        if answer.succeeded:
            return self.granted_by(answer, claim, backend_state)
        return self.waiting(now_seconds() + RECHECK_SECONDS)

    def granted_by(self, answer: Any, claim: Claim, backend_state: EtcdClaimState) -> Grant:
        """Return the grant that a successful transaction has made."""
        state = LockState(answer.responses[0].response_range.kvs, self.keys)
        return self._granted(
            claim,
            backend_state,
            answer.header.revision,
            state.floors,
            abandoned=state.grant is not None,
        )

    def _state_with_lease(self, claim: Claim, give_up_at: float) -> EtcdClaimState:
        """Return the claim's ticket, with a lease of which enough is left for a grant."""
        leases, backend_state = self.cluster.leases, claim_state_of(claim)
        lease = backend_state.maybe_lease
        if lease is not None and not lease.is_good(now_seconds()):
            leases.renew(lease, give_up_at - now_seconds())
        if lease is None or lease.gone:
            backend_state.tie(leases.good(claim.lease_seconds, give_up_at - now_seconds()))
        return backend_state

    def _tie(self, holder: Any, lease: Lease, give_up_at: float) -> None:
        """Tie a granted hold to our present lease, if it is tied to another one.

        The other lease is over by our clock. The hold would end with it on the server, while we
        still believe in it. Raises LeaseGoneError if the hold has ended.
        """
        if holder.lease != lease.id:
            self._put_over(holder, holder.value, lease, give_up_at)

    def _put_over(self, holder: Any, value: bytes, lease: Lease, give_up_at: float) -> None:
        """Write the holder's key, and tie it to this lease. Raises LeaseGoneError if it changed."""
        request = messages().TxnRequest(
            compare=[modified_at(holder.mod_revision, holder.key)],
            success=[put(holder.key, value, lease.id)],
        )
        if not self.cluster.connections.call(TXN, request, give_up_at - now_seconds()).succeeded:
            raise LeaseGoneError("the grant ended together with its lease")

    def waiting(self, recheck_at: float) -> Waiting:
        """Return the answer that the claim waits, and the time at which it should ask by itself.

        The time is ``recheck_at``, or sooner while no events of the queue arrive.
        """
        now = now_seconds()
        if not self.cluster.watcher.follows(self.keys):
            recheck_at = min(recheck_at, now + BLIND_RECHECK_SECONDS)
        return Waiting(now, 0, recheck_at)

    def _ask_for(self, claim: Claim, request: Any, give_up_at: float) -> Any:
        """Send a transaction that may grant the claim, and record whether an answer is missing."""
        backend_state = claim_state_of(claim)
        before, backend_state.unanswered = backend_state.unanswered, True
        if claim.closed:  # whoever closes the client has set this before it withdraws the claim
            backend_state.unanswered = before
            raise _GivenUpError
        at_least = self.cluster.highest_revision
        answer, sent = self.cluster.connections.call_counted(
            TXN, request, give_up_at - now_seconds()
        )
        if sent == 1:
            backend_state.unanswered = before
        self.cluster.saw_revision(answer.header.revision, at_least)
        return answer

    def _acquire_request(
        self,
        claim: Claim,
        backend_state: EtcdClaimState,
        shared_id: int,
        *,
        join: bool,
        pass_over: bool,
    ) -> Any:
        """Return the transaction that takes the lock if it is free and no claim is before this one.

        With ``join``, it takes a place in the queue otherwise. With ``pass_over``, it does not
        matter which claims are before this one.
        """
        request = messages().TxnRequest.FromString(
            self._transactions.queue if join else self._transactions.attempt
        )
        tombstone = self.keys.tombstone_of(claim.id)
        compare, take = request.compare, request.success
        compare[1].key = tombstone
        if pass_over:
            del compare[2]
        elif backend_state.place:
            compare[2].result, compare[2].create_revision = GREATER, backend_state.place - 1
        hold, mark = take[1].request_put, take[2].request_put
        backend_state.asked_ms = time.time_ns() // 1_000_000
        hold.value = holder_value(0, claim.id, 1, claim.owner.holder, backend_state.asked_ms)
        hold.lease, mark.lease = backend_state.lease.id, shared_id
        if backend_state.place or backend_state.unanswered:
            take.extend(self._leave(claim, backend_state.number))
        if join:
            take_place = request.failure[2].request_txn
            place = self.keys.place_of(claim.id, backend_state.number)
            entry = take_place.success[0].request_put
            entry.key, entry.lease = place, backend_state.lease.id
            entry.value = place_value(claim.id, claim.owner.holder)
            for compared, read, key in zip(
                take_place.compare, take_place.failure, (place, tombstone), strict=True
            ):
                compared.key = read.request_range.key = key
        return request

    def _try_again_if_free(
        self, claim: Claim, backend_state: EtcdClaimState, shared_id: int, answer: Any
    ) -> Any:
        """Try again to take a lock that a single try found free while others wait for it.

        If the others do not take the lock soon, they are dead, and this claim may take it. Return
        the answer to the last attempt.
        """
        patience_until = now_seconds() + GRACE_SECONDS
        give_up_at = patience_until + self.cluster.request_timeout_seconds
        look = messages().RangeRequest(key=self.keys.floor, range_end=self.keys.holder_end)
        kvs = answer.responses[0].response_range.kvs
        while LockState(kvs, self.keys).holder is None:
            if now_seconds() >= patience_until:
                return self._ask_for(
                    claim,
                    self._acquire_request(
                        claim, backend_state, shared_id, join=False, pass_over=True
                    ),
                    give_up_at,
                )
            time.sleep(LOOK_SECONDS)
            kvs = self.cluster.connections.call(RANGE, look, give_up_at - now_seconds()).kvs
        return answer

    def _granted(
        self,
        claim: Claim,
        backend_state: EtcdClaimState,
        revision: int,
        floors: FloorHistory,
        *,
        abandoned: bool,
    ) -> Grant:
        backend_state.revision, backend_state.since = revision, now_seconds()
        self.last_grant = max(self.last_grant, revision)
        self.cluster.watcher.give_up(self.keys, claim.id)
        if not (backend_state.unanswered or backend_state.permit):
            self.cluster.places.give_back(backend_state, 0)
        lease = backend_state.lease
        return (
            floors.token_of(revision),
            lease.deadline,
            abandoned,
            not lease.is_fresh(now_seconds()),
        )

    # --- operations on a hold

    def write(self, hold: Hold, lease: Lease, timeout_seconds: float) -> bool:
        """Write the hold's depth, and tie the hold to this lease.

        Return False if the hold is not ours any more. Raises BackendError.
        """
        known, backend_state, (operation, depth, _) = (
            messages(),
            claim_state_of(hold),
            hold.next_update(),
        )
        key, value = self._key(backend_state), _value_of(hold, operation, hold.claim_id, depth)
        returned = backend_state.marks[hold.permits :] if hold.returned else []
        request = known.TxnRequest(
            compare=self._may_write(backend_state, value),
            success=[put(key, value, lease.id), *shared_lock.unmark(hold.claim, returned)],
            failure=[get(key)],
        )
        answer = self.cluster.connections.call(TXN, request, timeout_seconds)
        if not answer.succeeded:
            kvs = answer.responses[0].response_range.kvs
            if not kvs or kvs[0].create_revision != backend_state.revision:
                return False
            # An earlier copy of this operation, or a later operation, has been written, perhaps
            # with another lease.
            if kvs[0].lease != lease.id:
                return True
        backend_state.maybe_lease = lease
        backend_state.written = max(backend_state.written, operation)
        return True

    def _key(self, backend_state: EtcdClaimState) -> bytes:
        """Return the key that a grant makes."""
        return backend_state.permit or self.keys.holder

    def _may_write(self, backend_state: EtcdClaimState, value: bytes) -> list[Any]:
        """Return the conditions that the hold exists, and that this value is later than its own."""
        is_later = messages().Compare(
            result=LESS, target=VALUE, key=self._key(backend_state), value=value
        )
        return [created_at(backend_state.revision, self._key(backend_state)), is_later]

    def release_request(self, hold: Hold) -> Any:
        """Return the transaction that ends this hold, and no later one."""
        request = messages().TxnRequest.FromString(self._transactions.release)
        backend_state = claim_state_of(hold)
        request.compare[0].create_revision = backend_state.revision
        if backend_state.permit:
            request.compare[0].key = backend_state.permit
            request.success[0].CopyFrom(delete(backend_state.permit))
            request.success.extend(shared_lock.unmark(hold.claim, backend_state.marks))
            if backend_state.marks:
                request.failure[0].CopyFrom(get(backend_state.marks[0]))
        return request

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        if hold.successor:
            return self._leave_to_successor(hold, timeout_seconds, attempts)
        backend_state = claim_state_of(hold)

        def make(marks: list[Any]) -> Any:
            request = self.release_request(hold)
            if marks:
                tombstone = [*self._leave(hold.claim, backend_state.number), *marks]
                request.success.extend(tombstone)
                request.failure.extend(tombstone)
            return request

        answer, sent = self._end_claim(hold.claim, make, timeout_seconds, attempts=attempts)
        if backend_state.permit and not backend_state.unanswered:
            self.cluster.places.give_back(backend_state, 0)
        return release_answer(hold, answer, sent)

    def _leave_to_successor(
        self, hold: Hold, timeout_seconds: float, attempts: int
    ) -> ReleaseResponse:
        """End the hold, but leave its key to the successor, with a lease that nobody renews."""
        known, keys, backend_state = messages(), self.keys, claim_state_of(hold)
        give_up_at = now_seconds() + timeout_seconds
        seconds = hold.succession_seconds(now_seconds())
        lease_id = self.cluster.leases.exact_id(seconds, timeout_seconds)
        # No write of the hold that comes late has a greater number.
        value = _value_of(hold, hold.operation + 1, hold.successor, hold.depth)
        # The mark tells the next holder that the hold was abandoned.
        clean = [delete(keys.grant)] if hold.successor == KEPT else []

        def make(marks: list[Any]) -> Any:
            tombstone = [*self._leave(hold.claim, backend_state.number), *marks] if marks else []
            return known.TxnRequest(
                compare=self._may_write(backend_state, value),
                success=[put(self._key(backend_state), value, lease_id), *clean, *tombstone],
                failure=[get(keys.grant, keys.holder_end), *tombstone],
            )

        answer, sent = self._end_claim(
            hold.claim, make, give_up_at - now_seconds(), attempts=attempts
        )
        if answer.succeeded:
            return RELEASED
        state = LockState(answer.responses[0].response_range.kvs, keys)
        if backend_state.permit or (state.holder is not None and state.holder.value == value):
            return RELEASED  # by an earlier copy of this request
        self.cluster.leases.end(lease_id, timeout_seconds)
        marked = state.grant is not None and state.grant.mod_revision == backend_state.revision
        return NotOurs(ended=0 if marked else hold.token, replayed=sent > 1)

    def _state(self, timeout_seconds: float) -> LockState:
        look = messages().RangeRequest(key=self.keys.floor, range_end=self.keys.holder_end)
        return LockState(self.cluster.connections.call(RANGE, look, timeout_seconds).kvs, self.keys)

    def _attach(self, claim: Claim, give_up_at: float) -> ClaimResponse:
        """Make the claim the owner of the detached hold that it asks for.

        Raises LeaseGoneError if somebody has changed the hold meanwhile.
        """
        backend_state, leases = claim_state_of(claim), self.cluster.leases
        state = self._state(give_up_at - now_seconds())
        found = None if state.holder is None else read_holder(state.holder.value)
        if found is None or found.owner not in (claim.id, claim.detached):
            return Gone()
        backend_state.asked_ms = found.since_ms
        if backend_state.maybe_lease is None or not backend_state.lease.is_good(now_seconds()):
            # If no answer arrives and nobody asks again, the lock opens with this lease. The
            # client's own lease would keep it closed for as long as the client has other locks.
            backend_state.tie(leases.separate(claim.lease_seconds, give_up_at - now_seconds()))
        if found.owner == claim.id:
            # An earlier copy of the request has attached it, and its answer was lost.
            backend_state.before = found.operation
            self._tie(state.holder, backend_state.lease, give_up_at)
        else:
            backend_state.before = found.operation + 1
            value = holder_value(
                backend_state.before, claim.id, found.depth, claim.owner.holder, found.since_ms
            )
            self._put_over(state.holder, value, backend_state.lease, give_up_at)
            leases.end(state.holder.lease, give_up_at - now_seconds())
        # The mark of an abandoned hold before that of the detached hold has made another version.
        abandoned = state.grant is not None and state.grant.version > 1
        return self._granted(
            claim, backend_state, state.holder.create_revision, state.floors, abandoned=abandoned
        )

    def _detach_again(self, claim: Claim, timeout_seconds: float) -> None:
        """Detach the hold again that the claim has attached, if it has. Its lease stays."""
        give_up_at = now_seconds() + timeout_seconds
        holder = self._state(timeout_seconds).holder
        if holder is not None and claim_of_holder(holder.value) == claim.id:
            found = read_holder(holder.value)
            value = holder_value(
                found.operation + 1, claim.detached, found.depth, found.holder, found.since_ms
            )
            self._put_over(holder, value, claim_state_of(claim).lease, give_up_at)

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        known, keys = messages(), self.keys
        self.cluster.watcher.give_up(keys, claim.id)
        backend_state = claim_state_of(claim)
        if backend_state.maybe_lease is None:
            return  # nothing was ever sent
        if claim.detached:
            self._detach_again(claim, timeout_seconds)
            return
        leave = self._leave(claim, self.cluster.places.withdrawn(backend_state))
        first, last = first_values_of(claim.id)
        clean = known.TxnRequest(
            # A mark that was there before the grant is that of an earlier hold, and stays.
            compare=[known.Compare(result=EQUAL, target=VERSION, key=keys.grant, version=1)],
            success=[delete(keys.grant)],
        )
        unmark = (
            shared_lock.unmark(claim, backend_state.marks, is_unused=True)
            if backend_state.permit
            else [known.RequestOp(request_txn=clean)]
        )
        compare = [
            known.Compare(result=GREATER, target=VALUE, key=self._key(backend_state), value=first),
            known.Compare(result=LESS, target=VALUE, key=self._key(backend_state), value=last),
        ]

        def make(marks: list[Any]) -> Any:
            forget = [*leave, *marks]
            return known.TxnRequest(
                compare=compare,
                success=[delete(self._key(backend_state)), *unmark, *forget],
                failure=forget,
            )

        _, sent = self._end_claim(
            claim,
            make,
            timeout_seconds,
            leaving=backend_state.unanswered or backend_state.place > 0,
        )
        if sent == 1 and not backend_state.unanswered:
            self.cluster.places.give_back(backend_state, 1)

    def _leave(self, claim: Claim, number: int) -> list[Any]:
        """Return the operation that deletes the claim's place, or none if ``number`` is 0."""
        return [delete(self.keys.place_of(claim.id, number))] if number else []

    def _end_claim(
        self,
        claim: Claim,
        make: Callable[[list[Any]], Any],
        timeout_seconds: float,
        *,
        attempts: int = 1,
        leaving: bool = False,
    ) -> tuple[Any, int]:
        """Send the transaction that ends a claim, with the marks that it leaves.

        If a packet of the claim may still be under way, a tombstone marks the claim as over. If the
        claim is ``leaving`` the queue without the lock, a mark tells the other waiters.

        Return the answer, and how often the transaction was sent.
        """
        cluster, backend_state = self.cluster, claim_state_of(claim)
        if not (backend_state.unanswered or leaving):
            return cluster.connections.call_counted(
                TXN, make([]), timeout_seconds, attempts=attempts
            )
        give_up_at = now_seconds() + timeout_seconds
        for last_try in (False, True):
            lease_id = cluster.leases.shared_id(TOMBSTONE_SECONDS, give_up_at - now_seconds())
            marks = []
            if backend_state.unanswered:
                marks.append(put(self.keys.tombstone_of(claim.id), b"", lease_id))
            if leaving:
                marks.append(put(self.keys.left, claim.id.encode(), lease_id))
            try:
                answer, sent = cluster.connections.call_counted(
                    TXN, make(marks), give_up_at - now_seconds(), attempts=attempts
                )
                # The first try may have sent another copy before the one that was refused.
                return answer, sent + last_try
            except LeaseGoneError:
                cluster.leases.forget_shared()
                if last_try:
                    raise
        raise AssertionError

    # --- inspection and repair

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        keys = self.keys
        end = keys.holder_end if detail is Detail.LOCK_HOLDER else keys.queue_end
        look = messages().RangeRequest(key=keys.floor, range_end=end, **OLDEST_FIRST)

        def leases_of(answer: Any) -> set[int]:
            return {kv.lease for kv in answer.kvs if kv.key == keys.holder or kv.key > keys.permits}

        def is_place(kv: Any) -> bool:
            return bool(kv.key.startswith(keys.queue))

        connections = self.cluster.connections
        if detail is Detail.ALL:
            answer, leases = connections.read_with_leases(look, leases_of, timeout_seconds)
            left = {lease_id: max(0.0, lease.TTL) for lease_id, lease in leases.items()}
        else:
            answer = connections.call(RANGE, look, timeout_seconds)
            left = dict.fromkeys(leases_of(answer), 0.0)
        view = View(keys, answer.kvs, answer.header.revision, left)
        if view.kind not in (None, "lock"):
            return view.info(self.name)
        state = view.state
        line = [kv for kv in answer.kvs if is_place(kv)]
        waiters = tuple(Waiter(*read_place(kv.value), left[kv.lease]) for kv in line)
        if state.holder is None:
            issued = (
                None if state.grant is None else state.floors.token_of(state.grant.mod_revision)
            )
            return LockInfo(self.name, False, None, None, None, 0, 0.0, issued, waiters)
        found, token = (
            read_holder(state.holder.value),
            state.floors.token_of(state.holder.create_revision),
        )
        since = found.since_ms / 1000
        return LockInfo(
            self.name,
            True,
            found.owner,
            found.holder,
            token,
            found.depth,
            left[state.holder.lease],
            token,
            waiters,
            since,
        )

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        give_up_at = now_seconds() + timeout_seconds
        key, revision = self.holders(timeout_seconds).key_of(token)
        return self._delete_made_at(revision, key, give_up_at - now_seconds())

    def _delete_made_at(self, revision: int, key: bytes, timeout_seconds: float) -> bool:
        """Delete a key that was made at this revision. Return False if it was gone already.

        A key that was made later stays, so a late copy of the request does no harm. If the key is a
        holder's, its mark stays too, by which the next holder knows that the hold was abandoned.
        """
        request = messages().TxnRequest(compare=[created_at(revision, key)], success=[delete(key)])
        answer, sent = self.cluster.connections.call_counted(TXN, request, timeout_seconds)
        return answer.succeeded or sent > 1

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        give_up_at = now_seconds() + timeout_seconds
        known, key, call = messages(), self.keys.floor, self.cluster.connections.call
        while True:
            answer = call(RANGE, known.RangeRequest(key=key), give_up_at - now_seconds())
            floors = FloorHistory.read(answer.kvs[0] if answer.kvs else None)
            if floors.token_of(answer.header.revision + 1) > token:
                return
            value = floors.raised_by(token - answer.header.revision)
            request = known.TxnRequest(
                compare=[modified_at(floors.since, key)], success=[put(key, value)]
            )
            if call(TXN, request, give_up_at - now_seconds()).succeeded:
                return

    def holders(self, timeout_seconds: float) -> View:
        """Read the holder of the lock, or the holders of the pool, without the queue."""
        look = messages().RangeRequest(key=self.keys.floor, range_end=self.keys.queue)
        answer = self.cluster.connections.call(RANGE, look, timeout_seconds)
        return View(self.keys, answer.kvs, answer.header.revision)


def _value_of(hold: Hold, operation: int, owner: str, depth: int) -> bytes:
    """Return the value of the key of a hold. That of a pool has its permits and its share."""
    backend_state, who = claim_state_of(hold), hold.owner.holder
    if backend_state.permit:
        depth, who = hold.permits, f"{hold.claim.allocations[hold.token]} {who}"
    return holder_value(backend_state.before + operation, owner, depth, who, backend_state.asked_ms)


def release_answer(hold: Hold, answer: Any, sent: int) -> ReleaseResponse:
    """Return what the answer to a release says that was sent so often."""
    if answer.succeeded:
        return RELEASED
    # The grant writes the mark, and only a release of the hold deletes it. If the mark is still
    # there, nobody has released the hold.
    kvs = answer.responses[0].response_range.kvs
    ended = 0 if kvs and kvs[0].mod_revision == claim_state_of(hold).revision else hold.token
    return NotOurs(ended=ended, replayed=sent > 1)
