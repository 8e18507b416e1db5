"""What Redis and PostgreSQL both say of a server that has forgotten a held lock."""

import logging

from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger

MAX_WARNINGS = 10
WARNING_SECONDS = 60.0
"""A client warns of only so many reclaims in this time. A restart can cause thousands."""


class ReclaimLog:
    """Logs the reclaims of one client. There is no mutex, because a race only changes a level."""

    _count = 0
    _counts_until = 0.0

    def add(self, name: str) -> None:
        """Log that a hold was restored. A break or a rival may have been forgotten too."""
        now = now_seconds()
        if now > self._counts_until:
            self._counts_until = now + WARNING_SECONDS
            self._count = 0
        self._count += 1
        if self._count == MAX_WARNINGS + 1:
            logger.warning("more locks are being reclaimed: the level DEBUG logs each of them")
        level = logging.WARNING if self._count <= MAX_WARNINGS else logging.DEBUG
        text = "lock %r was reclaimed: the lock server had forgotten it in a restart or a failover"
        logger.log(level, text, name)
