"""Semaphores and read-write locks on etcd.

An etcd transaction cannot add up permits. A claim therefore reads the holders and the waiters, and
then takes its allocation in a transaction that checks that what the claim has read is still true.
If another client came in between, the transaction fails (a *conflict*) and the claim tries again.

Each holder has a key under ``permits/``, whose ``create_revision`` is the number of its grant.
Places, marks and tombstones are defined in the module ``keys``, and the order of waiters in
``turns``. An exclusive lock is granted only while there is no key under ``permits/``, and a shared
lock only while there is no key ``holder``. The last release leaves no key behind.
"""

from __future__ import annotations

import itertools
import time
from functools import partial
from typing import NamedTuple

from fencedlock._backends.etcd.claim_state import claim_state_of
from fencedlock._backends.etcd.claiming import Claiming
from fencedlock._backends.etcd.connections import TXN, call_under
from fencedlock._backends.etcd.keys import (
    LockKeys,
    after,
    claim_of_holder,
    holder_value,
    place_value,
    read_holder,
    read_place,
)
from fencedlock._backends.etcd.leases import MARK_SECONDS
from fencedlock._backends.etcd.message_types import Compare, KeyValue, Operation
from fencedlock._backends.etcd.messages import (
    CREATE,
    EQUAL,
    LESS,
    MAX_REWRITTEN,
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
from fencedlock._backends.etcd.turns import GRACE_SECONDS
from fencedlock._backends.etcd.view import PASSED_OVER, View
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._core.info import Holder, Waiter, grant_of
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant
from fencedlock._core.shared_locks import (
    READ,
    WRITE,
    Allocation,
    free_slots,
    is_sponsored,
    refusal,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex

MAX_CHOICES = 24
"""How many slots one transaction tries in turn. etcd allows 128 operations on all levels."""

MAX_CONFLICTS = 3
"""After this many conflicts, a claim on one permit joins the queue, so that others defer to it."""

_RWLOCK_PREFIX = b"rwlock/"
"""The prefix of readers and writers under ``permits/``, so that one condition can find them all."""

_GROUP_SIZE = 32
"""How many operations go into one nested transaction. etcd allows 128 on all levels together."""


class _Plan(NamedTuple):
    """The conditions of a transaction, and the operations that it runs if they hold."""

    conditions: list[Compare]
    writes: list[Operation]


class EtcdSharedLock:
    """Acquires the semaphore or read-write lock with one name.

    Holds are renewed and released by ``EtcdLock``, in almost the same way for all kinds of lock.

    Only ``_was_alone`` changes. The thread that receives a grant sets it, under the reentrant mutex
    ``_requesting``.
    """

    __slots__ = ("_claiming", "_keys", "_name", "_requesting", "_session", "_was_alone")

    def __init__(self, name: str, claiming: Claiming) -> None:
        self._name = name
        self._claiming = claiming
        self._keys = claiming.keys
        self._session = claiming.session
        self._requesting = make_mutex()
        """Held while a claim sends its requests. Concurrent claims of one client would only make
        each other's transactions fail.
        """
        self._was_alone = False
        """True if the last grant met no other holder or waiter. Guarded by ``_requesting``."""

    def acquire(self, claim: Claim, *, join: bool, give_up_at: float) -> ClaimResponse | None:
        """Request the claim's permits. Return None if the claim now waits in the queue."""
        self._claiming.ensure_lease(claim, give_up_at)
        retry_until = min((now_seconds() + give_up_at) / 2, now_seconds() + 2 * GRACE_SECONDS)
        request = partial(self._take_or_join, claim, join=join, give_up_at=give_up_at)
        while True:
            outcome = call_under(
                self._requesting, give_up_at - now_seconds(), "an earlier request", request
            )
            if not isinstance(outcome, View):
                return outcome
            if join:
                self._session.watcher.wait_for_shared_lock(self._keys, claim.id, outcome)
                return None
            if claim.blocking or now_seconds() >= retry_until:
                return Busy(claim.holder_id)
            # The waiters ahead either take their permits soon, or turn out to be dead.
            time.sleep(GRACE_SECONDS / 10)

    def read(self, give_up_at: float) -> View:
        """Read the current holders and waiters."""
        keys = self._keys
        request = messages().RangeRequest(key=keys.floor, range_end=keys.queue_end)
        response = self._claiming.read(request, give_up_at)
        return View(keys, response.kvs, response.header.revision)

    def _take_or_join(self, claim: Claim, *, join: bool, give_up_at: float) -> ClaimResponse | View:
        """Take the permits or a place in the queue, and retry after conflicts with other clients.

        Return the latest view if the claim has a place, or if a claim that does not join the queue
        should try again soon.
        """
        assert claim.shared is not None
        permit_request = claim.shared.request
        state = claim_state_of(claim)
        conflicts = 0
        had_turn = now_seconds() < claim.recheck_at  # the watcher has woken the claim early
        view = self._first_view(claim, give_up_at)
        while True:
            place_key = self._choose_keys(claim, view)
            if state.permit_key in view.kvs:
                return self._grant_of(claim, view, give_up_at)
            self._report_holders(claim, view)
            place = view.kvs.get(place_key)
            waiter = permit_request.waiter(claim.id, claim.owner.holder, 0.0)
            value = place_value(claim.id, f"{permit_request} {waiter.holder}")
            turn = self._session.watcher.turns.update_and_decide(view, waiter)
            # Other claims defer to a claim that has a place, and they do so for longer.
            max_conflicts = MAX_CONFLICTS if waiter.permits == 1 else 1
            needs_place = claim.blocking and conflicts >= max_conflicts
            if is_sponsored(permit_request, view.holders):
                plan = self._plan_grant(claim, waiter, view, give_up_at)
            elif turn.may_go and not needs_place:
                self._pass_over_dead_clients(waiter, view, give_up_at)
                plan = self._plan_turn(claim, waiter, view, conflicts, give_up_at)
                if place is None:
                    plan.conditions.append(_nothing_new(self._keys.queue, view))
                had_turn = view.revision > 0
                if had_turn:  # a wrong first guess does not count as a conflict
                    conflicts += 1
            elif not join:
                return view if turn.is_pending else Busy(claim.holder_id)
            elif place is not None and _is_current(place, value, state.lease.id) and not had_turn:
                state.record_place(place.create_revision, now_seconds())
                return view
            else:
                # A claim that has missed its turn writes its place again, to show that it is alive.
                plan = _Plan([], [put(place_key, value, state.lease.id)])
                conflicts = 0
                had_turn = False
            next_view = self._send(claim, plan, place_key, view, give_up_at)
            if next_view is None:
                return Gone()
            view = next_view

    def _first_view(self, claim: Claim, give_up_at: float) -> View:
        """Read the state of the lock, or guess that the lock is idle if it was idle last time.

        If the guess is wrong, the transaction fails, and its response contains the real state.
        """
        if self._was_alone and not claim_state_of(claim).place_revision:
            return View(self._keys, [], 0)
        return self.read(give_up_at)

    def _send(
        self, claim: Claim, plan: _Plan, place_key: bytes, view: View, give_up_at: float
    ) -> View | None:
        """Send the plan, and return the state after it. Return None if the claim was withdrawn."""
        keys = self._keys
        tombstone = keys.tombstone_of(claim.id)
        must_not_exist = (keys.holder, claim_state_of(claim).permit_key, tombstone)
        conditions = [
            *plan.conditions,
            *[created_at(0, key) for key in must_not_exist],
            _unchanged(place_key, view),
        ]
        reads = [get(tombstone), get(keys.floor, keys.queue_end)]
        request = messages().TxnRequest(
            compare=conditions, success=plan.writes + reads, failure=reads
        )
        response = self._claiming.send(claim, request, give_up_at)
        if response.responses[-2].response_range.kvs:
            return None
        after_plan = View(keys, response.responses[-1].response_range.kvs, response.header.revision)
        if self._session.expiries.end_if_overdue(
            after_plan.state.holder, response.header, give_up_at
        ):
            return self.read(give_up_at)
        return after_plan

    def _pass_over_dead_clients(self, waiter: Waiter, view: View, give_up_at: float) -> None:
        """Mark the places of dead clients, so that clients further back do not wait for them."""
        places = self._session.watcher.turns.places_of_the_dead(view, waiter)[:MAX_REWRITTEN]
        if places:
            request = messages().TxnRequest(
                compare=[created_at(0, self._keys.holder)],
                success=[rewrite(kv, kv.value + PASSED_OVER) for kv in places],
            )
            self._session.connections.call(TXN, request, give_up_at - now_seconds())

    def _choose_keys(self, claim: Claim, view: View) -> bytes:
        """Give the claim keys that no other claim uses, and return the key of its place.

        Processes that were restored from the same snapshot choose the same keys. Only the full id
        of the claim, which is stored in the value, shows whose key it is.
        """
        keys = self._keys
        state = claim_state_of(claim)
        prefix = keys.permits + (_RWLOCK_PREFIX if claim.kind == "rwlock" else b"")
        while True:
            state.reserve_place_number(self._session.places)
            place_key = keys.place_of(claim.id, state.place_number)
            state.use_permit_key(prefix + place_key.removeprefix(keys.queue))
            place = view.kvs.get(place_key)
            held = view.kvs.get(state.permit_key)
            is_place_ours = place is None or read_place(place.value).claim_id == claim.id
            if is_place_ours and (held is None or claim_of_holder(held.value) == claim.id):
                return place_key
            state.abandon_place_number()

    def _report_holders(self, claim: Claim, view: View) -> None:
        """Report the holders to the claim. Raises ConfigurationError for another kind of lock."""
        assert claim.shared is not None
        if view.kind is not None and view.kind != claim.kind:
            raise refusal(self._name, claim.kind, view.kind)
        claim.saw_holder(",".join(sorted({client_id_of(each.owner) for each in view.holders})))
        if view.holders:
            claim.shared.saw_limit(view.holders[-1].limit)

    def _plan_turn(
        self, claim: Claim, waiter: Waiter, view: View, conflicts: int, give_up_at: float
    ) -> _Plan:
        """Plan the grant of a claim whose turn it is. After a conflict, try several slots."""
        if not _may_choose(waiter, view):
            return self._plan_grant(claim, waiter, view, give_up_at)
        allocations = _choices(waiter, view, MAX_CHOICES if conflicts else 1)
        return self._plan_one_of(allocations, claim, view, give_up_at)

    def _plan_grant(self, claim: Claim, waiter: Waiter, view: View, give_up_at: float) -> _Plan:
        """Plan a grant that succeeds only if no conflicting holder has come since the view."""
        keys = self._keys
        reader = _reader_to_join(claim, view)
        if reader is None:
            conditions = [_nothing_new(keys.permits, view)]
        else:
            # While that reader holds the lock, no writer has come, and other readers do not matter.
            key, revision = view.key_of(grant_of(reader))
            conditions = [created_at(revision, key), _unchanged(keys.floor, view)]
        joined_token = 0 if reader is None else reader.token
        slots = free_slots(waiter.permits, view.holders)
        allocation = Allocation(joined_token, waiter.limit, slots)
        claim_state_of(claim).record_marks(_marks(keys, waiter.permits, allocation))
        return _Plan(conditions, self._writes(claim, allocation, give_up_at))

    def _plan_one_of(
        self, allocations: list[Allocation], claim: Claim, view: View, give_up_at: float
    ) -> _Plan:
        """Plan a grant of the first of these slots that is still free.

        Each grant writes the mark of its slot, and only the end of the hold deletes the mark. A
        slot that was free in the view is therefore still free if its mark is unchanged, and claims
        on different slots do not conflict.
        """
        keys = self._keys
        classes = messages()
        marks = [keys.mark_of(allocation.slots[0]) for allocation in allocations]
        claim_state_of(claim).record_marks(marks)
        otherwise: list[Operation] = []
        for allocation, mark in zip(reversed(allocations), reversed(marks), strict=True):
            writes = self._writes(claim, allocation, give_up_at)
            choice = classes.TxnRequest(
                compare=[_unchanged(mark, view)], success=writes, failure=otherwise
            )
            otherwise = [classes.RequestOp(request_txn=choice)]
        rwlock_keys = keys.permits + _RWLOCK_PREFIX
        return _Plan([created_at(0, rwlock_keys, after(rwlock_keys))], otherwise)

    def _writes(self, claim: Claim, allocation: Allocation, give_up_at: float) -> list[Operation]:
        """Return the operations that grant this allocation to the claim."""
        assert claim.shared is not None
        state = claim_state_of(claim)
        permits = claim.shared.request.permits
        holder = f"{allocation} {claim.owner.holder}"
        value = holder_value(0, claim.id, permits, holder, state.stamp())
        writes = [
            put(state.permit_key, value, state.lease.id),
            *self._claiming.place_deletion(claim, state.place_number),
        ]
        if marks := _marks(self._keys, permits, allocation):
            lease_id = self._session.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
            writes += _grouped([put(mark, claim.id.encode(), lease_id) for mark in marks])
        return writes

    def _grant_of(self, claim: Claim, view: View, give_up_at: float) -> Grant:
        """Return the grant of a claim whose key exists in the view."""
        assert claim.shared is not None
        state = claim_state_of(claim)
        floors = view.state.floors
        ours = view.kvs[state.permit_key]
        self._claiming.tie_hold(ours, state.lease, give_up_at)
        stored = read_holder(ours.value)
        allocation = Allocation.read(stored.holder.partition(" ")[0])
        claim.shared.allot(floors.token_of(ours.create_revision), allocation)
        state.record_marks(_marks(self._keys, stored.depth, allocation))
        self._was_alone = len(view.holders) == 1 and not view.places
        # A mark that was written more often than the current holders explain was never deleted.
        if allocation.slots:
            abandoned = any(view.version_of(mark) > 1 for mark in state.marks)
        else:
            writers = [each.permits for each in view.holders].count(WRITE)
            abandoned = view.version_of(self._keys.grant) > writers
        return self._claiming.granted(claim, ours.create_revision, floors, abandoned=abandoned)


def _is_current(place: KeyValue, value: bytes, lease_id: int) -> bool:
    """Return True if a stored place is what its claim would write now."""
    return place.lease == lease_id and place.value == value


def _may_choose(waiter: Waiter, view: View) -> bool:
    """Return True if the claim may take any free slot below its limit, whatever others take.

    The number of these slots is the limit, so the limit is kept without counting the holders.
    """
    highest = max([slot for each in view.holders for slot in each.slots], default=0)
    return waiter.permits == 1 and view.revision > 0 and highest < waiter.limit


def _choices(waiter: Waiter, view: View, most: int) -> list[Allocation]:
    """Return the lowest free slots, leaving enough slots for the waiters ahead of this waiter."""
    ahead = itertools.takewhile(lambda place: place.waiter.owner != waiter.owner, view.places)
    needed = sum(max(0, place.waiter.permits) for place in ahead)
    room = waiter.limit - sum(each.permits for each in view.holders) - needed
    slots = free_slots(max(1, min(room, most)), view.holders)
    return [Allocation(0, waiter.limit, (slot,)) for slot in slots]


def _reader_to_join(claim: Claim, view: View) -> Holder | None:
    """Return a reader whose token the claim can share, and which is likely to stay for a moment."""
    assert claim.shared is not None
    floors = view.state.floors
    floor = floors.token_of(floors.since)
    readers = [each for each in view.holders if each.permits == READ and each.token > floor]
    sponsors = [each for each in readers if each.owner == claim.shared.request.sponsor]
    return (sponsors or readers)[-1] if readers else None


def _marks(keys: LockKeys, permits: int, allocation: Allocation) -> list[bytes]:
    """Return the keys from which the next holder learns that this hold was not released."""
    return [keys.grant] if permits == WRITE else [keys.mark_of(slot) for slot in allocation.slots]


def mark_deletions(claim: Claim, marks: list[bytes], *, is_unused: bool = False) -> list[Operation]:
    """Return the operations that delete these marks, unless another claim has written them since.

    The owner of a grant that ``is_unused`` has not repaired what an abandoned hold left behind, so
    the marks of earlier holds stay.
    """
    classes = messages()
    operations = []
    for mark in marks:
        compare = [classes.Compare(result=EQUAL, target=VALUE, key=mark, value=claim.id.encode())]
        if is_unused:
            compare.append(classes.Compare(result=EQUAL, target=VERSION, key=mark, version=1))
        request = classes.TxnRequest(compare=compare, success=[delete(mark)])
        operations.append(classes.RequestOp(request_txn=request))
    return _grouped(operations)


def _grouped(operations: list[Operation]) -> list[Operation]:
    """Return the operations, in nested transactions if they are too many for one transaction."""
    if len(operations) <= _GROUP_SIZE:
        return operations
    classes = messages()
    starts = range(0, len(operations), _GROUP_SIZE)
    groups = [operations[start : start + _GROUP_SIZE] for start in starts]
    return [classes.RequestOp(request_txn=classes.TxnRequest(success=group)) for group in groups]


def _unchanged(key: bytes, view: View) -> Compare:
    """Return the condition that the key is as in the view, or is still missing."""
    kv = view.kvs.get(key)
    return modified_at(0 if kv is None else kv.mod_revision, key)


def _nothing_new(prefix: bytes, view: View) -> Compare:
    """Return the condition that no key with this prefix was created after the view."""
    return messages().Compare(
        result=LESS,
        target=CREATE,
        key=prefix,
        range_end=after(prefix),
        create_revision=view.revision + 1,
    )
