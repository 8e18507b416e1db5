"""Which permits a semaphore object has taken, and which of them a release gives back."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from fencedlock._core.claims import Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.owners import current_owner

if TYPE_CHECKING:
    from fencedlock._api.semaphore import PermitBase

_Permit = TypeVar("_Permit", bound="PermitBase")

FEW = 32
"""With up to so many entries, each release ranks all of them."""


class _Entry(NamedTuple, Generic[_Permit]):
    caller: Owner
    permit: _Permit
    hold: Hold


class Taken(Generic[_Permit]):
    """An entry for each permit that ``acquire`` has taken, numbered in that order.

    It is changed under ``STATE_MUTEX``. The indexes only save a search: after an interrupt, they
    may lack an entry or have one too many.
    """

    def __init__(self) -> None:
        self._entries: OrderedDict[int, _Entry[_Permit]] = OrderedDict()
        self._numbers = itertools.count()
        self._of_caller: dict[Owner, dict[int, None]] = {}
        self._of_hold: dict[Hold, int] = {}
        self._swept_length = 0
        """How many entries were left when those of interrupted statements were last dropped."""
        self._losses_seen = -1
        """The client's count of lost holds when no entry was found to be lost."""

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, caller: Owner, permit: _Permit, count: int) -> None:
        """Note that a caller has acquired so many permits with this handle."""
        hold = permit._settings.latest
        assert hold is not None
        added = dict.fromkeys(itertools.islice(self._numbers, count), _Entry(caller, permit, hold))
        with STATE_MUTEX:
            self._entries.update(added)
            self._of_caller.setdefault(caller, {}).update(dict.fromkeys(added))
            self._of_hold[hold] = max(added)
            if hold.reason:
                self._losses_seen = -1

    def pop(self, number: int) -> _Permit:
        """Remove an entry, and return its handle."""
        entry = self._entries.pop(number)
        self._of_hold.pop(entry.hold, None)
        own = self._of_caller.get(entry.caller, {})
        own.pop(number, None)
        if not own:
            self._of_caller.pop(entry.caller, None)
        return entry.permit

    def choose(self, count: int, *, ends_statement: bool, entered: Hold | None) -> list[int]:
        """Return the entries that a release gives back, or a statement that has entered this hold.

        They are fewer than ``count`` if there are no more.
        """
        is_crowded = FEW < len(self._entries) <= 2 * self._swept_length
        if is_crowded and (entered is not None or not ends_statement):
            numbers = self._obvious(count, entered)
            if numbers is not None:
                return numbers
        self._drop_interrupted(entered)
        self._swept_length = len(self._entries)
        if len(self._entries) <= count:
            return list(self._entries)
        return self._ranked(count, ends_statement, entered)

    def _obvious(self, count: int, entered: Hold | None) -> list[int] | None:
        """Return the choice of :meth:`_ranked` without a search, or None if anything is unusual."""
        if entered is not None:
            number = self._of_hold.get(entered, -1)
            return [number] if number in self._entries else None
        own = self._of_caller.get(current_owner())
        numbers = list(itertools.islice(reversed(own) if own else self._entries, count))
        entries = [self._entries.get(number) for number in numbers]
        plain = [
            each
            for each in entries
            if each is not None and not each.permit._in_statement and _is_held_here(each)
        ]
        return numbers if len(plain) == count and not self._has_lost() else None

    def _has_lost(self) -> bool:
        losses = next(iter(self._entries.values())).permit._settings.state.losses
        if losses != self._losses_seen:
            if [each for each in list(self._entries.values()) if each.hold.reason]:
                return True
            self._losses_seen = losses
        return False

    def _drop_interrupted(self, entered: Hold | None) -> None:
        """Forget the statements that were interrupted, or whose generators are being collected."""
        for number, (_, permit, hold) in list(self._entries.items()):
            has_no_end = permit._exit is not None and not permit._exit()
            is_over = hold.state is LeaseState.RELEASED and hold is not entered
            if has_no_end and is_over and number in self._entries:
                self.pop(number)

    def _ranked(self, count: int, ends_statement: bool, entered: Hold | None) -> list[int]:
        caller, entries = current_owner(), dict(self._entries)
        # If a statement does not find its hold, its body has released it and acquired another.
        is_any_statement = ends_statement and entered is None

        def rank(number: int) -> tuple[int, ...]:
            entry = entries[number]
            is_own = entry.caller is caller
            in_statement = entry.permit._in_statement
            return (
                entry.hold is not entered,
                not is_own,
                not _is_held_here(entry),
                (not in_statement and not is_own) if is_any_statement else in_statement,
                # Otherwise a lost permit would stay for ever below those that take turns.
                ends_statement or not entry.hold.reason,
                -number if is_own else number,
            )

        own = [at for at, each in entries.items() if each.caller is caller or each.hold is entered]
        return sorted(own if len(own) >= count else entries, key=rank)[:count]


def _is_held_here(entry: _Entry[_Permit]) -> bool:
    """Return False for the permit of a parent process."""
    return entry.hold.owner.id in entry.permit._settings.entry.holds
