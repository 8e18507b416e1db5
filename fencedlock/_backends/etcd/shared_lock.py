"""A pool on etcd: a claim reads who holds and who waits, and takes its share if that is still so.

Each holder has a key under ``permits/``, whose ``create_revision`` is the number of its grant.
Places, leases and tombstones are those of a lock. A lock is granted only while there is no such
key, and a share only while there is no key ``holder``. The last release leaves no key behind.
"""

from __future__ import annotations

import itertools
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from fencedlock._backends.etcd.claim_state import claim_state_of
from fencedlock._backends.etcd.connections import RANGE, TXN, alone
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
from fencedlock._backends.etcd.turns import (
    GRACE_SECONDS,
)
from fencedlock._backends.etcd.view import (
    PASSED_OVER,
    View,
)
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._core.info import Holder, Waiter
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

if TYPE_CHECKING:
    from fencedlock._backends.etcd.lock import EtcdLock


MAX_CHOICES = 24
"""How many slots one transaction tries in turn. etcd allows 128 operations on all levels."""

MAX_CONFLICTS = 3
"""After so many conflicts, a claim on one permit takes a place, so that others defer to it."""

_OF_RWLOCK = b"rwlock/"
"""Begins the keys of readers and writers among the permits, so that one compare finds them."""

_GROUP = 32
"""How many operations go into one nested transaction. etcd allows 128 on all levels together."""


def acquire(lock: EtcdLock, claim: Claim, *, join: bool, give_up_at: float) -> ClaimResponse | None:
    """Ask for a share of the pool. Return None if the claim waits."""
    lock._state_with_lease(claim, give_up_at)
    patience_until = min((now_seconds() + give_up_at) / 2, now_seconds() + 2 * GRACE_SECONDS)
    ask = partial(_ask, lock, claim, join, give_up_at)
    while True:
        # The claims of one client would only spoil each other's compares.
        answer = alone(lock.asking, give_up_at - now_seconds(), "an earlier question", ask)
        if not isinstance(answer, View):
            return answer
        if join:
            lock.cluster.watcher.wait_in_pool(lock.keys, claim.id, answer)
            return None
        if claim.blocking or now_seconds() >= patience_until:
            return Busy(claim.holder_id)
        time.sleep(GRACE_SECONDS / 10)  # those before a try take their shares, or are dead


def _ask(lock: EtcdLock, claim: Claim, join: bool, give_up_at: float) -> ClaimResponse | View:
    """Take a share or a place. Return the view if there is a place, or a try should look again."""
    assert claim.permit_request is not None
    keys = lock.keys
    backend_state = claim_state_of(claim)
    conflicts = 0
    was_called = now_seconds() < claim.recheck_at
    # The first guess is that the pool is idle. If that is wrong, the answer has the truth.
    view = (
        View(keys, [], 0) if lock.was_alone and not backend_state.place else read(lock, give_up_at)
    )
    while True:
        place = _choose_keys(lock, claim, view)
        if backend_state.permit in view.kvs:
            return _grant_of(lock, claim, view, give_up_at)
        _meet_holders(lock, claim, view)
        placed = view.kvs.get(place)
        waiter = claim.permit_request.waiter(claim.id, claim.owner.holder, 0.0)
        value = place_value(claim.id, f"{claim.permit_request} {waiter.holder}")
        is_placed = placed is not None and (placed.lease, placed.value) == (
            backend_state.lease.id,
            value,
        )
        may_go, is_pending = lock.cluster.watcher.turns.may_go(view, waiter)
        # With a place, others defer to it, and for longer.
        needs_place = claim.blocking and conflicts >= (MAX_CONFLICTS if waiter.permits == 1 else 1)
        if is_sponsored(claim.permit_request, view.holders):
            compare, writes = _taking(lock, claim, waiter, view, give_up_at)
        elif may_go and not needs_place:
            _pass_over_the_dead(lock, waiter, view, give_up_at)
            if _may_choose(waiter, view):
                allocations = _choices(waiter, view, MAX_CHOICES if conflicts else 1)
                compare, writes = _taking_one_of(allocations, lock, claim, view, give_up_at)
            else:
                compare, writes = _taking(lock, claim, waiter, view, give_up_at)
            compare += [_nothing_new(keys.queue, view)] * (placed is None)
            was_called = view.revision > 0
            conflicts += 1 if was_called else 0  # a wrong first guess is no conflict
        elif not join:
            return view if is_pending else Busy(claim.holder_id)
        elif is_placed and not was_called:
            backend_state.place = view.kvs[place].create_revision
            backend_state.since = now_seconds()
            return view
        else:  # a claim that has missed its turn writes its place again, to show that it lives
            compare = []
            writes = [put(place, value, backend_state.lease.id)]
            conflicts = 0
            was_called = False
        tombstone = keys.tombstone_of(claim.id)
        compare += [created_at(0, key) for key in (keys.holder, backend_state.permit, tombstone)]
        compare.append(_same(place, view))
        looks = [get(tombstone), get(keys.floor, keys.queue_end)]
        request = messages().TxnRequest(compare=compare, success=writes + looks, failure=looks)
        answer = lock._ask_for(claim, request, give_up_at)
        if answer.responses[-2].response_range.kvs:
            return Gone()
        view = View(keys, answer.responses[-1].response_range.kvs, answer.header.revision)


