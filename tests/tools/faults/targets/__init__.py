"""The lock server deployments that faults can be injected into, by name."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.tools.faults.targets.base import Target
from tests.tools.faults.targets.cluster import ClusterTarget
from tests.tools.faults.targets.etcd import EtcdClusterTarget, EtcdTarget
from tests.tools.faults.targets.postgresql import (
    ListeningPgBouncerTarget,
    NonDurableTarget,
    PgBouncerTarget,
    PostgreSQLTarget,
)
from tests.tools.faults.targets.postgresql_standbys import (
    AsynchronousTarget,
    PooledAsynchronousTarget,
    SynchronousTarget,
)
from tests.tools.faults.targets.quorum import QuorumTarget
from tests.tools.faults.targets.redis import RedisTarget
from tests.tools.faults.targets.sentinel import SentinelTarget

TARGETS: dict[str, Callable[[Path], Target]] = {
    "redis": partial(RedisTarget, kind="redis"),
    "redis6": partial(RedisTarget, kind="redis6"),
    "redis8": partial(RedisTarget, kind="redis8"),
    "valkey": partial(RedisTarget, kind="valkey"),
    "sentinel": SentinelTarget,
    "sentinel-confirmed": partial(SentinelTarget, confirmed=True),
    "cluster": ClusterTarget,
    "quorum": QuorumTarget,
    "etcd": partial(EtcdTarget, kind="etcd"),
    "etcd35": partial(EtcdTarget, kind="etcd35"),
    "etcd-cluster": partial(EtcdClusterTarget, kind="etcd35"),
    "postgresql": PostgreSQLTarget,
    "postgresql-nondurable": NonDurableTarget,
    "postgresql-sync": SynchronousTarget,
    "postgresql-sync-system": partial(SynchronousTarget, programs="postgresql"),
    "postgresql-async": AsynchronousTarget,
    "postgresql-async-system": partial(AsynchronousTarget, programs="postgresql"),
    "pgbouncer": PgBouncerTarget,
    "pgbouncer-listen": ListeningPgBouncerTarget,
    "pgbouncer-async": PooledAsynchronousTarget,
}

DEPLOYMENTS = (
    *("valkey", "sentinel", "sentinel-confirmed", "cluster", "quorum", "etcd35", "etcd-cluster"),
    *("postgresql", "postgresql-nondurable", "postgresql-sync", "postgresql-async"),
    *("pgbouncer", "pgbouncer-listen"),
)
"""One target for each way to deploy the lock servers. The others differ only in their versions."""

MAINTAINED = ("sentinel", "cluster", "etcd-cluster", "postgresql-sync", "postgresql-async")
"""The deployments for ``--planned``."""
