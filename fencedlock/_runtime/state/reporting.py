"""Logs long waits and outages, once for each and not once for every waiter."""

import logging
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from typing import NamedTuple

from fencedlock._core.claims import Claim, Hold, Owner
from fencedlock._core.info import LockInfo
from fencedlock._core.labels import split_label
from fencedlock._core.messages import (
    blocked_by,
    counted,
    held_since,
    holder_has_left,
    who,
    why_busy,
)
from fencedlock._core.responses import ClaimResponse, Waiting
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger
from fencedlock._transport.failures import has_reason, is_final
from fencedlock._transport.retries import SLOW_SECONDS
from fencedlock.errors import BackendUnavailableError, FencedLockError

MAX_OWN_LOCKS = 5
"""How many of the waiter's own locks the log entry of a long wait names."""


class LoggedWait(NamedTuple):
    """A wait whose beginning is in the log."""

    logged_at: float
    waiter: Owner


class LongWaits:
    """Remembers which long waits a client has logged.

    :meth:`should_log` uses the mutex of the client. The other methods make single operations.
    """

    def __init__(self, mutex: AbstractContextManager[bool]) -> None:
        self._mutex = mutex
        self._quiet_until: dict[str, float] = {}
        """For each lock, the time until which no further wait is logged. The oldest comes first."""
        self.logged: dict[Claim, LoggedWait] = {}

    def should_log(self, claim: Claim, waiter: Owner) -> bool:
        """Return True if the caller should log this wait, and record that it does.

        Only one waiter of a crowd is chosen. The log entry needs the whole queue from the server,
        and a thousand waiters that all fetched it would leave the server time for nothing else.
        """
        name = claim.bound.name
        now = now_seconds()
        with self._mutex:
            self._forget_expired(now)
            if name in self._quiet_until:
                return False
            self._quiet_until[name] = now + SLOW_SECONDS
            self.logged[claim] = LoggedWait(now, waiter)
        if claim.closed or claim.has_entered:  # a task goes on while another thread logs for it
            self.logged.pop(claim, None)
        return True

    def take(self, claim: Claim) -> LoggedWait | None:
        """Take the wait from a claim that is being replaced, so that its end is not logged."""
        return self.logged.pop(claim, None)

    def resume(self, claim: Claim, wait: LoggedWait) -> None:
        """Let a new claim continue the result of :meth:`take`."""
        self.logged[claim] = wait

    def ended(self, claim: Claim, outcome: str) -> None:
        """Log the end of a wait if its beginning was logged. ``outcome`` is a verb phrase."""
        logged = self.logged.pop(claim, None)
        if logged is not None:
            logged_at, waiter = logged
            seconds = SLOW_SECONDS + now_seconds() - logged_at
            text = "%s %s lock %r after %.0f s"
            shown = _who_waits(claim, waiter)
            logger.log(_level_of(claim), text, shown, outcome, claim.bound.name, seconds)

    def _forget_expired(self, now: float) -> None:
        while self._quiet_until:
            name, until = next(iter(self._quiet_until.items()))
            if now < until:
                return
            self._quiet_until.pop(name, None)


def log_long_wait(
    claim: Claim,
    waiter: Owner,
    info: LockInfo | FencedLockError,
    inherited: list[Hold],
) -> None:
    """Log a long wait, with the state of the lock or with the error of the request for it.

    ``inherited`` has the holds of the waiter's context.
    """
    holds = list(filter(Hold.is_active, inherited))
    own_locks = sorted(
        {each.bound.name for each in holds if (each.acquirer or each.owner) is waiter}
    )
    if isinstance(info, FencedLockError):
        held = f"the holder is unknown ({info})"
    elif info.acquisition_id == claim.id:
        held = "a replica of the lock server has not confirmed its grant"
    else:
        held = why_busy(info) if info.holder else "no holder"
        if info.holder and not holder_has_left(info):
            held += f" with token {info.token_number}"
            held += f" {held_since(info.held_since)}" if info.held_since else ""
        if info.blockers:
            held += f"; {blocked_by(info)}"
        held += f"; {counted(len(info.waiters), 'waiter')}"
    if claim.meets_pause:
        held = f"the lock server grants no lock until its pause has ended; {held}"
    if own_locks:  # so that two entries show a deadlock
        held += f"; the waiter itself holds {', '.join(map(repr, own_locks[:MAX_OWN_LOCKS]))}"
        if len(own_locks) > MAX_OWN_LOCKS:
            held += f" and {len(own_locks) - MAX_OWN_LOCKS} more"
    name = claim.bound.name
    if name not in own_locks and name in [each.bound.name for each in holds if each.covers_others]:
        held += "; the waiter's own context holds the lock, so the holder must not wait for it"
    text = "%s is still waiting for lock %r after %.0f s: %s"
    shown = _who_waits(claim, waiter)
    logger.log(_level_of(claim), text, shown, name, SLOW_SECONDS, held)


def _who_waits(claim: Claim, waiter: Owner) -> str:
    """Describe the waiter. The holder id of a shared lock object names its latest caller."""
    _, space, note = claim.owner.holder.partition(" ")
    return who(waiter.holder + space + note, split_label(claim.label)[1])


def _level_of(claim: Claim) -> int:
    """Return the level for a long wait. It is the normal state of a standby in an election."""
    return logging.INFO if claim.owner.is_candidate else logging.WARNING


class Outage:
    """Tracks which of a client's servers have stopped responding.

    Any thread may report to it. There is no mutex, because a race can only repeat a log entry.

    Args:
        holds: Returns the holds of the client.
    """

    def __init__(self, holds: Callable[[], list[Hold]]) -> None:
        self.since: dict[Hashable, float] = {}
        """For each unreachable server, the time of the first request that got no response."""
        self._logged: set[Hashable] = set()
        self._holds = holds
        self._log_stall_at = 0.0

    def began(self, error: BackendUnavailableError, server: Hashable) -> None:
        """Record that a request got no response. A final error is left to the caller to report."""
        if has_reason(error, "stall"):
            self._log_stall(error)
            return
        self.since.setdefault(server, now_seconds())
        if not is_final(error):
            self.awaited(error, server)

    def awaited(self, error: BackendUnavailableError, server: Hashable) -> None:
        """Log, once for each outage, that a caller waits in spite of this error."""
        if server in self.since and server not in self._logged:
            self._logged.add(server)
            leases = "Held locks stay valid until their leases expire. "
            text = "%s. %sRetrying until each waiting call reaches its timeout or outage_timeout"
            logger.warning(text, str(error).rstrip("."), leases if self._holds() else "")

    def _log_stall(self, error: BackendUnavailableError) -> None:
        """Log a timeout that is no outage. An overload causes many, so most are left out."""
        now = now_seconds()
        if now >= self._log_stall_at:
            self._log_stall_at = now + SLOW_SECONDS
            logger.warning("%s", str(error))

    def answered(self, response: ClaimResponse, server: Hashable) -> None:
        """Record that a server has responded to a claim."""
        if isinstance(response, Waiting) and response.no_service and not response.is_pause:
            return
        # The key is None if the outage began before a cluster's nodes were known.
        key = server if server in self.since else None
        since = self.since.pop(key, None)
        was_logged = key in self._logged
        self._logged.discard(key)
        if since is not None and was_logged:
            logger.warning(
                "the lock server is responding again after %.1f s", now_seconds() - since
            )
