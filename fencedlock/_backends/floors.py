"""Token floors: numbers that a client sends to the server, so that new tokens exceed them.

Fencing tokens must keep increasing, but a server can forget its last token in a restart or a
failover. Each client therefore remembers a lower bound for future tokens, the *floor*, and sends it
with every acquire request.
"""

from collections import Counter
from contextlib import AbstractContextManager

from fencedlock._platform.interrupts import make_mutex

SLACK_US = 1_000_000
"""The tolerance for the estimate of the server time, which is off by at most one round trip."""

MAX_LIFTED = 10_000
"""The most locks with a floor of their own. After the clock was set back, every lock gets one."""


class Floors:
    """One floor for all locks, and one for each lock whose tokens are ahead of the server's clock.

    Tokens usually follow the server's clock, so a single number is enough, and no memory is needed
    per lock. But :meth:`Client.raise_floor` can *lift* the tokens of one lock ahead of that clock,
    and this must not affect the other locks. A lift within :data:`SLACK_US` does, harmlessly.

    The floor of a lifted lock is stored as an offset from the local clock, so that it keeps rising.
    With a fixed number, the tokens of other clients would pass the floor, and a server that forgot
    those tokens would issue them again. The offset is not relative to the server's clock, because
    the server that takes over in a failover may have a different time.

    Any thread may change the fields, under ``_mutex``. Reading needs no mutex.

    Interrupts: reentrant.
    """

    __slots__ = ("_mutex", "_uses", "of_all", "of_lifted")

    def __init__(self) -> None:
        self.of_all: int = 0
        self.of_lifted: dict[str, int] = {}
        """For each lifted lock, how many µs its tokens are ahead of the local clock."""
        self._uses: Counter[str] = Counter()
        """How many tokens of each lifted lock were recorded."""
        self._mutex: AbstractContextManager[bool] = make_mutex()

    def inherited(self) -> Floors:
        """Return the same floors with a new mutex, for a forked child.

        Another thread may have held the old mutex when the process forked.
        """
        made = Floors()
        made.of_all = self.of_all
        made.of_lifted = self.of_lifted
        made._uses = self._uses
        return made

    def saw(self, name: str, token: int, server_us: int, local_us: int) -> None:
        """Record a token of this lock, with the approximate server and local time of its grant."""
        if token <= server_us + SLACK_US:
            self.lift_all(token)
        else:
            with self._mutex:
                if name not in self.of_lifted and len(self.of_lifted) >= MAX_LIFTED:
                    self._make_room()
                self.of_lifted[name] = max(self.of_lifted.get(name, 0), token - local_us)
                self._uses[name] += 1

    def _make_room(self) -> None:
        """Keep the quarter of the floors that is furthest ahead, and the most used quarter.

        New names that are ahead only because the clock was set back are all about equally far
        ahead, and are rarely used again. The dropped floors must not raise ``of_all``, because some
        of them may come from ``raise_floor``.
        """
        lifted = self.of_lifted.copy()
        furthest = sorted(lifted, key=lifted.__getitem__)[-MAX_LIFTED // 4 :]
        most_used = sorted(lifted, key=self._uses.__getitem__)[-MAX_LIFTED // 4 :]
        for name in lifted.keys() - {*furthest, *most_used}:
            self._uses.pop(name, None)
            self.of_lifted.pop(name, None)

    def lift_all(self, token: int) -> None:
        """Raise the floor of all locks to at least this token."""
        with self._mutex:  # Otherwise another thread could overwrite the floor with a lower one.
            if token > self.of_all:  # noqa: PLR1730 - max() takes longer, and each grant runs this
                self.of_all = token

    def of(self, name: str, local_us: int) -> int:
        """Return the floor of this lock at this local time."""
        ahead = self.of_lifted.get(name)
        return self.of_all if ahead is None else max(self.of_all, local_us + ahead)
