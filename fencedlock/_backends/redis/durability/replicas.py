"""Decides how many replicas must confirm a write.

Without ``min_replicas``, those are the replicas that are online. The number rises as soon as a
survey finds another one. It falls only in a *recount*: after callers have waited in vain, a new
connection looks up the master again. A replica that is being promoted leaves too, and the lookup
then leads to that replica instead.
"""

import math

from fencedlock._backends.redis.durability.info import SILENT_SECONDS
from fencedlock._backends.redis.scripts import whole_ms
from fencedlock._backends.redis.transport.commands import pack
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger
from fencedlock._transport.failures import record_attempt
from fencedlock.errors import BackendUnavailableError

SLOW_SECONDS = 2.4
"""How long callers wait for a replica that acknowledges late. By then, silence would show."""

IGNORE_SECONDS = 60.0
"""How long a replica is left out after it has held up grants for too long.

By default, the master has dropped a silent replica by then.
"""


class Replicas:
    """The replicas of one run of a server.

    Any thread may call any method. There is no mutex, because a race only changes how long callers
    wait, and the next survey corrects a number that is too low.

    Args:
        min_replicas: The fixed number of replicas, or 0.
        recount_seconds: How long callers wait in vain before each recount.
        where: The master's address for messages.
    """

    def __init__(self, min_replicas: int, recount_seconds: float, where: str) -> None:
        self._where = where
        self.needed: int = min_replicas
        self.is_fixed: bool = min_replicas > 0
        self.short_at: float = -math.inf
        """The local time at which too few replicas last confirmed, unless that is over."""
        self._confirmed = 0
        """How many did confirm at that time."""
        self._recount_seconds = recount_seconds
        self._waited_seconds = 0.0
        """How long callers have waited in vain since the replicas last confirmed."""
        self._recount_after_seconds = recount_seconds
        self._ignores_until = 0.0

    def pack_wait(self, seconds: float) -> bytes:
        """Return the command that waits for the replicas for at most this long."""
        return pack("WAIT", str(self.needed), str(whole_ms(seconds)))

    def suffice(self, confirmed: int, asked_at: float) -> bool:
        """Record the reply to a ``WAIT`` that was sent at this local time, and judge it."""
        if confirmed >= self.needed:
            self._stop_waiting()
            return True
        now = now_seconds()
        self._waited_seconds += now - max(asked_at, self.short_at)
        self.short_at = now
        self._confirmed = confirmed
        return False

    @property
    def are_short(self) -> bool:
        """True if too few replicas have confirmed the latest ``WAIT``."""
        return self.short_at > -math.inf

    @property
    def is_recount_due(self) -> bool:
        """True if the caller should replace its connection."""
        return self._waited_seconds >= self._recount_after_seconds and not self.is_fixed

    def has_grown_to(self, online: int) -> bool:
        """Return True if :attr:`needed` should rise to this number."""
        return online > self.needed and now_seconds() >= self._ignores_until and not self.is_fixed

    def recount(self, online: int, *, is_silent: bool) -> None:
        """Stop waiting for the replicas that have left, or have held up grants for too long."""
        self._recount_after_seconds = self._waited_seconds + self._recount_seconds
        # Silence may be the beginning of a failover. A replica that acknowledges is only slow.
        is_slow = online >= self.needed and not is_silent
        if self._waited_seconds >= (SLOW_SECONDS if is_slow else SILENT_SECONDS):
            self._ignores_until = now_seconds() + IGNORE_SECONDS
            online = min(online, self._confirmed)
        if online < self.needed:
            self.needed = online
            self._stop_waiting()
            text = (
                "a replica of the lock server at %s has left or is silent: going on with %d "
                "replicas"
            )
            logger.warning(text, self._where, online)

    def error_for(self, confirmed: int, asked_at: float) -> BackendUnavailableError:
        """Return the error for a write that fewer than ``min_replicas`` have confirmed."""
        error = BackendUnavailableError(
            f"only {confirmed} of the {self.needed} replicas that min_replicas requires confirmed "
            f"the write to {self._where}: check that the replicas are connected"
        )
        record_attempt(error, sent=True, asked_at=asked_at)
        return error

    def _stop_waiting(self) -> None:
        self.short_at = -math.inf
        self._waited_seconds = 0.0
        self._recount_after_seconds = self._recount_seconds
