"""Decides whether and how often the waiters of a client poll a server that refuses notifications.

A notification is lost if the waiter may not subscribe, or if the script of the releasing client may
not publish. The subscriber reports the first case. The scripts report the second one in the
*advice* at the end of a reply, see ``lua/polling.lua``.

Sharded Pub/Sub would not help if the permission is missing, and ``BLPOP`` would need a connection
for each waiter.
"""

from collections.abc import Callable
from enum import StrEnum

from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.log import logger
from fencedlock.errors import BackendError

REMEMBER_SECONDS = 60.0
"""How long waiters go on polling after the last refusal. The subscriber retries sooner."""

SECONDS_PER_PLACE = 0.01
"""The first waiter polls at this interval, and each waiter ahead adds as much for the others."""

FRACTION_OF_HOLD = 0.1
IDLE_SECONDS = 0.5
"""The interval is at least that fraction of the time since the last grant, up to this limit."""

MAX_POLLS_PER_SECOND = 500
"""The limit for all waiters of one client on one server. Keepalives are sent even beyond it."""

MAX_DELAY_SECONDS = 4.0
"""The longest delay that the rate limit adds. A keepalive is due before it ends."""


class Hearing(StrEnum):
    """What a client knows about its notifications. The value is sent to ``lua/polling.lua``."""

    WORKS = " "
    IN_DOUBT = "?"
    """Nothing is known yet, or publishing was refused. The client asks for advice."""
    UNSUBSCRIBED = "!"
    """Subscribing was refused. The client asks for advice, and its waiters keep their turns."""


class Polling:
    """The refusals that one client has met on one server.

    The subscribers and every thread that parses a reply call the methods. ``problem`` is set under
    ``_mutex``, so that it is logged once. The other fields have no mutex, because the next reply
    corrects what a race has overwritten.

    Args:
        where: The address of the server, for the warning.
        channel_prefix: The beginning of the names of all channels, for the warning.
        on_change: Called after :attr:`hearing` has changed.
    """

    def __init__(self, where: str, channel_prefix: str, on_change: Callable[[], object]) -> None:
        self.hearing: Hearing = Hearing.IN_DOUBT
        self.problem: str = ""
        """The warning about the first refusal, or empty if there was none."""
        self._where = where
        self._channel_prefix = channel_prefix
        self._on_change = on_change
        self._mutex = make_mutex()
        self._unsubscribed_until = 0.0
        self._unpublished_until = 0.0
        self._budget_spent_until = 0.0

    def is_needed(self, now: float) -> bool:
        """Return True if waiters have to poll, because there was a refusal recently."""
        return now < self._unsubscribed_until or now < self._unpublished_until

    def subscription_refused(self, error: BackendError) -> None:
        """Record that the server has refused a subscriber."""
        now = now_seconds()
        self._unsubscribed_until = now + REMEMBER_SECONDS
        self._update(now)
        self._warn("this client to subscribe", f" ({error})")

    def advised(self, *, is_refused: bool) -> None:
        """Record the advice in a reply: whether some client of the lock may not publish."""
        now = now_seconds()
        if is_refused:
            self._unpublished_until = now + REMEMBER_SECONDS
            self._warn("at least one client to publish release notifications")
        self._update(now)

    def plan_poll(
        self, now: float, position: int, idle_seconds: float, trip_seconds: float
    ) -> float:
        """Return the local time of a waiter's next poll, and count it towards the rate limit.

        Args:
            now: The local time.
            position: Roughly how many waiters are ahead.
            idle_seconds: The time since the lock was last granted.
            trip_seconds: How long the waiter's last request took.
        """
        spent_until = max(now, self._budget_spent_until) + 1 / MAX_POLLS_PER_SECOND
        self._budget_spent_until = min(spent_until, now + MAX_DELAY_SECONDS)
        # Each turn ahead takes a round trip, so the polls slow down if they overload the server.
        for_position = SECONDS_PER_PLACE + position * max(SECONDS_PER_PLACE, trip_seconds)
        for_hold = min(FRACTION_OF_HOLD * idle_seconds, IDLE_SECONDS)
        return max(now + for_position, now + for_hold, self._budget_spent_until)

    def _update(self, now: float) -> None:
        if now < self._unsubscribed_until:
            hearing = Hearing.UNSUBSCRIBED
        elif now < self._unpublished_until:
            hearing = Hearing.IN_DOUBT
        else:
            hearing = Hearing.WORKS
        if hearing is not self.hearing:
            self.hearing = hearing
            self._on_change()

    def _warn(self, refused: str, detail: str = "") -> None:
        with self._mutex:
            if self.problem:
                return
            self.problem = (
                f"the lock server at {self._where} does not allow {refused}, so waiters poll and "
                "hand-offs are slower: give the Redis user of every client the permissions "
                f"+publish +subscribe &{self._channel_prefix}*{detail}"
            )
        logger.warning("fencedlock has found that %s", self.problem)
