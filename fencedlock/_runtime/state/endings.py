"""The releases and withdrawals of a client that go on after their callers have moved on.

Until such an *ending* has reached the server, the lock is busy there although nobody holds it. An
acquisition that has met one must therefore not return False. See ``Acquisition._outwaits_endings``.
"""

from typing import TYPE_CHECKING, NamedTuple

from fencedlock._core.claims import Claim
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.state_mutex import STATE_MUTEX

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


class Ending(NamedTuple):
    """One effort to remove a claim, or its hold, from the server."""

    claim: Claim
    loop: AbstractEventLoop | None
    """The event loop that has to run for it, or None if the heartbeat sends it."""
    began_at: float

    def can_end(self, blocked_loop: object) -> bool:
        """Return False if waiting for the ending is useless."""
        if self.loop is None:
            return True
        if now_seconds() >= self.began_at + self.claim.lease_seconds:
            return False  # After an interrupt, the loop never reports the end.
        return self.loop is not blocked_loop and self.loop.is_running()


class Endings:
    """The unfinished endings of each lock. Any thread may change them, under ``STATE_MUTEX``."""

    def __init__(self) -> None:
        self.by_name: dict[str, set[Ending]] = {}
        """It has only the names with an ending, so it is usually empty."""

    def begin(self, claim: Claim, loop: AbstractEventLoop | None = None) -> Ending:
        """Record an ending, which the caller has to pass to :meth:`finish`."""
        ending = Ending(claim, loop, now_seconds())
        with STATE_MUTEX:
            self.by_name.setdefault(claim.bound.name, set()).add(ending)
        return ending

    def finish(self, ending: Ending) -> None:
        """Forget an ending. If it has failed, begin its retry first."""
        name = ending.claim.bound.name
        with STATE_MUTEX:
            endings = self.by_name.get(name, set())
            endings.discard(ending)
            if not endings:
                self.by_name.pop(name, None)

    def claims_on(self, name: str, blocked_loop: object) -> frozenset[Claim]:
        """Return the claims on this lock, in any mode, that are being ended. Takes no mutex.

        ``blocked_loop`` is the event loop that can't run while the caller waits, or None.
        """
        endings = list(self.by_name.get(name, ()))
        return frozenset([each.claim for each in endings if each.can_end(blocked_loop)])
