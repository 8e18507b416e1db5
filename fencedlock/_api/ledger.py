"""Which permits a semaphore object has acquired, and which of them a release gives back.

``Semaphore.release()`` does not say which permit it means, but each permit has its own lease and
token. The ledger makes the choice. It does no I/O.
"""

from __future__ import annotations

import itertools
import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from fencedlock._api.handle import handle_of
from fencedlock._api.permits import BasePermit
from fencedlock._core.claims import Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._runtime.owners import current_owner

_Permit = TypeVar("_Permit", bound=BasePermit)

FEW = 32
"""With up to this many entries, each release ranks all of them."""


class Statement:
    """A ``with`` statement of a semaphore. Only the thread or task that enters it changes it."""

    _exit: weakref.ref[Callable[..., None]] | None = None
    _was_interrupted = False

    def ends_with(self, exit_: Callable[..., None]) -> None:
        """Record the ``__exit__`` that will end the statement."""
        self._exit = weakref.ref(exit_)

    def interrupted(self) -> None:
        """Record that ``__enter__`` has failed, so that no ``__exit__`` will follow."""
        self._was_interrupted = True

    def has_no_end(self) -> bool:
        """Return True if it is certain that no ``__exit__`` will end the statement."""
        return self._was_interrupted or (self._exit is not None and self._exit() is None)


class _Entry(NamedTuple, Generic[_Permit]):
    caller: Owner
    permit: _Permit
    hold: Hold
    statement: Statement | None
    """The statement that has acquired the permit. None for a call of ``acquire``."""

    def is_held_here(self) -> bool:
        """Return False for a permit that a forked child has inherited from its parent."""
        return self.hold.owner.id in handle_of(self.permit).settings.entry.holds


class _Reluctance(NamedTuple):
    """Why an entry should not be released next. Earlier fields weigh more, and the lowest goes."""

    not_this_statements: bool
    not_the_callers: bool
    inherited_by_fork: bool
    released_elsewhere: bool
    """True if a different statement, or a call of ``release``, is expected to end the entry."""
    still_valid: bool
    """Without this, a lost permit would stay for ever below the permits that take turns."""
    age: int
    """The caller's newest entry comes first, and then the oldest entry of the others."""


class Returned(NamedTuple, Generic[_Permit]):
    """The permits that one release gives back."""

    whole: list[_Permit]
    """The permit objects that have to be released."""
    partly: list[_Permit]
    """The permit objects that stay held, with fewer permits than before."""
    surplus: int
    """How many more permits were released than the ledger had."""


class Ledger(Generic[_Permit]):
    """One entry for each permit that a semaphore object has acquired, numbered in that order.

    Any thread or task changes the ledger, through :meth:`add` and :meth:`take`, which hold
    ``STATE_MUTEX``. The two indexes only save a search. After an interrupt they may lack an entry,
    or have one too many.
    """

    def __init__(self) -> None:
        self._entries: OrderedDict[int, _Entry[_Permit]] = OrderedDict()
        self._numbers = itertools.count()
        self._of_caller: dict[Owner, dict[int, None]] = {}
        self._of_hold: dict[Hold, int] = {}
        self._swept_length = 0
        """How many entries were left when those of interrupted statements were last dropped."""
        self._losses_seen: tuple[str, int] | None = None
        """The client's id and count of lost holds at the last search that found no lost entry."""

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, caller: Owner, permit: _Permit, count: int, statement: Statement | None) -> None:
        """Record that a caller has acquired ``count`` permits with this permit object."""
        hold = handle_of(permit).latest_hold()
        entry = _Entry(caller, permit, hold, statement)
        added = dict.fromkeys(itertools.islice(self._numbers, count), entry)
        with STATE_MUTEX:
            self._entries.update(added)
            self._of_caller.setdefault(caller, {}).update(dict.fromkeys(added))
            self._of_hold[hold] = max(added)
            if hold.reason:
                self._losses_seen = None

    def take(
        self, count: int, *, allow_surplus: bool, ends_statement: bool, entered: Hold | None
    ) -> Returned[_Permit] | None:
        """Remove the entries that a release of ``count`` permits gives back.

        Args:
            count: How many permits are released.
            allow_surplus: If False and there are too few entries, change nothing and return None.
            ends_statement: True for the end of a ``with`` statement, False for ``release``.
            entered: The hold that the statement has entered, if it is known.
        """
        whole: list[_Permit] = []
        partly: dict[_Permit, None] = {}
        with STATE_MUTEX:
            numbers = self._choose(count, ends_statement, entered)
            if len(numbers) < count and not allow_surplus:
                return None
            for number in sorted(numbers, reverse=True):
                entry = self._pop(number)
                hold = entry.hold
                if hold.permits > 1:
                    hold.return_permit()
                    hold.change_lease(hold.lease_seconds, now_seconds())  # a new operation
                    partly[entry.permit] = None
                else:
                    partly.pop(entry.permit, None)
                    whole.append(entry.permit)
        return Returned(whole, list(partly), count - len(numbers))

    def _pop(self, number: int) -> _Entry[_Permit]:
        entry = self._entries.pop(number)
        self._of_hold.pop(entry.hold, None)
        own = self._of_caller.get(entry.caller, {})
        own.pop(number, None)
        if not own:
            self._of_caller.pop(entry.caller, None)
        return entry

    def _choose(self, count: int, ends_statement: bool, entered: Hold | None) -> list[int]:
        """Return the numbers of the entries to give back, which may be fewer than ``count``."""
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
            if each is not None and each.statement is None and each.is_held_here()
        ]
        return numbers if len(plain) == count and not self._has_lost() else None

    def _has_lost(self) -> bool:
        oldest = next(iter(self._entries.values()))
        state = handle_of(oldest.permit).settings.state
        losses = (state.client_id, state.losses)
        if losses != self._losses_seen:
            if [each for each in list(self._entries.values()) if each.hold.reason]:
                return True
            self._losses_seen = losses
        return False

    def _drop_interrupted(self, entered: Hold | None) -> None:
        """Forget the statements that were interrupted, or whose generators are being collected."""
        for number, entry in list(self._entries.items()):
            has_no_end = entry.statement is not None and entry.statement.has_no_end()
            is_over = entry.hold.state is LeaseState.RELEASED and entry.hold is not entered
            if has_no_end and is_over and number in self._entries:
                self._pop(number)

    def _ranked(self, count: int, ends_statement: bool, entered: Hold | None) -> list[int]:
        caller = current_owner()
        entries = dict(self._entries)
        # If a statement does not find its hold, its body has released it and acquired another one.
        is_any_statement = ends_statement and entered is None

        def reluctance(number: int) -> _Reluctance:
            entry = entries[number]
            is_own = entry.caller is caller
            in_statement = entry.statement is not None
            elsewhere = not (in_statement or is_own) if is_any_statement else in_statement
            return _Reluctance(
                not_this_statements=entry.hold is not entered,
                not_the_callers=not is_own,
                inherited_by_fork=not entry.is_held_here(),
                released_elsewhere=elsewhere,
                still_valid=ends_statement or not entry.hold.reason,
                age=-number if is_own else number,
            )

        own = [at for at, each in entries.items() if each.caller is caller or each.hold is entered]
        return sorted(own if len(own) >= count else entries, key=reluctance)[:count]
