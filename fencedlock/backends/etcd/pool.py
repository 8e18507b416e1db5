"""A pool on etcd: a claim reads who holds and who waits, and takes its share if that is still so.

Each holder has a key under ``permits/``, whose ``create_revision`` is its token. Places, leases and
tombstones are those of a lock. The key ``holder`` has the terms of the pool, so no lock of the same
name is granted.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from fencedlock.backends.etcd.connections import RANGE, TXN, LeaseGoneError
from fencedlock.backends.etcd.leases import MARK_SECONDS, TOMBSTONE_SECONDS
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
from fencedlock.core.backend import Busy, ClaimAnswer, Gone, Holder, LockInfo, Waiter
from fencedlock.core.claims import Claim
from fencedlock.core.pools import (
    KINDS,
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


class View:
    """The keys of a pool at one revision. ``left`` maps leases to their remaining seconds."""

    def __init__(
        self, keys: LockKeys, kvs: Iterable[Any], revision: int, left: Mapping[int, float] = {}
    ) -> None:
        self.kvs: dict[bytes, Any] = {kv.key: kv for kv in kvs}
        self.revision: int = revision
        self.state: LockState = LockState(self.kvs.values(), keys)
        self.holders: list[Holder] = []
        self.queue: list[tuple[Waiter, int]] = []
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
                    self.queue.append((Waiter(owner, who, seconds), int(number)))
                elif self.terms is None:
                    self.terms = Terms("lock", 0, frozenset())

    def info(self, name: str) -> LockInfo:
        """Return the state for users."""
        assert self.terms is not None
        waiters = [waiter for waiter, _ in self.queue]
        return info_of(name, self.terms.kind, self.terms.limit, self.holders, waiters)


class Turns:
    """Remembers since when waiters could have taken their shares, to pass over dead ones."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def may_go(self, view: View, claim_id: str, permits: int, limit: int) -> tuple[bool, bool]:
        """Return whether there is room for a claim and all before it, and whether time may help."""
        now, beside, is_pending = now_seconds(), [each.permits for each in view.holders], False
        for waiter, wanted in view.queue:
            if waiter.owner == claim_id:
                break
            since = self._since.get(waiter.owner, -SUSPICION_SECONDS)
            if GRACE_SECONDS <= now - since < SUSPICION_SECONDS:
                continue
            if not fits(wanted, beside, limit):
                return False, is_pending
            if now - since >= SUSPICION_SECONDS:
                self._note(waiter.owner, now)
            beside, is_pending = [*beside, wanted], True
        return fits(permits, beside, limit), is_pending

    def _note(self, claim_id: str, now: float) -> None:
        self._since[claim_id] = now
        if len(self._since) % 1000 == 0:
            known = self._since.copy().items()
            self._since = {each: at for each, at in known if now - at < SUSPICION_SECONDS}


def acquire(lock: EtcdLock, claim: Claim, *, join: bool, give_up_at: float) -> ClaimAnswer | None:  # noqa: PLR0915
    """Ask for a share of the pool. Return None if the claim waits."""
    assert claim.demand is not None
    cluster, keys, permits = lock.cluster, lock.keys, claim.demand.permits
    shared_id = cluster.leases.shared_id(MARK_SECONDS, give_up_at - now_seconds())
    ticket = lock._ticket_with_lease(claim, give_up_at)
    ticket.number = ticket.number or cluster.places.take()
    place = keys.place_of(claim.id, ticket.number)
    ticket.permit = keys.permits + place.removeprefix(keys.queue)
    # The first guess is that the pool is idle. If that is wrong, the answer has the truth.
    view = lock.idle if lock.idle and not ticket.place else read(lock, give_up_at)
    patience_until = (now_seconds() + give_up_at) / 2
    while True:
        terms = view.terms or Terms.first(claim.demand)
        ours = view.kvs.get(ticket.permit)
        if ours is not None:
            lock._tie(ours, ticket.lease, give_up_at)
            token = view.state.floors.token_of(ours.create_revision)
            claim.shares = {token: Share.read(read_holder(ours.value).holder.partition(" ")[0])}
            # Each writer writes the mark, and its release deletes it.
            writers = [each.permits for each in view.holders].count(WRITE)
            abandoned = getattr(view.state.grant, "version", 0) > writers
            lock.idle = (
                View(keys, [view.state.holder], 0)
                if len(view.holders) == 1 and not view.queue
                else None
            )
            return lock._granted(
                claim, ticket, ours.create_revision, view.state.floors, abandoned=abandoned
            )
        may_go, is_pending = cluster.inbox.turns.may_go(view, claim.id, permits, terms.limit)
        if not view.revision and not (may_go and terms == Terms.first(claim.demand)):
            view = read(lock, give_up_at)
            continue
        terms.check(lock.name, claim.demand)
        compare = [_same_terms(keys, view), created_at(0, keys.tombstone_of(claim.id))]
        if may_go or reads_own(claim.id, permits, view.holders):
            compare += [_nothing_new(keys.permits, view)]
            compare += [] if place in view.kvs else [_nothing_new(keys.queue, view)]
            ticket.asked_ms = time.time_ns() // 1_000_000
            who = f"{share_of(permits, view.holders)} {claim.owner.holder}"
            value = holder_value(0, claim.id, permits, who, ticket.asked_ms)
            writes = [
                put(ticket.permit, value, ticket.lease.id),
                *lock._leave(claim, ticket.number),
            ]
            writes += [put(keys.grant, b"", shared_id)] if permits == WRITE else []
        elif not join:
            if claim.patient or not is_pending or now_seconds() >= patience_until:
                return Busy()
            time.sleep(GRACE_SECONDS / 10)  # those before it take their shares, or are dead
            patience_until = min(patience_until, now_seconds() + 2 * GRACE_SECONDS)
            view = read(lock, give_up_at)
            continue
        elif place in view.kvs and view.kvs[place].lease == ticket.lease.id:
            ticket.place, ticket.since = view.kvs[place].create_revision, now_seconds()
            cluster.inbox.wait_in_pool(keys, claim.id)
            return None
        else:
            compare += [created_at(0, ticket.permit)]
            value = place_value(claim.id, f"{permits} {claim.owner.holder}")
            writes = [put(place, value, ticket.lease.id)]
        if getattr(view.state.holder, "lease", 0) != shared_id:
            writes.append(_put_terms(keys, terms, shared_id))
        looks = [get(keys.tombstone_of(claim.id)), get(keys.floor, keys.queue_end)]
        request = messages().TxnRequest(compare=compare, success=writes + looks, failure=looks)
        answer = lock._ask_for(claim, request, give_up_at)
        if answer.responses[-2].response_range.kvs:
            return Gone()
        view = View(keys, answer.responses[-1].response_range.kvs, answer.header.revision)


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
            compare=[_same_terms(keys, view)],
            success=[
                _put_terms(keys, terms, leases.shared_id(MARK_SECONDS, left)),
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


def _same_terms(keys: LockKeys, view: View) -> Any:
    return modified_at(getattr(view.state.holder, "mod_revision", 0), keys.holder)


def _nothing_new(prefix: bytes, view: View) -> Any:
    return messages().Compare(
        result=LESS,
        target=CREATE,
        key=prefix,
        range_end=after(prefix),
        create_revision=view.revision + 1,
    )


def _put_terms(keys: LockKeys, terms: Terms, lease_id: int) -> Any:
    values = " ".join(map(str, sorted(terms.values)))
    return put(keys.holder, holder_value(0, terms.kind, terms.limit, values, 0), lease_id)
