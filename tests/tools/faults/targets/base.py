"""The interface between a run and its lock servers.

Each kind of server has a module in this package that starts, breaks and restores the servers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.tools.faults.clocks import WallClock
from tests.tools.faults.nemeses import Nemesis
from tests.tools.faults.rules import Bounds


class Target(ABC):
    """Lock servers of one kind, that belong to one run."""

    kind: str
    folder: Path
    """What belongs to the run."""
    lease_seconds: float
    socket_timeout_seconds: float
    bounds: Bounds
    members: Sequence[Any]
    """The servers' processes: each can be killed, frozen, thawed and started again with its data.
    """
    nemeses: tuple[Nemesis, ...]
    """All that these servers can suffer: those that any can, and more."""
    clock: WallClock | None = None
    """The clock of one server, if it can be set."""

    def use_clock(self) -> None:  # noqa: B027 (most targets have nothing to do)
        """Prepare the servers, before they start, for a run that sets :attr:`clock`."""

    def use_ample_lease(self, lease_seconds: float, socket_timeout_seconds: float) -> None:
        """Replace the short lease by one that neither a slow link nor a busy machine can use up."""
        self.lease_seconds = lease_seconds
        self.socket_timeout_seconds = socket_timeout_seconds
        self.bounds = replace(self.bounds, lease_seconds=lease_seconds, has_ample_lease=True)

    def followers(self) -> Sequence[Any]:
        """The members that don't lead the others."""
        return self.members

    def start(self) -> None:
        """Start all servers; skips, with the reason, where there are none of this kind."""
        for member in self.members:
            member.start()

    def stop(self) -> None:
        for member in self.members:
            member.kill()

    def ports(self) -> list[int]:
        """Where clients connect, in an order that does not change."""
        return [member.port for member in self.members]

    @abstractmethod
    def url(self, endpoints: Sequence[str]) -> str:
        """The target of ``fencedlock.connect``, if the ports are reached at these endpoints."""

    def direct_url(self) -> str:
        """Return the URL for a client whose network no nemesis breaks."""
        return self.url([f"127.0.0.1:{port}" for port in self.ports()])

    def prepared_stores(self) -> dict[str, Any]:
        """Make the registers that are in the started servers themselves, if there are any. Return
        the arguments with which to connect to each.
        """
        return {}

    def why_not(self, nemesis: str, /) -> str | None:  # noqa: ARG002
        """Why these servers can't suffer from it here; None if they can."""
        return None

    def leftovers(self, name: str) -> set[str]:
        """What the servers keep of a lock that nobody holds or waits for, and should not."""
        found = set[str]().union(*(member.leftovers(name) for member in self.members))
        return found - {":withdrawn"}
