"""The floors of tokens: the lowest token that a client accepts from a server for each lock."""

from __future__ import annotations

from contextlib import AbstractContextManager

from fencedlock._platform.interrupts import make_mutex

SLACK_US = 1_000_000
"""The tolerance for the estimate of the server's time, which is off by at most a request's time."""


MAX_TOKEN = 2**53
"""The bound of all tokens. Lua counts exactly up to here, and the scripts refuse more."""


class Floors:
    """One floor for all locks, and one for each lock whose tokens are ahead of the server's clock.

    Tokens usually follow the server's clock, so one number is enough and takes no memory for each
    lock. But a lock that :meth:`Client.raise_floor` lifted must not lift the others.

    The floor of a lifted lock is kept as how far its tokens are ahead of this process's clock, so
    that it rises with that clock. Tokens that are issued to others would pass a mere number, and a
    server that forgot them would issue them once more. The floor is not relative to the server's
    clock, because a server that takes over may have another time.
    """

    __slots__ = ("_mutex", "of_all", "of_lifted")

    def __init__(self) -> None:
        self.of_all: int = 0
        self.of_lifted: dict[str, int] = {}
        """How many µs the tokens of each lifted lock are ahead of this process's clock."""
        self._mutex: AbstractContextManager[bool] = make_mutex()

    def inherited(self) -> Floors:
        """Return the same floors in a forked child.

        Another thread may have held the mutex when the process was forked.
        """
        made = Floors()
        made.of_all = self.of_all
        made.of_lifted = self.of_lifted
        return made

    def saw(self, name: str, token: int, server_us: int, local_us: int) -> None:
        """Record a token of this lock, and about when it was issued.

        The time is given by the clock of the server and by that of this process.
        """
        if token <= server_us + SLACK_US:
            self.lift_all(token)
        else:
            with self._mutex:
                self.of_lifted[name] = max(self.of_lifted.get(name, 0), token - local_us)

    def lift_all(self, token: int) -> None:
        """Make this the least floor of all locks."""
        with self._mutex:  # otherwise another thread could write a lower one over this one
            if token > self.of_all:  # noqa: PLR1730 - max() takes longer, and each grant runs this
                self.of_all = token

    def of(self, name: str, local_us: int) -> int:
        """Return the floor of this lock at this time of this process."""
        ahead = self.of_lifted.get(name)
        return self.of_all if ahead is None else max(self.of_all, local_us + ahead)
