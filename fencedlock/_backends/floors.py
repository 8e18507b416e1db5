"""Token floors: numbers that a client sends to the server, so that new tokens exceed them.

Fencing tokens must keep increasing, but a server can forget its last token in a restart or a
failover. Each client therefore remembers a lower bound for future tokens, the *floor*, and sends it
with every acquire request.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from fencedlock._platform.interrupts import make_mutex

SLACK_US = 1_000_000
"""The tolerance for the estimate of the server time, which is off by at most one round trip."""


class Floors:
    """One floor for all locks, and one for each lock whose tokens are ahead of the server's clock.

    Tokens usually follow the server's clock, so a single number is enough, and no memory is needed
    per lock. But :meth:`Client.raise_floor` can *lift* the tokens of one lock ahead of that clock,
    and this must not affect the other locks.

    The floor of a lifted lock is stored as an offset from the local clock, so that it keeps rising.
    With a fixed number, the tokens of other clients would pass the floor, and a server that forgot
    those tokens would issue them again. The offset is not relative to the server's clock, because
    the server that takes over in a failover may have a different time.

    Any thread may raise ``of_all`` and ``of_lifted``, under ``_mutex``. The mutex is reentrant,
    because a signal handler may acquire a lock meanwhile. Reading needs no mutex.
    """

    __slots__ = ("_mutex", "of_all", "of_lifted")

    def __init__(self) -> None:
        self.of_all: int = 0
        self.of_lifted: dict[str, int] = {}
        """For each lifted lock, how many µs its tokens are ahead of the local clock."""
        self._mutex: AbstractContextManager[bool] = make_mutex()

    def inherited(self) -> Floors:
        """Return the same floors with a new mutex, for a forked child.

        Another thread may have held the old mutex when the process forked.
        """
        made = Floors()
        made.of_all = self.of_all
        made.of_lifted = self.of_lifted
        return made

    def saw(self, name: str, token: int, server_us: int, local_us: int) -> None:
        """Record a token of this lock, with the approximate server and local time of its grant."""
        if token <= server_us + SLACK_US:
            self.lift_all(token)
        else:
            with self._mutex:
                self.of_lifted[name] = max(self.of_lifted.get(name, 0), token - local_us)

    def lift_all(self, token: int) -> None:
        """Raise the floor of all locks to at least this token."""
        with self._mutex:  # Otherwise another thread could overwrite the floor with a lower one.
            if token > self.of_all:  # noqa: PLR1730 - max() takes longer, and each grant runs this
                self.of_all = token

    def of(self, name: str, local_us: int) -> int:
        """Return the floor of this lock at this local time."""
        ahead = self.of_lifted.get(name)
        return self.of_all if ahead is None else max(self.of_all, local_us + ahead)
