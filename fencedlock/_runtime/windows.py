"""Limits how many claims of a process wait at the server, so that a crowd costs the server little.

A *window* contains the claims of one client's threads, or of one event loop's tasks, that request
the same thing. Only its *members* talk to the server. The other claims wait in its *backlog*, and
the first of them becomes a member when another member gets the lock or gives up. The server still
decides every grant, so a mistake here can delay a claim, but can never grant it wrongly.

All state is changed in this module. The members and the backlog are changed under ``STATE_MUTEX``.
The remaining fields are hints, which are assigned without a mutex. Decision 26 has the reasons.
"""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Generator
from typing import NamedTuple

from fencedlock._core.claims import Claim
from fencedlock._core.failures import add_context, backdate, began_at
from fencedlock._core.responses import ClaimResponse, Waiting
from fencedlock._core.waiting import Sleep
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock.errors import BackendUnavailableError

CHECK_SECONDS = 5.0
"""The interval at which a claim in the backlog checks whether the backlog still moves."""

SECONDS_PER_PLACE = 0.01
"""Each claim further ahead lengthens the interval, so that a crowd does not keep the CPU busy."""

MOVING_SECONDS = 1.0
"""How long the backlog waits for a new member to reach the server. Its thread may be blocked."""


class WindowKey(NamedTuple):
    """What the claims of one window have in common.

    The server treats claims with the same key alike, so no claim waits in a backlog behind a claim
    that the server would serve later.
    """

    name: str
    is_fair: bool
    permits: int = 0
    limit: int = 0
    """The limit of a semaphore, or 0 if the limit has been changed."""
    changed_limit_id: int = 0
    """Identifies a changed limit, so that its claims keep their window when it changes again."""

    @classmethod
    def of(cls, claim: Claim) -> WindowKey:
        """Return the current key of a claim. It changes if the limit of a semaphore does."""
        name = claim.bound.name
        if claim.shared is None:
            return cls(name, claim.fair)
        request = claim.shared.request
        key = cls(name, is_fair=True, permits=request.permits)
        if request.limit.was_changed:
            return key._replace(changed_limit_id=id(request.limit))
        return key._replace(limit=request.limit.value)


class Windows:
    """The windows that are in use."""

    def __init__(self) -> None:
        self._by_key: dict[WindowKey, Window] = {}

    def add(self, claim: Claim, size: int, *, had_place: bool) -> Window | None:
        """Add a claim to its window.

        Args:
            claim: A claim that has not sent a request yet.
            size: The number of members if a new window is needed.
            had_place: True if the claim replaces a member that lost its place at the server. Such a
                claim becomes a member at once.

        Returns:
            The window if the claim has to wait in its backlog, or None if it may send a request.
        """
        if claim.shared is not None and claim.shared.request.sponsor:
            return None  # the members may be waiting for its sponsor, which waits for this claim
        key = WindowKey.of(claim)
        with STATE_MUTEX:
            window = self._by_key.get(key)
            if window is None:
                window = Window(self._by_key, key, size)
                self._by_key[key] = window
            claim.join_window(window)
            is_member = window.add(claim, had_place=had_place)
            return None if is_member else window

    def backlog_of(self, name: str) -> list[Claim]:
        """Return the claims on this name that wait in any backlog."""
        with STATE_MUTEX:
            windows = [each for key, each in self._by_key.copy().items() if key.name == name]
            return [claim for window in windows for claim in window.backlog()]


