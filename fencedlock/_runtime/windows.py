"""Keeps the surplus waiters of a name in their process, so that a crowd costs the server little.

A *window* has the claims of one client's threads, or of one loop's tasks, that ask for the same
thing. Only its *members* talk to the server. The other claims wait in its *line*, and the first one
moves up when a member gets the lock or gives up. The server still decides every grant, so a mistake
here can delay a claim, but never let it in. Decision 26 has the reasons.
"""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Generator
from typing import NamedTuple

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.responses import ClaimResponse, Waiting
from fencedlock._core.shared_locks import READ
from fencedlock._core.waiting import Sleep, Stalled
from fencedlock._errors import BackendUnavailableError
from fencedlock._platform.clock import now_seconds

LOOK_SECONDS = 5.0
"""The time after which a claim in a line looks whether the line still moves."""

SECONDS_PER_PLACE = 0.01
"""How much later it looks for each claim before it, so that all looks together stay cheap."""

MOVING_SECONDS = 1.0
"""How long the line waits for a thread that has moved up to reach the server. It may be blocked."""


class Wish(NamedTuple):
    """What a claim asks for. A claim never waits behind one that the server might serve later."""

    name: str
    is_fair: bool
    permits: int = 0
    limit: int = 0
    """The limit of a semaphore, unless that was changed."""
    parents: tuple[str, ...] = ()
    changed_limit_id: int = 0
    """Identifies a limit that was changed, so that its claims keep their line at later changes."""

    @classmethod
    def of(cls, claim: Claim) -> Wish:
        """Return the present wish of a claim. The limit of a semaphore can change."""
        permit_request = claim.permit_request
        if permit_request is None:
            return cls(claim.bound.name, claim.fair)
        if permit_request.limit.was_changed:
            return cls(
                claim.bound.name,
                True,
                permit_request.permits,
                0,
                permit_request.parents,
                id(permit_request.limit),
            )
        return cls(
            claim.bound.name,
            True,
            permit_request.permits,
            permit_request.limit.value,
            permit_request.parents,
        )


class Windows:
    """The windows that are in use. All of them are changed under ``Hold.changing``."""

    def __init__(self) -> None:
        self._by_wish: dict[Wish, Window] = {}

    def admits(self, claim: Claim, size: int, *, has_waited: bool) -> bool:
        """Return True if the claim may ask the server now. Otherwise it is in a line.

        A claim that ``has_waited`` replaces a member whose place was lost, and keeps its turn.
        """
        if claim.permit_request is not None and claim.permit_request.sponsor:
            return True  # the members may be waiting for its sponsor
        wish = Wish.of(claim)
        with Hold.changing:
            window = self._by_wish.get(wish)
            if window is None:
                window = Window(self._by_wish, wish, size)
                self._by_wish[wish] = window
            claim.window = window
            return window.admits(claim, has_waited=has_waited)

    def waiting_for(self, name: str) -> list[Claim]:
        """Return the claims on this name of which the server does not know."""
        with Hold.changing:
            windows = [each for wish, each in self._by_wish.copy().items() if wish.name == name]
            return [claim for window in windows for claim in window.line()]


