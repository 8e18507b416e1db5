"""Decides whose turn it is at a semaphore or read-write lock.

Waiters should get their permits in the order of the queue, but etcd does not hand permits out: each
waiter has to notice that its permits are free, and take them itself. A waiter that was killed never
does, and its *place* (its key in the queue) remains until its lease expires. Waiting for that would
stall the lock. Each client therefore times the waiters ahead of its own claims, by its own clock. A
wrong decision affects only fairness and delay, because the transaction of a grant checks the
holders again.

A waiter *has room* if its permits fit within its limit, beside those of the holders and those
reserved for the waiters ahead of it. Its *turn* begins when this client first sees that it has
room. A claim treats each waiter ahead of it as follows:

- If the waiter has no room, the claim waits, unless :func:`may_overtake` allows otherwise.
- During the waiter's turn, its permits are reserved, and the claim may take what is left. The claim
  waits instead if its grant could hinder the waiter: because the waiter has a lower limit, or as
  described at :data:`DEFER_SECONDS`.
- After :data:`GRACE_SECONDS`, the waiter has *missed its turn* and is skipped. If its client has
  written no key since the turn began, the client seems dead, and its other waiters are skipped too.
  A claim that goes ahead flags their places as *passed over*, so that other clients skip them at
  once.
- After :data:`SUSPICION_SECONDS`, or when the waiter writes its place again, it gets a new turn.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from fencedlock._backends.etcd.message_types import (
    KeyValue,
)
from fencedlock._backends.etcd.view import (
    Place,
    View,
)
from fencedlock._core.claims import client_id_of
from fencedlock._core.info import Waiter
from fencedlock._core.shared_locks import (
    READ,
    fits,
    may_overtake,
)
from fencedlock._platform.clock import now_seconds

GRACE_SECONDS = 0.25
"""How long a waiter has to take a lock or permits that are free for it. After that, the waiter may
be dead, and the next claim may go ahead.
"""


SUSPICION_SECONDS = 10.0
"""How long after the start of a missed turn the waiter gets a new turn, because it may only have
been slow.
"""


DEFER_SECONDS = 0.03
"""How far into a waiter's turn the claims behind it stop taking the remaining permits.

The transaction of a writer, or of a claim on several permits, fails if anybody else was granted
permits since the claim read the holders. A stream of such grants could starve the waiter. The rule
also protects any waiter that has had to write its place again.
"""


MAX_GRACE_FACTOR = 8
"""A turn lasts ``GRACE_SECONDS`` times the number of writes of the place, up to this factor.