class Window:
    """The members and the backlog for one key. It implements ``ClaimWindow``."""

    def __init__(self, windows: dict[WindowKey, Window], key: WindowKey, size: int) -> None:
        self._windows = windows
        """The table from which the window removes itself when it is empty."""
        self._key = key
        self._size = size
        self._members: dict[Claim, None] = {}
        self._backlog: OrderedDict[Claim, None] = OrderedDict()
        self._queued_at: dict[Claim, float] = {}
        """When each claim joined the backlog. The entry stays while the claim is a member."""
        self._moving: Claim | None = None
        """The claim of the thread that became a member last, until the server responds to it."""
        self._moved_at = 0.0
        self._has_service = True
        """False while the servers cannot grant the lock to anybody."""
        self._error: BackendUnavailableError | None = None
        """The error of the members' last request, if that request got no response."""
        self._failing_since = 0.0

    def add(self, claim: Claim, *, had_place: bool) -> bool:
        """Add a claim, and return True if it is a member. The caller holds ``STATE_MUTEX``."""
        if had_place or (len(self._members) < self._size and not self._backlog):
            self._members[claim] = None
            return True
        self._queued_at[claim] = now_seconds()
        self._backlog[claim] = None
        return False

    def backlog(self) -> list[Claim]:
        """Return the claims in the backlog, in order of arrival."""
        with STATE_MUTEX:
            return list(self._backlog)

    def leave(self, claim: Claim) -> None:
        with STATE_MUTEX:
            self._members.pop(claim, None)
            self._backlog.pop(claim, None)
            self._queued_at.pop(claim, None)
            if self._moving is claim:
                self._moving = None
            is_empty = not (self._members or self._backlog)
            if is_empty and self._windows.get(self._key) is self:
                self._windows.pop(self._key, None)
        if self._backlog:
            self._fill()

    def answered(self, claim: Claim, response: ClaimResponse) -> None:
        self._error = None
        self._has_service = not (isinstance(response, Waiting) and response.no_service)
        if self._moving is claim:
            self._moving = None
            self._fill()

    def failed(self, claim: Claim, error: BackendUnavailableError) -> None:
        is_first = self._error is None
        queued_at = self._queued_at.get(claim)
        if is_first:
            self._failing_since = began_at(error) or now_seconds()
        elif queued_at is not None:
            # Without this, each claim from the backlog would start its outage timeout anew.
            backdate(error, max(queued_at, self._failing_since))
        self._error = copy.copy(error)  # a copy has no traceback, which would keep frames alive
        if is_first:
            for waiter in self.backlog():
                waiter.wake()

    def wait(
        self, claim: Claim, deadline: float, outage_timeout: float
    ) -> Generator[Sleep, None, None]:
        """Yield the steps of a claim in the backlog, until it is a member or is closed.

        The claim is closed if it times out, or if it has to be replaced because its key has
        changed.

        Raises:
            BackendUnavailableError: The members have had no response for too long.
        """
        queued_at = self._queued_at.get(claim, 0.0)  # closing the client may have removed it
        interval = CHECK_SECONDS + len(self._backlog) * SECONDS_PER_PLACE
        check_at = queued_at + interval
        while claim in self._backlog and not claim.closed:
            claim.take_poll_request()  # whatever has changed is checked below
            if WindowKey.of(claim) != self._key:
                claim.close()
                break
            now = now_seconds()
            error = self._error
            give_up_at = deadline
            if error is not None and deadline == math.inf:
                give_up_at = max(queued_at, self._failing_since) + outage_timeout
            if now >= give_up_at:
                self._time_out(claim, error)
                break
            if now < check_at:
                yield Sleep(min(give_up_at, check_at))
                continue
            check_at = now + interval
            self._fill()  # a signal may have interrupted the thread that should have done this
        with STATE_MUTEX:
            if claim in self._backlog and not claim.closed:
                self._members[claim] = None
                self._backlog.pop(claim, None)

    def _time_out(self, claim: Claim, error: BackendUnavailableError | None) -> None:
        """Close a claim whose time is over, unless it has to find out whether the lock is free."""
        if error is not None:
            raise _copy_for(claim, error)
        # This is a list because Python ignores a signal handler's exception in generator cleanup.
        queued_members = [each for each in list(self._members) if each.issued is not None]
        if self._has_service and queued_members:
            claim.close()

    def _fill(self) -> None:
        """Turn claims from the backlog into members while there is room."""
        while (claim := self._move_up()) is not None:
            claim.wake()

    def _move_up(self) -> Claim | None:
        with STATE_MUTEX:
            claim = next(iter(self._backlog), None)
            if claim is None or len(self._members) >= self._room():
                return None
            self._members[claim] = None
            self._backlog.pop(claim, None)
            self._moving = claim if claim.loop is None and claim.fair else None
            self._moved_at = now_seconds()
            return claim

    def _room(self) -> int:
        """Return the number of members below which the next claim may leave the backlog.

        Threads that leave the backlog together could reach the server in any order, so they leave
        one at a time. A shared lock accepts that risk once half of its members are gone, because it
        can grant more than one claim for each round trip.
        """
        if self._moving is None or now_seconds() >= self._moved_at + MOVING_SECONDS:
            return self._size
        return 0 if self._moving.shared is None else self._size // 2


def _copy_for(claim: Claim, error: BackendUnavailableError) -> BackendUnavailableError:
    """Return a copy of a member's error that a claim in the backlog can raise as its own."""
    own = copy.copy(error)
    add_context(own, owner=claim.id)
    return own
