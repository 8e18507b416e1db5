"""Three independent Redis servers, of which a majority has to grant a lock."""

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import fencedlock
from tests.support.servers import find_redis_server
from tests.tools.faults import clocks
from tests.tools.faults.nemeses import EVERYBODY, NEMESES, Deed, Nemesis
from tests.tools.faults.rules import Bounds
from tests.tools.faults.targets.base import Target
from tests.tools.faults.targets.redis import Server, servers_in, step_server_clock, why_no_clock

if TYPE_CHECKING:
    from tests.tools.faults.run import Run


SPARES_SERVERS = {
    *("fork-client", "fork-client-in-c", "interrupt-client", "step-client-clock"),
    "bad-application",
}
"""The nemeses that do not prevent a client from acquiring a lock on all servers."""


def wipe_some(run: Run, rng: random.Random) -> Deed:
    """Send ``SIGKILL`` to some or all servers, and restart them later without their data."""
    members = run.target.members
    servers = rng.sample(members, rng.randint(1, len(members)))
    with run.server_mutex:
        yield EVERYBODY
        for server in servers:
            server.kill()
            server.forget()
        try:
            yield ()
        finally:
            for server in servers:
                server.start()


class QuorumTarget(Target):
    """Three independent Redis servers.

    If Valkey and libfaketime are installed, the first server is Valkey with an adjustable clock.
    """

    kind = "quorum"
    lease_seconds = 1.0
    quarantine_seconds = 1.5 * lease_seconds  # the longest lease that contenders request
    socket_timeout_seconds = 0.5
    nemeses = (
        *NEMESES,
        Nemesis("wipe-some", wipe_some, (0, 0.7)),
        # A server whose clock jumps forward expires its locks too early, so each holder must also
        # have the lock on both other servers. Exclude the nemeses that could prevent this.
        Nemesis(
            "step-server-clock",
            step_server_clock,
            (0.5, 3),
            not_with=(
                "wipe-some",
                *(each.name for each in NEMESES if each.name not in SPARES_SERVERS),
            ),
        ),
    )
    bounds = Bounds(
        lease_seconds,
        # Redis reports its uptime only in whole seconds.
        expiry_seconds=quarantine_seconds + 2.1,
        agreement_seconds=lease_seconds,
    )

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.members = servers_in(folder, 3, Server)
        if clocks.why_not_valkey() is None:
            self.clock = clocks.WallClock(folder / "server-clock")
            self.members[0] = Server(
                self.members[0].folder, find_redis_server("valkey"), self.clock.environment
            )

    def use_ample_lease(self, lease_seconds: float, socket_timeout_seconds: float) -> None:
        extra_seconds = self.quarantine_seconds * (lease_seconds / self.lease_seconds - 1)
        super().use_ample_lease(lease_seconds, socket_timeout_seconds)
        self.quarantine_seconds += extra_seconds
        self.bounds = replace(
            self.bounds,
            expiry_seconds=self.bounds.expiry_seconds + extra_seconds,
            agreement_seconds=lease_seconds,
        )

    def why_not(self, nemesis: str) -> str | None:
        """Return why the nemesis can't run in this environment, or None if it can."""
        return why_no_clock(self, nemesis)

    def leftovers(self, name: str) -> set[str]:
        """Try to acquire and release the lock on each server, then return the leftover records.

        An acquisition through the quorum does not wait for the slowest server, which may never get
        the request. That server would keep the queue entries of dead waiters for several seconds.
        """
        for member in self.members:
            with fencedlock.connect(member.url) as client:
                lock = fencedlock.Lock(name, client=client)
                if lock.acquire(timeout=1):
                    lock.release()
        return super().leftovers(name)

    def url(self, endpoints: Sequence[str]) -> str:
        return f"redis+quorum://{','.join(endpoints)}/0?quarantine={self.quarantine_seconds}"