def _pass_over_the_dead(lock: EtcdLock, waiter: Waiter, view: View, give_up_at: float) -> None:
    """Mark the places of dead clients, so that the clients further back do not wait for them."""
    places = lock.cluster.watcher.turns.places_of_the_dead(view, waiter)[:MAX_REWRITTEN]
    if places:
        request = messages().TxnRequest(
            compare=[created_at(0, lock.keys.holder)],
            success=[rewrite(kv, kv.value + PASSED_OVER) for kv in places],
        )
        lock.cluster.connections.call(TXN, request, give_up_at - now_seconds())


def _choose_keys(lock: EtcdLock, claim: Claim, view: View) -> bytes:
    """Give the claim keys that no other claim has, and return the key of its place.

    Processes that were restored from one snapshot choose the same keys. Only the whole id of the
    claim, which is in the value, tells whose a key is.
    """
    keys = lock.keys
    backend_state = claim_state_of(claim)
    assert claim.permit_request is not None
    prefix = keys.permits + (_OF_RWLOCK if claim.permit_request.kind == "rwlock" else b"")
    while True:
        backend_state.number = backend_state.number or lock.cluster.places.take()
        place = keys.place_of(claim.id, backend_state.number)
        backend_state.permit = prefix + place.removeprefix(keys.queue)
        placed = view.kvs.get(place)
        held = view.kvs.get(backend_state.permit)
        is_place_ours = placed is None or read_place(placed.value)[0] == claim.id
        if is_place_ours and (held is None or claim_of_holder(held.value) == claim.id):
            return place
        backend_state.number = 0


def _meet_holders(lock: EtcdLock, claim: Claim, view: View) -> None:
    """Tell the claim who holds. Raises ConfigurationError if the name has another kind."""
    assert claim.permit_request is not None
    if view.kind is not None and view.kind != claim.permit_request.kind:
        raise refusal(lock.name, claim.permit_request, view.kind)
    claim.saw_holder(",".join(sorted({client_id_of(each.owner) for each in view.holders})))
    if view.holders:
        claim.saw_limit(view.holders[-1].limit)


def _taking(
    lock: EtcdLock, claim: Claim, waiter: Waiter, view: View, give_up_at: float
) -> tuple[list[Any], list[Any]]:
    """Return the conditions and the writes of a grant."""
    keys = lock.keys
    backend_state = claim_state_of(claim)
    reader = _reader_to_join(claim, view)
    if reader is None:
        compare = [_nothing_new(keys.permits, view)]
    else:  # while that reader holds, no writer has come, and other readers do not matter
        key, revision = view.key_of(reader.grant)
        compare = [created_at(revision, key), _same(keys.floor, view)]
    joined = 0 if reader is None else reader.token
    share = Allocation(joined, waiter.limit, free_slots(waiter.permits, view.holders))
    backend_state.marks = _marks(keys, waiter.permits, share)
    return compare, _writes(lock, claim, share, give_up_at)


def _writes(lock: EtcdLock, claim: Claim, share: Allocation, give_up_at: float) -> list[Any]:
    """Return the operations that grant this share."""
    assert claim.permit_request is not None
    backend_state, permits = claim_state_of(claim), claim.permit_request.permits
    backend_state.asked_ms = time.time_ns() // 1_000_000
    value = holder_value(
        0, claim.id, permits, f"{share} {claim.owner.holder}", backend_state.asked_ms
    )
    writes = [
        put(backend_state.permit, value, backend_state.lease.id),
        *lock._leave(claim, backend_state.number),
    ]
    if marks := _marks(lock.keys, permits, share):
        lease_id = lock.cluster.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
        writes += _grouped([put(mark, claim.id.encode(), lease_id) for mark in marks])
    return writes


def _may_choose(waiter: Waiter, view: View) -> bool:
    """Return True if any free slot below its limit will do for a claim, whatever others take.

    There are only so many of these slots, so the limit holds without a count of the holders.
    """
    highest = max([slot for each in view.holders for slot in each.slots], default=0)
    return waiter.permits == 1 and view.revision > 0 and highest < waiter.limit


