"""A pool on etcd: a claim reads who holds and who waits, and takes its share if that is still so.

Each holder has a key under ``permits/``, whose ``create_revision`` is its token. Places, leases and
tombstones are those of a lock. The key ``holder`` has the terms of the pool, so no lock of the same
name is granted. It has no lease, because a holder may outlast any.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from fencedlock.backends.etcd.connections import RANGE, TXN, LeaseGoneError, alone
from fencedlock.backends.etcd.leases import TOMBSTONE_SECONDS, ticket_of
from fencedlock.backends.etcd.messages import (
    CREATE,
    LESS,
    LockKeys,
    LockState,
    after,
    created_at,
    get,
    holder_value,
    messages,
    modified_at,
    place_value,
    put,
    read_holder,
    read_place,
)
from fencedlock.clock import now_seconds
from fencedlock.core.backend import Busy, ClaimAnswer, Gone, Grant, Holder, LockInfo, Waiter
from fencedlock.core.claims import Claim
from fencedlock.core.pools import (
    KINDS,
    READ,
    WRITE,
    Share,
    Terms,
    fits,
    info_of,
    reads_own,
    share_of,
)

if TYPE_CHECKING:
    from fencedlock.backends.etcd.lock import EtcdLock

GRACE_SECONDS = 0.25
"""How long a waiter has to take what is free for it. After that it may be dead, and the next claim
may take it.
"""

SUSPICION_SECONDS = 10.0
"""How long nobody waits again for a claim that has let its turn pass. It may live, and have been
slow.
"""

DEFER_SECONDS = 0.03
"""The time after which others wait for a claim that has room, because their grants may be what
keeps it from getting its slots.
"""

MAX_GRACES = 8


class View:
    """The keys of a pool at one revision. ``left`` maps leases to their remaining seconds."""

    def __init__(
        self, keys: LockKeys, kvs: Iterable[Any], revision: int, left: Mapping[int, float] = {}
    ) -> None:
        self.kvs: dict[bytes, Any] = {kv.key: kv for kv in kvs}
        self.revision: int = revision
        self.state: LockState = LockState(self.kvs.values(), keys)
        self.holders: list[Holder] = []
        self.queue: list[tuple[Waiter, int, int]] = []
        """The waiters, with their permits and how often they have written their places."""
        self.terms: Terms | None = None
        if self.state.holder is not None:
            found = read_holder(self.state.holder.value)
            self.terms = Terms("lock", 0, frozenset())
            if found.owner not in KINDS:
                return
            self.terms = Terms(found.owner, found.depth, frozenset(map(int, found.holder.split())))
        for kv in sorted(self.kvs.values(), key=lambda kv: kv.create_revision):
            seconds = left.get(kv.lease, 0.0)
            if kv.key.startswith(keys.permits):
                _, owner, permits, text, since_ms = read_holder(kv.value)
                share, _, who = text.partition(" ")
                token = self.state.floors.token_of(kv.create_revision)
                slots = Share.read(share).slots[:permits]
                self.holders += [
                    Holder(owner, who, token, seconds, since_ms / 1000, permits, slots)
                ]
            elif kv.key.startswith(keys.queue):
                owner, text = read_place(kv.value)
                number, blank, who = text.partition(" ")
                if blank:
                    self.queue.append((Waiter(owner, who, seconds), int(number), kv.version))
                elif self.terms is None:
                    self.terms = Terms("lock", 0, frozenset())

    def info(self, name: str) -> LockInfo:
        """Return the state for users."""
        assert self.terms is not None
        waiters = [waiter for waiter, *_ in self.queue]
        return info_of(name, self.terms.kind, self.terms.limit, self.holders, waiters)


class Turns:
    """Remembers since when waiters could have taken their shares, to pass over dead ones."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, int], float] = {}

    def may_go(self, view: View, claim_id: str, permits: int, limit: int) -> tuple[bool, bool]:
        """Return whether there is room for a claim and all before it, and whether time may help."""
        now, beside, is_pending = now_seconds(), [each.permits for each in view.holders], False
        for waiter, wanted, version in view.queue:
            if waiter.owner == claim_id:
                break
            age = now - self._since.get((waiter.owner, version), -SUSPICION_SECONDS)
            if GRACE_SECONDS * min(version, MAX_GRACES) <= age < SUSPICION_SECONDS:
                continue
            if not fits(wanted, beside, limit):
                return False, is_pending
            if age >= SUSPICION_SECONDS:
                self._note((waiter.owner, version), now)
            elif age >= DEFER_SECONDS and wanted != READ:
                return False, True
            beside, is_pending = [*beside, wanted], True
        return fits(permits, beside, limit), is_pending

    def _note(self, place: tuple[str, int], now: float) -> None:
        self._since[place] = now
        if len(self._since) % 1000 == 0:
            known = self._since.copy().items()
            self._since = {each: at for each, at in known if now - at < SUSPICION_SECONDS}


def acquire(lock: EtcdLock, claim: Claim, *, join: bool, give_up_at: float) -> ClaimAnswer | None:
    """Ask for a share of the pool. Return None if the claim waits."""
    ticket = lock._ticket_with_lease(claim, give_up_at)
    ticket.number = ticket.number or lock.cluster.places.take()
    place = lock.keys.place_of(claim.id, ticket.number)
    ticket.permit = lock.keys.permits + place.removeprefix(lock.keys.queue)
    patience_until = min((now_seconds() + give_up_at) / 2, now_seconds() + 2 * GRACE_SECONDS)
    ask = partial(_ask, lock, claim, place, join, give_up_at)
    while True:
        # The claims of one client would only spoil each other's compares.
        answer = alone(lock.asking, give_up_at - now_seconds(), "an earlier question", ask)
        if answer is None and join:
            lock.cluster.inbox.wait_in_pool(lock.keys, claim.id)
        if answer is not None or join:
            return answer
        if claim.patient or now_seconds() >= patience_until:
            return Busy()
        time.sleep(GRACE_SECONDS / 10)  # those before a try take their shares, or are dead


