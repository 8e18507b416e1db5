"""Code shared by Sentinel and Cluster, where a replica takes over from an unavailable master."""

from __future__ import annotations

import random
from abc import abstractmethod
from typing import TYPE_CHECKING

from tests.tools.faults.nemeses import NEMESES, Deed, Nemesis, down, frozen
from tests.tools.faults.rules import Bounds
from tests.tools.faults.targets.base import Target
from tests.tools.faults.targets.redis import Server

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

OF_NETWORKS = {"cut", "delay", "silence", "lose-replies", "late-packets", "partition"}
"""The nemeses that stand between clients and servers.

Nobody can stand there if the servers tell the clients where to connect.
"""


def restart_replica(run: Run, rng: random.Random) -> Deed:
    """``SIGKILL`` of a replica. It comes back with its data."""
    with run.server_mutex:
        yield from down(rng.choice(run.target.followers()))


def kill_master(run: Run, rng: random.Random) -> Deed:
    """``SIGKILL`` of the master of a lock. It comes back as a replica."""
    target = _target(run)
    with run.server_mutex:
        yield from down(target.master_for(rng.choice(run.names)))
        target.settle()


def freeze_master(run: Run, rng: random.Random) -> Deed:
    """``SIGSTOP`` of the master of a lock, until after a replica has taken over."""
    target = _target(run)
    with run.server_mutex:
        yield from frozen(target.master_for(rng.choice(run.names)))
        target.settle()


class ReplicatedTarget(Target):
    """Masters with replicas. Each kind adds how an operator lets a replica take over."""

    lease_seconds = 4.0
    socket_timeout_seconds = 0.5
    bounds = Bounds(lease_seconds, expiry_seconds=4.0)  # nobody gets a lock during a failover
    nemeses: tuple[Nemesis, ...] = (
        *(each for each in NEMESES if each.name not in {"restart-server", *OF_NETWORKS}),
        Nemesis("restart-replica", restart_replica, (0, 0.5)),
        # A replica may take over that does not know the last grants. Their holders believe in them
        # until their leases end, or until a renewal tells them.
        Nemesis("kill-master", kill_master, (0.5, 1), breaks_exclusion=True, aftermath_leases=1),
        Nemesis(
            "freeze-master", freeze_master, (0.5, 1), breaks_exclusion=True, aftermath_leases=1
        ),
    )

    @abstractmethod
    def master_for(self, name: str, /) -> Server:
        """Return the master that has the lock of this name."""

    def settle(self) -> None:
        """Wait until all is as it was before the last fault, if the next one needs that."""

    def ports(self) -> list[int]:
        """Return nothing, because the servers tell the clients where to connect."""
        return []


def _target(run: Run) -> ReplicatedTarget:
    assert isinstance(run.target, ReplicatedTarget)
    return run.target
