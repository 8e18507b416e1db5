"""How several locks of one server are taken, or released, in one exchange. MultiLock does that.

Only the ordinary case is handled here: free locks, and holds that are valid and not nested. For
anything else, the caller goes on with one lock at a time.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from fencedlock._core.backend import BulkBackend
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Busy, ClaimResponse
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.process import CopiedProcessError
from fencedlock._runtime.acquiring import enter, leave
from fencedlock._runtime.client_state import ClientState, HandleSettings
from fencedlock._runtime.holding import (
    end_here,
    error_of_response,
    release_in_background,
    unless_checked,
)
from fencedlock._runtime.owners import Owner, new_claim_id
from fencedlock._runtime.withdrawing import give_up

MIN_LOCKS = 3
"""Fewer locks are not worth it, because a busy one makes the others cost a release each."""


class Wanted(NamedTuple):
    """A lock, and who is to own it."""

    settings: HandleSettings
    owner: Owner


class Tried(NamedTuple):
    """The result of an attempt."""

    taken: int
    was_silent: bool
    """True if the server has not answered in time. The next request must not wait as long again."""


def can_share_requests(state: ClientState) -> bool:
    """Return True if the client can send several requests at once, and nothing is unusual."""
    is_usual = not (state.closed or state.at_exit or state.outage.since)
    return is_usual and isinstance(state.backend, BulkBackend)


class Attempt:
    """One try at several locks, which keeps those before the first one that is not free.

    Whoever waits must hold only earlier names, or two MultiLocks could wait for each other. Call
    :meth:`ask`, :meth:`enter` and :meth:`give_back`, and in any case :meth:`abandon`. A task calls
    the first and the third in another thread, because they block.
    """

    def __init__(
        self,
        wanted: Sequence[Wanted],
        deadline: float,
        client_id: str,
        loop: weakref.ref[Any] | None = None,
    ) -> None:
        self._state = state = wanted[0].settings.state
        self._backend = cast("BulkBackend", state.backend)
        self._deadline = deadline
        self._open: dict[Claim, HandleSettings] = {}
        """The claims that are neither holds nor known to be gone from the server."""
        self._answers: dict[Claim, ClaimResponse | Exception] = {}
        for settings, owner in wanted:
            claim = Claim(
                new_claim_id(client_id, owner.id),
                settings.entry.bound,
                owner,
                settings.lease_seconds,
                settings.fair,
                blocking=False,
            )
            claim.loop = loop
            claim.began_at = 0.0 if state.statistics is None else now_seconds()
            self._open[claim] = settings
        shortest = min(self._open, key=lambda claim: claim.lease_seconds)
        self.seconds: float = state.request_seconds(shortest.lease_seconds)
        """How long the server has to answer. A single try gets the whole time, as any other."""
        if now_seconds() < deadline:
            self.seconds = state.seconds_for_claim(shortest, deadline)
        self.was_silent: bool = False

    def ask(self) -> None:
        """Try all locks."""
        state, claims = self._state, list(self._open)
        if state.outage.since:  # it has begun while this call waited for its thread
            self.was_silent = True
            return
        for claim in claims:
            # Whoever closes the client has set that before, and then looks for claims.
            state.claims[claim.id] = claim
            claim.may_exist = True
        if state.closed or claims[0].closed:
            for claim in claims:  # the task may have been cancelled before this thread began
                give_up(state, claim, reachable=False)
            return
        asked_at = now_seconds()
        try:
            responses = self._backend.try_each(claims, self.seconds)
        except CopiedProcessError:
            self._open.clear()  # they are those of the original process
            return
        self._answers = dict(zip(claims, responses, strict=True))
        for claim, response in self._answers.items():
            # An error that comes at once may only say that a cluster has moved the slot.
            if isinstance(response, BackendUnavailableError):
                self.was_silent = now_seconds() - asked_at > self.seconds / 2
                if self.was_silent:
                    state.outage.began(response, state.backend.server_of(claim.bound))

    def enter(self) -> int:
        """Make holds of the grants before the first refusal, and return their number."""
        count = 0
        for claim, response in self._answers.items():
            if type(response) is not tuple or not enter(
                self._open[claim], claim.owner, claim, response
            ):
                break
            del self._open[claim]
            count += 1
        return count

    @property
    def has_surplus(self) -> bool:
        """True if there is something to give back to a server that answers."""
        return bool(self._open) and not self.was_silent

    def give_back(self) -> None:
        """Remove the other claims from the server, so that the next try does not meet them."""
        unused = []
        for claim, settings in self._open.copy().items():
            response = self._answers.get(claim)
            if isinstance(response, Busy):
                claim.may_exist = claim.backend_state.unanswered
            elif type(response) is tuple:
                token, deadline, abandoned, _ = response
                if not abandoned:  # a withdrawal keeps that for the next holder, a release does not
                    unused.append(Hold(claim, token, deadline, False, settings.handle, {}))
        is_reachable = True
        if unused:
            shortest = min(unused, key=lambda hold: hold.lease_seconds)
            seconds = self._state.seconds_for_claim(shortest.claim, self._deadline)
            for hold, end in zip(unused, self._backend.release_each(unused, seconds), strict=True):
                hold.claim.may_exist = isinstance(end, Exception)
                if isinstance(end, BackendUnavailableError):
                    is_reachable = False
        for claim in list(self._open):
            is_reachable = give_up(self._state, claim, reachable=is_reachable)
            self._open.pop(claim, None)

    def abandon(self) -> None:
        """Have the background remove what an exception or a silent server has left."""
        for claim, settings in self._open.copy().items():
            if claim.has_entered:
                leave(settings, claim)
            give_up(self._state, claim, reachable=False)


def is_plain(hold: Hold) -> bool:
    """Return True if the release of this hold needs nothing but one request."""
    is_valid = hold.state is LeaseState.HELD and now_seconds() < hold.deadline
    return is_valid and hold.depth == 1 and hold.claim.lines is None and not hold.reported_at_risk


class Releases:
    """The last releases of several plain holds of one client.

    Call :meth:`begin` in the owner's thread or task, and then :meth:`send`, which blocks.
    """

    def __init__(self, state: ClientState) -> None:
        self._state = state
        self._ended: list[Hold] = []

    def begin(self, holds: Sequence[Hold]) -> None:
        """Take the holds from their owners."""
        for hold in holds:
            self._ended.append(hold)  # first, so that an interrupt leaves none of them held
            if not end_here(hold):
                self._ended.pop()

    def send(self) -> list[FencedLockError]:
        """Release them on the server. Return the errors of those that had been lost."""
        state, holds = self._state, list(self._ended)
        if not holds:
            return []
        seconds = state.request_seconds(min(hold.lease_seconds for hold in holds))
        patience = holds[0].patience
        if patience is not None:
            seconds = patience.left()
        if not seconds:
            return []  # abandon() passes them to the background
        responses = cast("BulkBackend", state.backend).release_each(holds, seconds)
        if patience is not None and not isinstance(responses[-1], Exception):
            patience.restart()
        errors: list[FencedLockError] = []
        is_logged = False
        for hold, response in zip(holds, responses, strict=True):
            if isinstance(response, Exception):
                release_in_background(state, hold, None if is_logged else response)
                is_logged = True
                continue
            state.heartbeat.discard(hold)
            if error := unless_checked(hold, error_of_response(state, hold, response)):
                errors.append(error)
        self._ended = []
        return errors

    def abandon(self) -> None:
        """Have the background release what an exception has left."""
        for hold in self._ended:
            release_in_background(self._state, hold, None)