def _ask(
    lock: EtcdLock, claim: Claim, place: bytes, join: bool, give_up_at: float
) -> ClaimAnswer | None:
    """Take a share or a place. Return None if there is a place, or if a try should look again."""
    assert claim.demand is not None
    keys, ticket, permits, has_failed = lock.keys, ticket_of(claim), claim.demand.permits, False
    was_called = now_seconds() < claim.recheck_at
    # The first guess is that the pool is idle. If that is wrong, the answer has the truth.
    view = lock.idle if lock.idle and not ticket.place else read(lock, give_up_at)
    while ticket.permit not in view.kvs:
        terms, placed = view.terms or Terms.first(claim.demand), view.kvs.get(place)
        may_go, is_pending = lock.cluster.inbox.turns.may_go(view, claim.id, permits, terms.limit)
        if not view.revision and not (may_go and terms == Terms.first(claim.demand)):
            view = read(lock, give_up_at)
            continue
        terms.check(lock.name, claim.demand)
        needs_place = has_failed and claim.patient  # so that others defer to it, and for longer
        if (may_go and not needs_place) or reads_own(claim.id, permits, view.holders):
            compare, writes = _taking(lock, claim, view)
            compare += [_nothing_new(keys.queue, view)] * (placed is None)
            has_failed = was_called = view.revision > 0
        elif not join:
            return None if is_pending else Busy()
        elif placed is not None and placed.lease == ticket.lease.id and not was_called:
            ticket.place, ticket.since = placed.create_revision, now_seconds()
            return None
        else:  # a claim that has missed its turn writes its place again, to show that it lives
            value = place_value(claim.id, f"{permits} {claim.owner.holder}")
            compare, writes = [created_at(0, ticket.permit)], [put(place, value, ticket.lease.id)]
            has_failed = was_called = False
        tombstone = keys.tombstone_of(claim.id)
        compare += [_same(keys.holder, view), created_at(0, tombstone)]
        writes += [_put_terms(keys, terms)] * (view.terms is None)
        looks = [get(tombstone), get(keys.floor, keys.queue_end)]
        request = messages().TxnRequest(compare=compare, success=writes + looks, failure=looks)
        answer = lock._ask_for(claim, request, give_up_at)
        if answer.responses[-2].response_range.kvs:
            return Gone()
        view = View(keys, answer.responses[-1].response_range.kvs, answer.header.revision)
    return _grant_of(lock, claim, view, give_up_at)


def _taking(lock: EtcdLock, claim: Claim, view: View) -> tuple[list[Any], list[Any]]:
    """Return the conditions and the writes of a grant."""
    assert claim.demand is not None
    keys, ticket, permits = lock.keys, ticket_of(claim), claim.demand.permits
    ticket.asked_ms = time.time_ns() // 1_000_000
    who = f"{share_of(permits, view.holders)} {claim.owner.holder}"
    value = holder_value(0, claim.id, permits, who, ticket.asked_ms)
    writes = [put(ticket.permit, value, ticket.lease.id), *lock._leave(claim, ticket.number)]
    if permits == WRITE:  # the mark stays until a writer releases
        writes.append(put(keys.grant))
    if permits == READ:  # other readers do not matter
        return [_same(keys.grant, view), created_at(0, ticket.permit)], writes
    return [_nothing_new(keys.permits, view)], writes


def _grant_of(lock: EtcdLock, claim: Claim, view: View, give_up_at: float) -> Grant:
    """Return the grant of a claim whose key exists."""
    ticket, floors = ticket_of(claim), view.state.floors
    ours = view.kvs[ticket.permit]
    lock._tie(ours, ticket.lease, give_up_at)
    slots = Share.read(read_holder(ours.value).holder.partition(" ")[0]).slots
    # Not the floor that it has written: holders may have come and gone since it read.
    claim.shares = {floors.token_of(ours.create_revision): Share(view.holders[0].token, slots)}
    is_alone = len(view.holders) == 1 and not view.queue
    lock.idle = View(lock.keys, [view.state.holder], 0) if is_alone else None
    writers = [each.permits for each in view.holders].count(WRITE)
    abandoned = getattr(view.state.grant, "version", 0) > writers
    return lock._granted(claim, ticket, ours.create_revision, floors, abandoned=abandoned)


def set_limit(lock: EtcdLock, claim: Claim, adds: bool, give_up_at: float) -> None:
    """Change the limit once, also if an answer is lost: the change leaves a tombstone."""
    assert claim.demand is not None
    keys, leases, done = lock.keys, lock.cluster.leases, lock.keys.tombstone_of(claim.id)
    while True:
        view, left = read(lock, give_up_at), give_up_at - now_seconds()
        terms = (view.terms or Terms.first(claim.demand)).changed(
            lock.name, claim.demand, adds=adds
        )
        request = messages().TxnRequest(
            compare=[_same(keys.holder, view)],
            success=[
                _put_terms(keys, terms),
                put(done, b"", leases.shared_id(TOMBSTONE_SECONDS, left)),
            ],
            failure=[get(done)],
        )
        try:
            answer = lock.cluster.connections.call(TXN, request, left)
        except LeaseGoneError:
            leases.forget_shared()
            continue
        if answer.succeeded or answer.responses[0].response_range.kvs:
            return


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


def _put_terms(keys: LockKeys, terms: Terms) -> Any:
    values = " ".join(map(str, sorted(terms.values)))
    return put(keys.holder, holder_value(0, terms.kind, terms.limit, values, 0))