def _choices(waiter: Waiter, view: View, most: int) -> list[Allocation]:
    """Return the lowest free slots, but not those that the waiters before this one need."""
    ahead = itertools.takewhile(lambda place: place.waiter.owner != waiter.owner, view.places)
    needed = sum(max(0, place.waiter.permits) for place in ahead)
    room = waiter.limit - sum(each.permits for each in view.holders) - needed
    slots = free_slots(max(1, min(room, most)), view.holders)
    return [Allocation(0, waiter.limit, (slot,)) for slot in slots]


def _taking_one_of(
    allocations: list[Allocation], lock: EtcdLock, claim: Claim, view: View, give_up_at: float
) -> tuple[list[Any], list[Any]]:
    """Return the conditions and the writes that grant the first of these slots that is still free.

    Each grant writes the mark of its slot, and only its end deletes the mark. So nobody has a slot
    that was free in the view and whose mark is unchanged. Claims on other slots do not conflict.
    """
    keys, known = lock.keys, messages()
    marks = [keys.mark_of(share.slots[0]) for share in allocations]
    claim_state_of(claim).marks = marks
    otherwise: list[Any] = []
    for share, mark in zip(reversed(allocations), reversed(marks), strict=True):
        writes = _writes(lock, claim, share, give_up_at)
        choice = known.TxnRequest(compare=[_same(mark, view)], success=writes, failure=otherwise)
        otherwise = [known.RequestOp(request_txn=choice)]
    others = keys.permits + _OF_RWLOCK
    return [created_at(0, others, after(others))], otherwise


def _reader_to_join(claim: Claim, view: View) -> Holder | None:
    """Return a reader whose token the claim shares, and which is likely to stay for a moment."""
    assert claim.permit_request is not None
    floors = view.state.floors
    floor = floors.token_of(floors.since)
    readers = [each for each in view.holders if each.permits == READ and each.token > floor]
    sponsors = [each for each in readers if each.owner == claim.permit_request.sponsor]
    return (sponsors or readers)[-1] if readers else None


def _grant_of(lock: EtcdLock, claim: Claim, view: View, give_up_at: float) -> Grant:
    """Return the grant of a claim whose key exists."""
    backend_state = claim_state_of(claim)
    floors = view.state.floors
    ours = view.kvs[backend_state.permit]
    lock._tie(ours, backend_state.lease, give_up_at)
    found = read_holder(ours.value)
    share = Allocation.read(found.holder.partition(" ")[0])
    claim.allot(floors.token_of(ours.create_revision), share)
    backend_state.marks = _marks(lock.keys, found.depth, share)
    lock.was_alone = len(view.holders) == 1 and not view.places
    if share.slots:
        abandoned = any(
            getattr(view.kvs.get(mark), "version", 0) > 1 for mark in backend_state.marks
        )
    else:
        writers = [each.permits for each in view.holders].count(WRITE)
        abandoned = getattr(view.state.grant, "version", 0) > writers
    return lock._granted(claim, backend_state, ours.create_revision, floors, abandoned=abandoned)


def _marks(keys: LockKeys, permits: int, share: Allocation) -> list[bytes]:
    """Return the keys by which the next holder learns that this hold was not released."""
    return [keys.grant] if permits == WRITE else [keys.mark_of(slot) for slot in share.slots]


def unmark(claim: Claim, marks: list[bytes], *, is_unused: bool = False) -> list[Any]:
    """Return the operations that delete these marks, unless another claim has written them since.

    A grant that ``is_unused`` has repaired nothing, so the marks of earlier holds stay.
    """
    known = messages()
    operations = []
    for mark in marks:
        compare = [known.Compare(result=EQUAL, target=VALUE, key=mark, value=claim.id.encode())]
        if is_unused:
            compare.append(known.Compare(result=EQUAL, target=VERSION, key=mark, version=1))
        request = known.TxnRequest(compare=compare, success=[delete(mark)])
        operations.append(known.RequestOp(request_txn=request))
    return _grouped(operations)


def _grouped(operations: list[Any]) -> list[Any]:
    """Return the operations, in nested transactions if one transaction can't have so many."""
    if len(operations) <= _GROUP:
        return operations
    known = messages()
    groups = [operations[first : first + _GROUP] for first in range(0, len(operations), _GROUP)]
    return [known.RequestOp(request_txn=known.TxnRequest(success=group)) for group in groups]


def read(lock: EtcdLock, give_up_at: float) -> View:
    """Return what the pool is like now."""
    look = messages().RangeRequest(key=lock.keys.floor, range_end=lock.keys.queue_end)
    answer = lock.cluster.connections.call(RANGE, look, give_up_at - now_seconds())
    return View(lock.keys, answer.kvs, answer.header.revision)


def _same(key: bytes, view: View) -> Any:
    return modified_at(getattr(view.kvs.get(key), "mod_revision", 0), key)


def _nothing_new(prefix: bytes, view: View) -> Any:
    return messages().Compare(
        result=LESS,
        target=CREATE,
        key=prefix,
        range_end=after(prefix),
        create_revision=view.revision + 1,
    )
