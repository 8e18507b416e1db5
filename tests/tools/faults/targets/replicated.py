"""Code shared by Sentinel and Cluster, where a replica takes over from an unavailable master."""

import random
import time
from abc import abstractmethod
from typing import TYPE_CHECKING

from fencedlock._backends.redis.durability.survey import SURVEY_SECONDS
from tests.tools.faults.nemeses import NEMESES, Deed, Nemesis, down, frozen
from tests.tools.faults.rules import Bounds
from tests.tools.faults.targets.base import Target
from tests.tools.faults.targets.redis import Server

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

OF_NETWORKS = {"cut", "delay", "silence", "lose-replies", "late-packets", "partition"}
"""The network nemeses, which need a proxy between the clients and the servers.

Sentinel and Cluster tell the clients where to connect, so the clients would bypass a proxy.
"""


def restart_replica(run: Run, rng: random.Random) -> Deed:
    """Send ``SIGKILL`` to a replica, and restart it later with its data."""
    with run.server_mutex:
        _target(run).has_new_replica = True
        yield from down(rng.choice(run.target.followers()))


def kill_master(run: Run, rng: random.Random) -> Deed:
    """Send ``SIGKILL`` to a lock's master, and restart it later.

    If a failover has happened in the meantime, the old master rejoins as a replica.
    """
    target = _target(run)
    with run.server_mutex:
        target.prepare_failover()
        yield from down(target.master_for(rng.choice(run.names)))
        target.settle()


def freeze_master(run: Run, rng: random.Random) -> Deed:
    """Send ``SIGSTOP`` to a lock's master to cause a failover, and ``SIGCONT`` later."""
    target = _target(run)
    with run.server_mutex:
        target.prepare_failover()
        yield from frozen(target.master_for(rng.choice(run.names)))
        target.settle()


class ReplicatedTarget(Target):
    """Redis masters with replicas. Each subclass adds a nemesis for a manual failover."""

    lease_seconds = 4.0
    socket_timeout_seconds = 0.5
    bounds = Bounds(lease_seconds, expiry_seconds=4.0)  # nobody gets a lock during a failover
    nemeses: tuple[Nemesis, ...] = (
        *(each for each in NEMESES if each.name not in {"restart-server", *OF_NETWORKS}),
        Nemesis("restart-replica", restart_replica, (0, 0.5)),
        Nemesis("kill-master", kill_master, (0.5, 1)),
        Nemesis("freeze-master", freeze_master, (0.5, 1)),
    )

    has_new_replica = False

    def prepare_failover(self) -> None:
        """Wait until the clients know all replicas. An earlier failover may lose a grant."""
        if self.has_new_replica:
            self.settle()
            time.sleep(SURVEY_SECONDS + 1)
        self.has_new_replica = True  # The old master comes back as one.

    @abstractmethod
    def master_for(self, name: str, /) -> Server:
        """Return the master that stores the lock with this name."""

    def settle(self) -> None:
        """Wait until the servers have recovered from the last fault. The default does nothing."""

    def ports(self) -> list[int]:
        """Return no ports to proxy, because the servers tell the clients where to connect."""
        return []


def _target(run: Run) -> ReplicatedTarget:
    assert isinstance(run.target, ReplicatedTarget)
    return run.target