A slow waiter writes its place again after each missed turn, and so gets more time for the next.
"""


class _TurnStart(NamedTuple):
    """The local time and the revision at which a waiter was first seen to have room."""

    at: float
    revision: int


_NEVER = _TurnStart(-SUSPICION_SECONDS, 0)


class _PlaceVersion(NamedTuple):
    """Identifies one write of a place. A claim that writes its place again gets a new turn."""

    claim_id: str
    version: int


class Turn(NamedTuple):
    """Whether a claim may take its permits."""

    may_go: bool
    """True if there is room for the claim and for the waiters ahead that it must leave room for."""
    is_pending: bool
    """True if the result may change with time alone, without any event."""


class Turns:
    """Remembers when the turn of each waiter began, in order to skip dead waiters.

    A client has one instance for all its shared locks. Only :meth:`update_and_decide` changes the
    single field. Threads that send requests call that method under the mutex of one
    ``EtcdSharedLock``, and the watcher calls it under its own mutex, so calls may overlap. There is
    deliberately no common mutex: a lost update only makes a claim wait for a dead waiter once more.
    """

    def __init__(self) -> None:
        self._since: dict[_PlaceVersion, _TurnStart] = {}

    def update_and_decide(self, view: View, claim: Waiter) -> Turn:
        """Decide whether the claim may take its permits now, by the rules at the top of the module.

        This also records the start of the turn of each waiter ahead that is newly seen to have
        room.
        """
        now = now_seconds()
        held = [each.permits for each in view.holders]
        is_pending = False
        dead: set[str] = set()
        for place in view.places:
            waiter = place.waiter
            if waiter.owner == claim.owner:
                break
            client = client_id_of(waiter.owner)
            if place.is_passed_over or client in dead or place.kind != view.kind:
                continue
            if self._has_missed_turn(place, now):
                if self._seems_dead(view, place, claim):
                    dead.add(client)  # so that its other claims do not each cause a wait
                continue
            age = now - self._turn_start(place).at
            if not fits(waiter.permits, held, waiter.limit):
                if may_overtake(waiter, view.permits_older_than(place.arrival), claim.limit):
                    continue
                return Turn(may_go=False, is_pending=is_pending or waiter.limit < claim.limit)
            if age >= SUSPICION_SECONDS:
                self._record_start(
                    _PlaceVersion(waiter.owner, place.version), _TurnStart(now, view.revision)
                )
            is_prone_to_conflicts = waiter.permits not in (READ, 1) or place.version > 1
            is_deferred_to = is_prone_to_conflicts and DEFER_SECONDS <= age < SUSPICION_SECONDS
            could_lose_room = waiter.limit < claim.limit  # through a grant to our claim
            if is_deferred_to or could_lose_room:
                return Turn(may_go=False, is_pending=True)
            held.append(waiter.permits)
            is_pending = True
        return Turn(fits(claim.permits, held, claim.limit), is_pending)

    def _turn_start(self, place: Place) -> _TurnStart:
        return self._since.get(_PlaceVersion(place.waiter.owner, place.version), _NEVER)

    def _has_missed_turn(self, place: Place, now: float) -> bool:
        age = now - self._turn_start(place).at
        return GRACE_SECONDS * min(place.version, MAX_GRACE_FACTOR) <= age < SUSPICION_SECONDS

    def _seems_dead(self, view: View, place: Place, claim: Waiter) -> bool:
        """Return True if the place is of another client, with no write since the turn began."""
        client = client_id_of(place.waiter.owner)
        is_ours = client == client_id_of(claim.owner)
        return not is_ours and view.last_write_of(client) <= self._turn_start(place).revision

    def places_of_the_dead(self, view: View, claim: Waiter) -> list[KeyValue]:
        """Return the places of the clients that seem dead, except places already passed over."""
        now = now_seconds()
        places = [each for each in view.places if not each.is_passed_over]
        dead = {
            client_id_of(each.waiter.owner)
            for each in places
            if self._has_missed_turn(each, now) and self._seems_dead(view, each, claim)
        }
        return [view.kvs[each.key] for each in places if client_id_of(each.waiter.owner) in dead]

    def places_that_block(self, view: View, claim_ids: Iterable[str]) -> list[KeyValue]:
        """Return the places ahead of our claims that none of our claims may overtake.

        Clients that were seen to have room and are still waiting are left out, because they may be
        dead.
        """
        clients = set(map(client_id_of, claim_ids))  # each event loop has its own client id
        ours = [each for each in view.places if client_id_of(each.waiter.owner) in clients]
        if not ours or {each.kind for each in ours} != {view.kind}:
            return []
        limit = max([each.waiter.limit for each in ours])
        ahead = view.places[: view.places.index(ours[0])]
        suspects = {
            client_id_of(each.waiter.owner)
            for each in ahead
            if each.is_passed_over or self._turn_start(each) is not _NEVER
        }
        return [
            view.kvs[each.key]
            for each in ahead
            if each.kind == view.kind
            and each.waiter.limit >= limit
            and client_id_of(each.waiter.owner) not in suspects
        ]

    def _record_start(self, place: _PlaceVersion, start: _TurnStart) -> None:
        self._since[place] = start
        if len(self._since) % 1000 == 0:
            self._since = {
                known: earlier
                for known, earlier in self._since.copy().items()
                if start.at - earlier.at < SUSPICION_SECONDS
            }
