"""How users are told what happens to their locks: by the log, and by callbacks."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from fencedlock._core.claims import Claim
from fencedlock._core.info import LockInfo
from fencedlock._core.responses import ClaimResponse, Waiting
from fencedlock._core.waiting import SLOW_SECONDS
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds

logger: logging.Logger = logging.getLogger("fencedlock")


def log_long_wait(claim: Claim, info: LockInfo | FencedLockError) -> None:
    """Log that a claim has waited for long. ``info`` is about the lock, or says why it is not."""
    if isinstance(info, FencedLockError):
        held = f"the server does not say who holds it: {info}"
    else:
        held = f"it is held by {info.holder or 'nobody just now'}, token {info.token}, "
        held += f"and {len(info.waiters)} wait"
    text = "%s (host/process/thread) waits for lock %r for %.0f s so far; %s"
    logger.warning(text, claim.owner.holder, claim.bound.name, SLOW_SECONDS, held)


def log_end_of_wait(claim: Claim, outcome: str) -> None:
    """Log how a wait has ended, if the log has told of it."""
    logged_at, claim.logged_at = claim.logged_at, 0.0
    if logged_at:
        seconds = SLOW_SECONDS + now_seconds() - logged_at
        text = "%s (host/process/thread) %s lock %r after %.0f s"
        logger.warning(text, claim.owner.holder, outcome, claim.bound.name, seconds)


class Outage:
    """Knows from the calls of one client whether its server answers."""

    def __init__(self) -> None:
        self.since: dict[Hashable, float] = {}
        """Maps each server that is away to the local time of the first call without an answer."""

    def began(self, error: BackendUnavailableError, server: Hashable) -> None:
        """Record that a call had no answer."""
        if server not in self.since:
            self.since[server] = now_seconds()
            text = "%s. Locks that are held stay so until their leases end; calls are tried again"
            logger.warning(text, str(error).rstrip("."))

    def answered(self, response: ClaimResponse, server: Hashable) -> None:
        """Record that a question for a lock was answered."""
        if isinstance(response, Waiting) and response.no_service:
            return
        since = self.since.pop(server, None) or self.since.pop(None, None)
        if since is not None:
            logger.warning("the lock server answers again, after %.1f s", now_seconds() - since)
