"""What a client knows about the queue of a lock, and when its claims should send a request.

etcd does not hand a released lock to the next waiter. That waiter has to request it, and requests
by the other waiters would only fail. Each client therefore keeps a copy of the queue, updated by
the watcher's events, and wakes one of its claims only when that claim is likely to succeed.

A *place* is a claim's key in the queue. A claim's *turn* begins when the lock is free and no claim
ahead is still being waited for. A claim that does not take the lock within ``GRACE_SECONDS`` has
*missed its turn*, and the claims behind it may *pass it over*: take the lock ahead of it. The
module ``turns`` has the rules for shared locks.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from fencedlock._backends.etcd.keys import LockKeys
from fencedlock._backends.etcd.message_types import (
    KeyValue,
)
from fencedlock._backends.etcd.turns import GRACE_SECONDS, SUSPICION_SECONDS, Turns
from fencedlock._backends.etcd.view import View
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._core.info import Waiter
from fencedlock._core.shared_locks import fits, kind_of
from fencedlock._platform.clock import now_seconds

_MAX_DEPARTURES = 64
"""How many departures are remembered, because a response may be older than the latest events."""


class NextStep(NamedTuple):
    """What a client should do next about one queue."""

    claim_id: str | None
    """The claim that should send a request now, if any."""
    due: float | None
    """The local time at which to decide again. None if only an event can change the decision."""


_NOTHING = NextStep(None, None)


class _Departure(NamedTuple):
    """A claim has left the queue at this revision."""

    revision: int
    claim_id: str


class _Placement(NamedTuple):
    """The arguments of a call of :meth:`LockQueue.placed`."""

    claim_id: str
    revision: int
    ahead: Iterable[str]
    are_all: bool


class LockQueue:
    """The holder and the queue of one exclusive lock at a revision.

    The server decides who gets the lock. This class only decides when a request is worth sending.

    No event reports that a claim has joined the queue, because each such event would wake all other
    waiters. Instead, a claim that takes a place reads which claims are ahead of it.

    No event reports that a waiting process was killed either, because its place lives as long as
    its lease. A claim that misses its turn is therefore suspected of being dead. It keeps its
    place, but for a while the other claims do not wait for it again.

    The class does no I/O and has no mutex. The watcher calls all methods under its own mutex.
    """

    def __init__(self) -> None:
        self.revision: int = 0
        """The revision up to which all events have been applied, or 0 while nothing is known."""
        self._places: dict[str, None] = {}
        """The ids of the claims, in the order of the queue. The dict is used as an ordered set."""
        self._places_at = 0
        """The revision at which the places were read. Since then, places were only removed."""
        self._are_all = True
        """False if further claims, besides the known claims, are ahead of our claims."""
        self._early: _Placement | None = None
        """The latest call of :meth:`placed` that came while nothing was known."""
        self._departures: deque[_Departure] = deque(maxlen=_MAX_DEPARTURES)
        """The claims that have left the queue most recently."""
        self._suspects: dict[str, float] = {}
        """Maps each claim that has missed a turn to the local time until which it is skipped."""
        self._suspect_clients: dict[str, float] = {}
        """Maps each client that has shown no sign of life since one of its claims missed a turn to
        the local time until which all its claims are skipped.
        """
        self._heard_of: set[str] = set()
        """The claims in the last call of :meth:`were_passed_over`."""
        self._now = 0.0
        """The latest local time that a caller has passed in."""
        self._ours: set[str] = set()
        """The claims of this client that wait."""
        self._free_since: float | None = None
        """The local time at which the current turn began, or None while the lock is held."""
        self._woken = ""
        """The claim that was woken to request the free lock. It is woken again if nothing has
        happened for a while.
        """
        self._woken_at = 0.0

    # --- what the server says

    def read(self, revision: int, *, held: bool, claim_ids: Iterable[str], now: float) -> None:
        """Replace the holder and the ordered queue with what was read at this revision."""
        self.revision = revision
        self._departures.clear()
        self._set_places(revision, claim_ids)
        self._woken = ""
        # The time that a claim has for taking the lock counts only from when this client sees that
        # the lock is free.
        self._free_since = None if held else now
        if self._early is not None:
            early = self._early
            self._early = None
            self.placed(early.claim_id, early.revision, early.ahead, are_all=early.are_all)

    def applied_up_to(self, revision: int) -> None:
        """Record that all events up to this revision have been applied."""
        self.revision = max(self.revision, revision)

    def placed(self, claim_id: str, revision: int, ahead: Iterable[str], *, are_all: bool) -> bool:
        """Record that a claim of this client was behind the claims ``ahead`` at this revision.

        ``are_all`` is False if further claims were ahead of it too. The claims ahead may include
        other claims of this client.

        Return False if too much has happened since that revision. The caller must then read
        everything again.
        """
        if not self.revision:
            if self._early is None or revision > self._early.revision:
                self._early = _Placement(claim_id, revision, ahead, are_all)
        elif revision > self._places_at:
            if len(self._departures) == _MAX_DEPARTURES and self._departures[0].revision > revision:
                return False
            places = dict.fromkeys(ahead)
            if not are_all:
                places.update(dict.fromkeys(other for other in self._places if other in self._ours))
            places.setdefault(claim_id)
            gone = {each.claim_id for each in self._departures if each.revision > revision}
            self._set_places(
                revision, (other for other in places if other not in gone), are_all=are_all
            )
        return True

    def _set_places(self, revision: int, claim_ids: Iterable[str], *, are_all: bool = True) -> None:
        self._places = dict.fromkeys(claim_ids)
        self._places_at = revision
        self._are_all = are_all
        self._suspects = {
            claim_id: until
            for claim_id, until in self._suspects.items()
            if claim_id in self._places
        }

    def _suspect(self, claim_ids: Iterable[str]) -> None:
        for claim_id in claim_ids:
            if claim_id not in self._suspects and claim_id not in self._ours:
                self._suspect_clients.setdefault(
                    client_id_of(claim_id), self._now + SUSPICION_SECONDS
                )
            self._suspects.setdefault(claim_id, self._now + SUSPICION_SECONDS)

    def were_passed_over(self, claim_ids: list[str], now: float) -> None:
        """Suspect the claims that another client has passed over, but each claim only once."""
        if self.revision:
            for claim_id in set(claim_ids) - self._heard_of - self._ours:
                if self._free_since is not None and not self._is_suspect(claim_id):
                    self._free_since = now  # the turn of the next claim begins now
                self._suspects.setdefault(claim_id, now + SUSPICION_SECONDS)
            self._heard_of = set(claim_ids)

    def _is_suspect(self, claim_id: str) -> bool:
        """Return True if the claim, or another claim of its client, has missed a turn.

        A dead client therefore causes only one wait, however many claims it has.
        """
        return claim_id in self._suspects or client_id_of(claim_id) in self._suspect_clients

    def ahead_of(self, claim_ids: set[str]) -> list[str]:
        """Return the claims ahead of the first of these claims, or all if none has a place."""
        return list(itertools.takewhile(lambda each: each not in claim_ids, self._places))

    def suspects_ahead_of(self, claim_id: str) -> list[str]:
        """Return the claims ahead of this claim that have missed a turn, if the lock is free."""
        if not self.revision or self._free_since is None:
            return []
        return [each for each in self.ahead_of({claim_id}) if self._is_suspect(each)]

    def living_ahead(self) -> list[str]:
        """Return the unsuspected claims ahead of our first claim, if its place is known."""
        ahead = self.ahead_of(self._ours)
        if len(ahead) == len(self._places):
            return []
        return [each for each in ahead if not self._is_suspect(each)]

    def forget(self) -> None:
        """Distrust the state until the next :meth:`read`, because events may have been missed."""
        self.revision = 0
        self._suspect_clients = {}  # their signs of life may be among the missed events

    def held_by(self, claim_id: str, revision: int) -> None:
        """Record a grant to this claim. The claims ahead of it in the queue were passed over."""
        self._free_since = None
        self._woken = ""
        if claim_id in self._places:
            self._suspect(itertools.takewhile(lambda ahead: ahead != claim_id, self._places))
        self.left(claim_id, revision)

    def freed(self, now: float) -> None:
        """Record that the hold has ended."""
        self._free_since = now
        self._woken = ""
        self._now = now
        for claim_id in [each for each, until in self._suspects.items() if until <= now]:
            del self._suspects[claim_id]  # the claim may only have been slow, so wait for it again
        if self._suspect_clients:
            self._suspect_clients = {
                client: until for client, until in self._suspect_clients.items() if until > now
            }

    def left(self, claim_id: str, revision: int) -> None:
        """Record that a claim has no place any more."""
        self._departures.append(_Departure(revision, claim_id))
        self._places.pop(claim_id, None)
        self._suspects.pop(claim_id, None)
        self._suspect_clients.pop(client_id_of(claim_id), None)
        if self._woken == claim_id:
            self._woken = ""

    # --- our own waiters

    @property
    def is_awaited(self) -> bool:
        """True while at least one claim of this client waits."""
        return bool(self._ours)

    @property
    def ours(self) -> frozenset[str]:
        """The claims of this client that wait."""
        return frozenset(self._ours)

    def has_room_beside(self, holders: View) -> bool:
        """Return True if one of our claims might be granted while these holders remain."""
        return holders.kind != "lock"

    def has_changed_its_request(self, claim: Claim) -> bool:  # noqa: ARG002 - for the subclass
        """Return True if the claim now requests something other than what its place says."""
        return False

    def wait(self, claim_id: str) -> None:
        """Record that a claim of this client waits."""
        self._ours.add(claim_id)

    def heard_of_hold(self, revision: int) -> None:
        """Record that a hold began at this revision, whose event may not have arrived yet."""
        if revision > self.revision:
            self._free_since = None

    def give_up(self, claim_id: str) -> None:
        """Record that a claim of this client does not wait any more."""
        self._ours.discard(claim_id)

    def may_pass_over(self, claim_id: str) -> bool:
        """Return True if there are claims ahead of this claim, and all have missed a turn."""
        if not self.revision or not self._are_all or claim_id not in self._places:
            return False
        for position, ahead in enumerate(self._places):
            if ahead == claim_id:
                return position > 0
            if not self._is_suspect(ahead):
                return False
        return False

    def next(self, now: float) -> NextStep:
        """Return which of our claims should request the lock now, and when to decide again.

        The caller must also call this method after each event.
        """
        self._now = now
        if self._free_since is None or not self.revision or not self._ours:
            return _NOTHING
        ahead: list[str] = []
        # The clients whose turn it may be. All claims of a dead client together cost one wait.
        clients: set[str] = set()
        for claim_id in self._places:
            if claim_id in self._ours:
                if len(clients) > 2:
                    return self._give_up_on_first(ahead, claim_id, now)
                due = self._free_since + GRACE_SECONDS * len(clients)
                if now < due:
                    return NextStep(None, due)
                if not all(map(self._is_suspect, ahead)):
                    self._suspect(ahead)
                    self._free_since = now  # the turn of the claims behind them begins now
                if self._woken == claim_id and now < self._woken_at + GRACE_SECONDS:
                    return NextStep(None, self._woken_at + GRACE_SECONDS)
                self._woken = claim_id
                self._woken_at = now
                return NextStep(claim_id, now + GRACE_SECONDS)
            ahead.append(claim_id)
            if not self._is_suspect(claim_id):
                clients.add(client_id_of(claim_id))
        return _NOTHING

    def _give_up_on_first(self, ahead: list[str], ours: str, now: float) -> NextStep:
        """Suspect the clients ahead one at a time, and have our claim rewrite their places.

        One of those clients may be alive but watching only markers, behind dead clients. The
        rewritten places notify it that its turn has come.
        """
        assert self._free_since is not None
        if now < self._free_since + GRACE_SECONDS:
            return NextStep(None, self._free_since + GRACE_SECONDS)
        waited_for = [each for each in ahead if not self._is_suspect(each)]
        first = client_id_of(waited_for[0])
        self._suspect([each for each in waited_for if client_id_of(each) == first])
        self._free_since = now
        return NextStep(ours, now + GRACE_SECONDS)


class SharedLockQueue(LockQueue):
    """The queue of a shared lock. Unlike for an exclusive lock, all keys are followed.

    As in the base class, the fields change only under the watcher's mutex.
    """

    def __init__(self, keys: LockKeys, turns: Turns) -> None:
        super().__init__()
        self._kvs: dict[bytes, KeyValue] = {}
        self._keys = keys
        self._turns = turns
        self._wake_again_at: dict[str, float] = {}
        """Maps each claim that was woken to the local time at which it may be woken again."""
        self._our_waiters: dict[str, Waiter] = {}
        """What the places of our claims say, by the id of the claim."""

    def note_permit_request(self, claim_id: str, view: View) -> None:
        """Remember what one of our claims requests, according to its place in this view."""
        for place in view.places:
            if place.waiter.owner == claim_id:
                self._our_waiters[claim_id] = place.waiter

    def has_room_beside(self, holders: View) -> bool:
        held = [each.permits for each in holders.holders]
        for waiter in self._our_waiters.values():
            # A claim on another kind of lock has to send a request, in order to be refused.
            if holders.kind != kind_of(waiter.permits) or fits(waiter.permits, held, waiter.limit):
                return True
        return False

    def has_changed_its_request(self, claim: Claim) -> bool:
        placed = self._our_waiters.get(claim.id)
        return (
            placed is None
            or claim.shared is None
            or placed.limit != claim.shared.request.limit.value
        )

    def replace_keys(self, kvs: Iterable[KeyValue]) -> None:
        """Replace all known keys with the result of a read."""
        self._kvs = {kv.key: kv for kv in kvs}

    def changed(self, kv: KeyValue, *, is_deleted: bool) -> None:
        """Apply an event."""
        if is_deleted:
            self._kvs.pop(kv.key, None)
        else:
            self._kvs[kv.key] = kv

    def view(self) -> View:
        """Return the state of the lock according to the events so far."""
        return View(self._keys, self._kvs.values(), self.revision)

    def wait(self, claim_id: str) -> None:
        super().wait(claim_id)
        if (
            claim_id in self._wake_again_at
        ):  # its request has failed, so the events lag behind the server
            self._wake_again_at[claim_id] = now_seconds() + GRACE_SECONDS / 10

    def give_up(self, claim_id: str) -> None:
        super().give_up(claim_id)
        self._wake_again_at.pop(claim_id, None)
        self._our_waiters.pop(claim_id, None)

    def next(self, now: float) -> NextStep:
        if not (self.revision and self._ours):
            return _NOTHING
        view = self.view()
        again_at = None
        blocked_limit = -1
        for place in view.places:
            waiter = place.waiter
            if waiter.owner in self._ours and (
                place.is_passed_over or waiter.limit > blocked_limit
            ):
                turn = self._turns.update_and_decide(view, waiter)
                # A claim that was passed over sends a request too, to show that it is alive.
                should_wake = turn.may_go or place.is_passed_over
                if should_wake or turn.is_pending:
                    again_at = now + GRACE_SECONDS / 4
                # A claim on another kind of lock is woken anyway, in order to be refused.
                if not should_wake and place.kind == view.kind:
                    blocked_limit = waiter.limit
                    continue
                if self._wake_again_at.get(waiter.owner, 0.0) <= now:
                    self._wake_again_at[waiter.owner] = now + 4 * GRACE_SECONDS
                    return NextStep(waiter.owner, again_at)
                if self._wake_again_at[waiter.owner] - now > 3 * GRACE_SECONDS:
                    # The claim was woken a moment ago. If it takes longer, its event loop may be
                    # blocked, and the next claim is considered.
                    break
        return NextStep(None, again_at)
