"""``--busy``: so many callers on PostgreSQL that most of their commits are shared."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from fencedlock._backends.postgresql.group_commit import Group
from fencedlock._backends.postgresql.requests import Reply
from tests.tools.faults.history import History

CALLERS = 16
"""How many more threads each process has."""

NAMES = tuple([f"order{number}" for number in range(96)])
"""The locks that these threads use. Most acquisitions find theirs free, but many have to wait."""

SERVER_SETTINGS = {"fsync": "on", "commit_delay": "20000", "commit_siblings": "0"}
"""A slow disk. Without it, the callers would queue up only once the processors are exhausted."""


def record_groups(note: Callable[..., None]) -> None:
    """Write down how many acquisitions or releases each transaction of this process commits."""
    committed = Group.committed

    def recording(group: Group, reply: Reply) -> Reply:
        if group._carrier.operation is not None:
            note("commit", operations=len(reply.values) - reply.values.count("skipped"))
        return committed(group, reply)

    Group.committed = recording  # type: ignore[method-assign, assignment]


class Sharing(NamedTuple):
    """How much a run has used group commit."""

    sizes: list[int]
    """The number of operations in each commit of acquisitions or releases."""

    @property
    def shared_fraction(self) -> float:
        """The fraction of the commits that had more than one operation."""
        return sum(size > 1 for size in self.sizes) / max(1, len(self.sizes))

    def line(self) -> str:
        operations = sum(self.sizes)
        in_shared = sum(size for size in self.sizes if size > 1) / max(1, operations)
        return (
            f"{self.shared_fraction:.0%} of {len(self.sizes)} commits were shared, and these had "
            f"{in_shared:.0%} of {operations} acquisition and release requests"
        )


def sharing(history: History) -> Sharing:
    return Sharing([event.data["operations"] for event in history.notes if event.what == "commit"])
