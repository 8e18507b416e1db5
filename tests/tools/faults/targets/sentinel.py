"""A Redis master with two replicas, and three sentinels that perform failovers."""

import contextlib
import random
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import redis

from tests.support.servers import SentinelService, wait_for
from tests.tools.faults import planned
from tests.tools.faults.nemeses import EVERYBODY, Deed, Nemesis
from tests.tools.faults.targets.redis import Server, servers_in
from tests.tools.faults.targets.replicated import ReplicatedTarget

if TYPE_CHECKING:
    from tests.tools.faults.run import Run


def fail_over(run: Run, rng: random.Random) -> Deed:
    """Start a manual failover with ``SENTINEL FAILOVER``."""
    assert isinstance(run.target, SentinelTarget)
    with run.server_mutex:
        run.target.prepare_failover()
        yield EVERYBODY
        with contextlib.suppress(redis.ResponseError):  # already in progress, or no replica ready
            run.target.service.fail_over()
        yield ()
        run.target.settle()


def switch_over(run: Run, rng: random.Random) -> None:
    """Pause the master's writes, fail over, and make the old master a replica of the new one."""
    service = _ready_service(run)
    old = service.master
    with old.client() as master, redis.Redis(port=rng.choice(service.sentinels).port) as sentinel:

        def master_port() -> int:
            return int(sentinel.sentinel_get_master_addr_by_name(service.name, True)[1])

        master.execute_command("CLIENT", "PAUSE", 10_000, "WRITE")
        sentinel.execute_command("SENTINEL", "FAILOVER", service.name)
        wait_for(lambda: master_port() != old.port, "the sentinel promotes no replica")
        master.replicaof("127.0.0.1", str(master_port()))
        master.config_rewrite()
        master.execute_command("CLIENT", "UNPAUSE")
    _ready_service(run)


def reboot_replica(run: Run, rng: random.Random) -> None:
    """Shut down a replica, and start it again."""
    replica = rng.choice(run.target.followers())
    replica.shut_down()
    replica.start()
    _ready_service(run)


def reboot_sentinels(run: Run, rng: random.Random) -> None:
    """Shut down each sentinel in turn, and start it again."""
    for sentinel in _ready_service(run).sentinels:
        sentinel.shut_down()
        sentinel.start()
        _ready_service(run)


def _ready_service(run: Run) -> SentinelService:
    """Wait until the service is ready for the next step of planned work, and return it."""
    assert isinstance(run.target, SentinelTarget)
    wait_for(run.target.service.can_fail_over, "the sentinels do not see two healthy replicas")
    return run.target.service


class SentinelTarget(ReplicatedTarget):
    """A Sentinel deployment, in which one master stores all locks.

    With ``confirmed=True``, both replicas must confirm each grant. After a failover, no lock is
    then granted until the old master has become a replica, which takes the sentinels about ten
    seconds. Without a rest, one such outage would follow the other.
    """

    nemeses = (
        *ReplicatedTarget.nemeses,
        Nemesis("fail-over", fail_over, (0, 0.5)),
    )
    planned_work = (
        planned.operation("switchover", switch_over),
        planned.operation("reboot-replica", reboot_replica),
        planned.operation("reboot-sentinels", reboot_sentinels),
    )
    service: SentinelService

    def __init__(self, folder: Path, *, confirmed: bool = False) -> None:
        self.kind = "sentinel-confirmed" if confirmed else "sentinel"
        self.folder = folder
        self._confirmed = confirmed
        self._sentinel_settings: dict[str, int] = {}
        if confirmed:
            self.rest_factor = 3.0
        self.members = servers_in(folder, 3, Server)

    def use_production_timing(self) -> None:
        self._sentinel_settings = {
            "down-after-milliseconds": planned.DETECTION_MS,
            "failover-timeout": 180_000,  # the default
        }

    def prepare_failover(self) -> None:
        if not self._confirmed:
            super().prepare_failover()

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
        for setting, value in self._sentinel_settings.items():
            self.service.configure(setting, value)
        self.settle()

    def stop(self) -> None:
        if hasattr(self, "service"):
            self.service.close()
        super().stop()

    def url(self, _endpoints: Sequence[str]) -> str:
        return f"{self.service.url}?min_replicas=2" if self._confirmed else self.service.url

    def leftovers(self, name: str) -> set[str]:
        return self.service.master.leftovers(name) - {":withdrawn"}
