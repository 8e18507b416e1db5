"""Whose turn it is at a shared lock, and which waiters seem to be dead."""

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
"""How long a claim that has missed its turn is skipped. After that, others wait for the claim
again, because it may only have been slow.
"""


DEFER_SECONDS = 0.03
"""The time after which other claims wait for a claim that has room, because their grants may be
what keeps that claim from getting its slots.
"""


MAX_GRACES = 8
"""A waiter gets one more grace period each time that it writes its place, up to this number."""


class _Noted(NamedTuple):
    """When a waiter was first seen to have room."""

    at: float
    revision: int


_NEVER = _Noted(-SUSPICION_SECONDS, 0)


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
    """Remembers since when each waiter could have taken its permits, in order to skip dead waiters.

    A client has one instance for all its shared locks. The claimants and the watcher use it without
    a common mutex. A lost update only makes a claim wait for a dead waiter once more.
    """

    def __init__(self) -> None:
        self._since: dict[_PlaceVersion, _Noted] = {}

    def turn_of(self, view: View, claim: Waiter) -> Turn:
        """Decide whether the claim may take its permits now, given the waiters ahead of it."""
        now = now_seconds()
        held = [each.permits for each in view.holders]
        is_pending = False
        dead: set[str] = set()
        for place in view.places:
            waiter = place.waiter
            if waiter.owner == claim.owner:
                break
            client = client_id_of(waiter.owner)
            if place.is_passed or client in dead or place.kind != view.kind:
                continue
            if self._has_missed_turn(place, now):
                if self._seems_dead(view, place, claim):
                    dead.add(client)  # so that its other claims do not each cause a wait
                continue
            age = now - self._noted(place).at
            if not fits(waiter.permits, held, waiter.limit):
                if may_overtake(waiter, view.permits_older_than(place.arrival), claim.limit):
                    continue
                return Turn(False, is_pending or waiter.limit < claim.limit)
            if age >= SUSPICION_SECONDS:
                self._note(_PlaceVersion(waiter.owner, place.version), _Noted(now, view.revision))
            may_be_disturbed = waiter.permits not in (READ, 1) or place.version > 1
            is_deferred_to = may_be_disturbed and DEFER_SECONDS <= age < SUSPICION_SECONDS
            could_lose_room = waiter.limit < claim.limit  # through a grant to our claim
            if is_deferred_to or could_lose_room:
                return Turn(may_go=False, is_pending=True)
            held.append(waiter.permits)
            is_pending = True
        return Turn(fits(claim.permits, held, claim.limit), is_pending)

    def _noted(self, place: Place) -> _Noted:
        return self._since.get(_PlaceVersion(place.waiter.owner, place.version), _NEVER)

    def _has_missed_turn(self, place: Place, now: float) -> bool:
        age = now - self._noted(place).at
        return GRACE_SECONDS * min(place.version, MAX_GRACES) <= age < SUSPICION_SECONDS

    def _seems_dead(self, view: View, place: Place, claim: Waiter) -> bool:
        """Return True if the place is of another client that has been silent since its turn."""
        client = client_id_of(place.waiter.owner)
        is_ours = client == client_id_of(claim.owner)
        return not is_ours and view.last_write_of(client) <= self._noted(place).revision

    def places_of_the_dead(self, view: View, claim: Waiter) -> list[KeyValue]:
        """Return the places of the clients that seem dead, except places already passed over."""
        now = now_seconds()
        places = [each for each in view.places if not each.is_passed]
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
            if each.is_passed or self._noted(each) is not _NEVER
        }
        return [
            view.kvs[each.key]
            for each in ahead
            if each.kind == view.kind
            and each.waiter.limit >= limit
            and client_id_of(each.waiter.owner) not in suspects
        ]

    def _note(self, place: _PlaceVersion, noted: _Noted) -> None:
        self._since[place] = noted
        if len(self._since) % 1000 == 0:
            self._since = {
                known: earlier
                for known, earlier in self._since.copy().items()
                if noted.at - earlier.at < SUSPICION_SECONDS
            }
