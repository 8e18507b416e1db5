"""A Redis master with two replicas, and three sentinels that perform failovers."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import redis

from tests.support.servers import SentinelService, wait_for
from tests.tools.faults.nemeses import EVERYBODY, Deed, Nemesis
from tests.tools.faults.targets.redis import Server, servers_in
from tests.tools.faults.targets.replicated import ReplicatedTarget

if TYPE_CHECKING:
    from tests.tools.faults.run import Run


def fail_over(run: Run, rng: random.Random) -> Deed:
    """Start a manual failover with ``SENTINEL FAILOVER``."""
    assert isinstance(run.target, SentinelTarget)
    with run.server_mutex:
        yield EVERYBODY
        with contextlib.suppress(redis.ResponseError):  # already in progress, or no replica ready
            run.target.service.fail_over()
        yield ()
        run.target.settle()


class SentinelTarget(ReplicatedTarget):
    """A Sentinel deployment, in which one master stores all locks.

    With ``confirmed=True``, both replicas must confirm each grant, so a failover must not break
    mutual exclusion.
    """

    nemeses = (
        *ReplicatedTarget.nemeses,
        Nemesis("fail-over", fail_over, (0, 0.5), breaks_exclusion=True, aftermath_leases=1),
    )
    service: SentinelService

    def __init__(self, folder: Path, *, confirmed: bool = False) -> None:
        self.kind = "sentinel-confirmed" if confirmed else "sentinel"
        self.folder = folder
        self._confirmed = confirmed
        if confirmed:
            self.nemeses = tuple(
                replace(nemesis, breaks_exclusion=False, aftermath_leases=0)
                for nemesis in self.nemeses
            )
        self.members = servers_in(folder, 3, Server)

    def master_for(self, _name: str) -> Any:
        return self.service.master

    def followers(self) -> list[Server]:
        master = self.service.master
        return [member for member in self.members if member is not master]

    def settle(self) -> None:
        """Wait until the sentinels agree on a master, and both replicas are connected to it."""
        wait_for(self.service.is_settled, "the sentinels do not agree")

    def start(self) -> None:
        super().start()
        self.service = SentinelService([*self.members])
        self.settle()

    def stop(self) -> None:
        if hasattr(self, "service"):
            self.service.close()
        super().stop()

    def url(self, _endpoints: Sequence[str]) -> str:
        return f"{self.service.url}?min_replicas=2" if self._confirmed else self.service.url

    def leftovers(self, name: str) -> set[str]:
        return self.service.master.leftovers(name) - {":withdrawn"}