class Window:
    """The members and the line of one wish."""

    def __init__(self, windows: dict[Wish, Window], wish: Wish, size: int) -> None:
        self._windows = windows
        self._wish = wish
        self._size = size
        self._members: set[Claim] = set()
        self._line: OrderedDict[Claim, None] = OrderedDict()
        self._moving: Claim | None = None
        """The thread that has moved up last, until the server has answered it."""
        self._moved_at = 0.0
        self._entered_at = 0.0
        """The local time at which a member has last got the lock while others were in the line."""
        self._has_service = True
        self._error: BackendUnavailableError | None = None
        """The error of the members' last request, if that had no answer."""
        self._failing_since = 0.0

    def admits(self, claim: Claim, *, has_waited: bool) -> bool:
        """See :meth:`Windows.admits`."""
        if has_waited or (len(self._members) < self._size and not self._line):
            self._members.add(claim)
            return True
        claim.lined_at = now_seconds()
        self._line[claim] = None
        return False

    def line(self) -> list[Claim]:
        """Return the claims of the line, in their order."""
        with Hold.changing:
            return list(self._line)

    def leave(self, claim: Claim) -> None:
        """Note that a claim has got the lock, or has given up. May be repeated."""
        with Hold.changing:
            self._members.discard(claim)
            self._line.pop(claim, None)
            if self._moving is claim:
                self._moving = None
            if not (self._members or self._line) and self._windows.get(self._wish) is self:
                self._windows.pop(self._wish, None)
        if self._line:
            if claim.has_entered:
                self._entered_at = now_seconds()
            self._fill()

    def answered(self, claim: Claim, response: ClaimResponse) -> None:
        """Note that the server has answered a member."""
        self._error = None
        self._has_service = not (isinstance(response, Waiting) and response.no_service)
        if self._moving is claim:
            self._moving = None
            self._fill()

    def failed(self, claim: Claim, error: BackendUnavailableError) -> None:
        """Note that a member had no answer. The line shares the outage without asking."""
        is_first = self._error is None
        if is_first:
            self._failing_since = error.asked_at or now_seconds()
        elif claim.lined_at and error.asked_at:
            # Otherwise the outage timeouts of the claims that move up would run one after another.
            error.asked_at = min(error.asked_at, max(claim.lined_at, self._failing_since))
        self._error = copy.copy(error)  # without its frames
        for each in self.line() if is_first else ():
            each.wake()

    def _fill(self) -> None:
        """Move claims up while there is room."""
        while (claim := self._move_up()) is not None:
            claim.wake()

    def _move_up(self) -> Claim | None:
        with Hold.changing:
            claim = next(iter(self._line), None)
            if claim is None or len(self._members) >= self._room():
                return None
            self._members.add(claim)
            self._line.pop(claim, None)
            claim.stalled_since = max(claim.lined_at, self._entered_at)
            self._moving = claim if claim.loop is None and claim.fair else None
            self._moved_at = now_seconds()
            return claim

    def _room(self) -> int:
        """Return up to how many members claims move up now.

        Threads that move up together could reach the server in either order. A pool takes that risk
        when half of its members are gone, because it may grant faster than one round trip each.
        """
        if self._moving is None or now_seconds() >= self._moved_at + MOVING_SECONDS:
            return self._size
        return 0 if self._moving.permit_request is None else self._size // 2

    def wait(
        self, claim: Claim, deadline: float, outage_timeout: float
    ) -> Generator[Sleep | Stalled, None, None]:
        """Yield the steps of a claim in the line, until it has to ask the server, or is closed.

        It is closed if its time is over, or if it has to be replaced by a claim with another wish.
        Raises BackendUnavailableError if the members have had no answer for too long.
        """
        interval = min(LOOK_SECONDS, claim.stall_seconds) + len(self._line) * SECONDS_PER_PLACE
        look_at = claim.lined_at + interval
        while claim in self._line and not claim.closed:
            now = now_seconds()
            if claim.permit_request is not None and claim.permit_request.sponsor:
                break
            claim.must_poll = False  # it was told of a change that is looked at here
            if claim.spent or claim.is_paused or Wish.of(claim) != self._wish:
                claim.closed = True
                break
            error, until = self._error, deadline
            if error is not None and deadline == math.inf:
                until = max(claim.lined_at, self._failing_since) + outage_timeout
            if now >= until:
                if error is not None:
                    raise _for_claim(error, claim)
                claim.closed = self._is_busy()
                break
            if now < look_at:
                yield Sleep(min(until, look_at))
                continue
            look_at = now + interval
            self._fill()  # in case an interrupt has come before that
            if self._may_be_awaited(claim, now):
                yield Stalled(claim.lined_at, is_endless=deadline == math.inf)
        with Hold.changing:
            if claim in self._line and not claim.closed:
                self._members.add(claim)
                self._line.pop(claim, None)

    def _is_busy(self) -> bool:
        """Return True if the server has told a member to wait. Otherwise the lock may be free."""
        # No generator, because Python ignores a signal handler's exception while it closes one.
        waiting = [each for each in list(self._members) if each.issued is not None]
        return self._has_service and bool(waiting)

    def _may_be_awaited(self, claim: Claim, now: float) -> bool:
        """Return True if a holder may be waiting for this claim: see ``nesting.py``."""
        if claim.permit_request is None:
            return False
        return claim.permit_request.permits == READ or now - self._entered_at >= claim.stall_seconds


def _for_claim(error: BackendUnavailableError, claim: Claim) -> BackendUnavailableError:
    """Return a copy of a member's error that a claim in the line can raise as its own."""
    own = copy.copy(error)
    own.owner = claim.id
    return own
