"""When a server has last responded, which tells a slow call from an outage."""

from fencedlock._platform.clock import now_seconds

SLOW_HANDSHAKE_SECONDS = 0.2
"""How long a handshake must have lasted before its steps count as responses.

A proxy in front of a silent server completes handshakes too. If those counted, each new caller
would keep the earlier callers waiting.
"""


class Progress:
    """Keeps the time for ``Backend.responded_at``. Its fields are hints, for any thread."""

    def __init__(self) -> None:
        self.responded_at: float = 0.0
        self._connected_at = -1.0
        self.round_trip_seconds: float | None = None
        """The fastest round trip of a handshake, if the backend reports them."""

    def responded(self) -> None:
        """Record that the server has just responded."""
        self.responded_at = now_seconds()

    def expect_handshake(self, seconds: float) -> None:
        """Assume that the server responds for this long, because the steps can't be observed."""
        if seconds >= SLOW_HANDSHAKE_SECONDS:
            self.responded_at = now_seconds() + seconds

    def connected(self, began_at: float) -> None:
        """Record an open socket. It counts once, as a frozen server's kernel accepts it too."""
        is_slow = now_seconds() - began_at >= SLOW_HANDSHAKE_SECONDS
        if is_slow and self.responded_at != self._connected_at:
            self.responded()
            self._connected_at = self.responded_at

    def handshake_replied(self, began_at: float, asked_at: float) -> None:
        """Record a reply in a handshake, given when the handshake and the request began."""
        seconds = now_seconds() - asked_at
        self.round_trip_seconds = min(seconds, self.round_trip_seconds or seconds)
        self.handshake_advanced(began_at)

    def handshake_advanced(self, began_at: float) -> None:
        """Record a step of the handshake that began at this local time."""
        if now_seconds() - began_at >= SLOW_HANDSHAKE_SECONDS:
            self.responded()
