"""A Redis Cluster of three masters, each with a replica."""

import random
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import redis
from redis.crc import key_slot

from fencedlock._platform.clock import now_seconds
from tests.support.servers import (
    form_cluster,
    id_in_cluster,
    moving_slot,
    replicate_in_cluster,
    system_program,
    wait_for,
)
from tests.tools.faults import planned
from tests.tools.faults.nemeses import EVERYBODY, Deed, Nemesis
from tests.tools.faults.targets.redis import Server, servers_in
from tests.tools.faults.targets.replicated import ReplicatedTarget

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

MASTERS = 3
RESHARDED_SLOTS = 200


def fail_over(run: Run, rng: random.Random) -> Deed:
    """Promote the replica of a lock's master with ``CLUSTER FAILOVER``, which loses no data."""
    target = _target(run)
    with run.server_mutex:
        target.has_new_replica = True
        yield EVERYBODY
        replica = target.replica_of(target.master_for(rng.choice(run.names)))
        with replica.node_client() as raw:
            raw.execute_command("CLUSTER", "FAILOVER")
        over_at = time.monotonic() + 6  # a manual failover times out after five seconds
        yield ()
        wait_for(lambda: replica in target.masters() or time.monotonic() > over_at, "no answer")
        target.settle()


def move_slot(run: Run, rng: random.Random) -> Deed:
    """Migrate a lock's hash slot to another master: move the keys, and reassign the slot later.

    Half of the time, the lock has a new name that the contenders are about to use.
    """
    target = _target(run)
    with run.server_mutex:
        yield EVERYBODY
        target.settle()
        upcoming = run.schedule.name_at(now_seconds() + rng.uniform(0.1, 0.5))
        slot = _slot_of(rng.choice([upcoming, rng.choice(run.names)]))
        source = target.master_of(slot)
        to = rng.choice([node for node in target.masters() if node is not source])
        with moving_slot(slot, source, to):
            yield ()
        target.settle()


def reshard(run: Run, rng: random.Random) -> None:
    """Move slots away from the master that has the most, with ``redis-cli --cluster reshard``."""
    target = _target(run)
    source = max(target.masters(), key=Node.count_slots)
    to = rng.choice([node for node in target.masters() if node is not source])
    wait_for(lambda: source.manage("check").returncode == 0, "the nodes disagree about the slots")
    done = source.manage(
        "reshard",
        *("--cluster-from", id_in_cluster(source), "--cluster-to", id_in_cluster(to)),
        *("--cluster-slots", str(RESHARDED_SLOTS), "--cluster-yes"),
    )
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr
    target.settle()


class Node(Server):
    """A node of the cluster."""

    def client(self, **settings: object) -> Any:
        """Return a client of the whole cluster."""
        given: Any = settings
        return redis.cluster.RedisCluster(host="127.0.0.1", port=self.port, **given)

    def count_slots(self) -> int:
        """Return how many hash slots this master has."""
        with self.node_client() as raw:
            ranges = raw.execute_command("CLUSTER", "SLOTS")
        return sum(last - first + 1 for first, last, owner, *_ in ranges if owner[1] == self.port)

    def manage(self, command: str, *options: str) -> subprocess.CompletedProcess[str]:
        """Run a command of ``redis-cli --cluster``."""
        words = ["redis-cli", "--cluster", command, f"127.0.0.1:{self.port}", *options]
        return subprocess.run(words, capture_output=True, text=True)


class ClusterTarget(ReplicatedTarget):
    """A Redis Cluster, which shards the locks across its masters."""

    kind = "cluster"
    nemeses = (
        *ReplicatedTarget.nemeses,
        Nemesis("fail-over", fail_over, (0, 0.5)),
        Nemesis("move-slot", move_slot, (0, 1.5)),
    )
    planned_work = (
        Nemesis("switchover", fail_over, (0, 0)),
        planned.operation("reshard", reshard),
        Nemesis("move-slot", move_slot, (0, 0)),  # A resharding seldom hits the contended locks.
    )

    members: list[Node]

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.members = servers_in(folder, 2 * MASTERS, Node)
        for node in self.members:
            node.settings |= {"cluster-enabled": "yes", "cluster-node-timeout": "1000"}

    def use_production_timing(self) -> None:
        for node in self.members:
            node.settings["cluster-node-timeout"] = str(planned.DETECTION_MS)

    def why_not(self, nemesis: str) -> str | None:
        is_missing = nemesis == "reshard" and system_program("redis-cli") is None
        return "the system has no redis-cli" if is_missing else None

    def master_for(self, name: str) -> Node:
        return self.master_of(_slot_of(name))

    def masters(self) -> list[Node]:
        return [node for node in self.members if _role_of(node)[0] == b"master"]

    def followers(self) -> list[Node]:
        return [node for node in self.members if _role_of(node)[0] == b"slave"]

    def master_of(self, slot: int) -> Node:
        """Return the master that owns this hash slot."""
        for node in self.masters():
            with node.node_client() as raw:
                for first, last, (_, port, *_), *_ in raw.execute_command("CLUSTER", "SLOTS"):
                    if first <= slot <= last and port == node.port:
                        return node
        raise AssertionError(f"no node has the slot {slot}")

    def replica_of(self, master: Node) -> Node:
        return next(node for node in self.followers() if _role_of(node)[2] == master.port)

    def settle(self) -> None:
        """Wait until the cluster is healthy and each master has a connected replica."""
        wait_for(self._is_settled, "the cluster does not recover")

    def _is_settled(self) -> bool:
        for node in self.members:
            with node.node_client() as raw:
                if b"cluster_state:ok" not in raw.execute_command("CLUSTER", "INFO"):
                    return False
        roles = [_role_of(node) for node in self.members]
        followed = {role[2] for role in roles if role[0] == b"slave" and role[3] == b"connected"}
        return len(followed) == MASTERS and followed == {node.port for node in self.masters()}

    def start(self) -> None:
        super().start()
        masters, replicas = self.members[:MASTERS], self.members[MASTERS:]
        form_cluster(masters)
        for master, replica in zip(masters, replicas, strict=True):
            replicate_in_cluster(replica, master)

    def url(self, _endpoints: Sequence[str]) -> str:
        return f"redis+cluster://{','.join(f'127.0.0.1:{node.port}' for node in self.members)}"

    def leftovers(self, name: str) -> set[str]:
        return self.members[0].leftovers(name) - {":withdrawn"}


def _slot_of(name: str) -> int:
    return int(key_slot(f"fencedlock:{{{name}}}".encode()))


def _role_of(node: Node) -> Any:
    with node.node_client() as raw:
        return raw.role()


def _target(run: Run) -> ClusterTarget:
    assert isinstance(run.target, ClusterTarget)
    return run.target
