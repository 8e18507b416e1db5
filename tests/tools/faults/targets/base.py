"""The interface between a run and its lock servers.

Each kind of server has a module in this package that starts, breaks and restores the servers.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.tools.faults.clocks import WallClock
from tests.tools.faults.nemeses import Nemesis
from tests.tools.faults.rules import Bounds


class Target(ABC):
    """The lock servers of one run, all of the same kind."""

    kind: str
    folder: Path
    """The directory for the run's files."""
    lease_seconds: float
    socket_timeout_seconds: float
    bounds: Bounds
    members: Sequence[Any]
    """The servers. Each can be killed, frozen, resumed, and restarted with its data."""
    nemeses: tuple[Nemesis, ...]
    """The nemeses that this target supports, both generic and server-specific."""
    planned_work: tuple[Nemesis, ...] = ()
    """The operations of ``--planned``."""
    rest_factor = 0.0
    """After a fault of the servers, they are left alone for this many times its duration."""
    clock: WallClock | None = None
    """The adjustable wall clock of one or more servers, or None if there is no such clock."""

    def known_nemeses(self, *, is_planned: bool) -> tuple[Nemesis, ...]:
        """Return the nemeses that a run may choose by their names.

        A run of planned work may also choose a fault, to show that its rule detects the damage.
        """
        work = self.planned_work if is_planned else ()
        names = {nemesis.name for nemesis in work}
        return (*work, *(nemesis for nemesis in self.nemeses if nemesis.name not in names))

    def use_clock(self) -> None:  # noqa: B027 (most targets have nothing to do)
        """Prepare the servers, before they start, for a run that sets :attr:`clock`."""

    def use_ample_lease(self, lease_seconds: float, socket_timeout_seconds: float) -> None:
        """Use a lease so long that neither a slow link nor a busy machine makes it expire."""
        self.lease_seconds = lease_seconds
        self.socket_timeout_seconds = socket_timeout_seconds
        self.bounds = replace(self.bounds, lease_seconds=lease_seconds, has_ample_lease=True)

    def use_production_timing(self) -> None:  # noqa: B027 (most targets have nothing to do)
        """Before the servers start, undo the settings that make them detect failures quickly."""

    def followers(self) -> Sequence[Any]:
        """Return the servers that are not a leader or master. The default is all servers."""
        return self.members

    def start(self) -> None:
        """Start all servers."""
        for member in self.members:
            member.start()

    def stop(self) -> None:
        for member in self.members:
            member.kill()

    def ports(self) -> list[int]:
        """Return the ports that clients connect to, always in the same order."""
        return [member.port for member in self.members]

    @abstractmethod
    def url(self, endpoints: Sequence[str]) -> str:
        """Return the URL for ``fencedlock.connect``, given an endpoint for each port."""

    def direct_url(self) -> str:
        """Return a URL that bypasses the injected network faults."""
        return self.url([f"127.0.0.1:{port}" for port in self.ports()])

    def prepared_stores(self) -> dict[str, Any]:
        """Create the registers, if any, that are stored on the running lock servers.

        Return the connection arguments for each register.
        """
        return {}

    def why_not(self, nemesis: str, /) -> str | None:  # noqa: ARG002
        """Return why the nemesis can't run in this environment, or None if it can."""
        return None

    def leftovers(self, name: str) -> set[str]:
        """Return the kinds of records that wrongly remain of a lock with no holder or waiter."""
        found = set[str]().union(*(member.leftovers(name) for member in self.members))
        return found - {":withdrawn"}
