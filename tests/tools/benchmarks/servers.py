"""Starts the servers of the benchmarks.

Redis and etcd keep their data in memory. PostgreSQL has its default settings, so a durable grant
waits for the disk. Its files are in the temporary folder. If that folder is kept in memory, set
``TMPDIR`` to a folder on a disk. All connections use TCP.
"""

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import trustme

from tests.support.etcd_servers import EtcdCluster, EtcdServer, any_etcd
from tests.support.postgresql_programs import run
from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer, any_postgresql
from tests.support.servers import (
    ClusterServer,
    QuorumServer,
    RedisServer,
    SentinelServer,
    any_redis_server,
    find_redis_server,
)

_DEFAULT_SETTINGS = {
    "fsync": "on",
    "shared_buffers": "128MB",
    "max_connections": "100",
    "wal_keep_size": "0",
}
"""PostgreSQL's defaults for the settings that the servers of the tests change."""

_REDIS_GROUPS = {"sentinel": SentinelServer, "cluster": ClusterServer, "quorum": QuorumServer}

DatabaseServer = PostgreSQLLockServer | PgBouncerServer


@contextmanager
def new_server(family: str, **settings: str) -> Iterator[Any]:
    in_memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(prefix="flb", dir=in_memory) as folder:
        if family == "etcd":
            server: Any = EtcdServer(Path(folder), any_etcd(), **settings)
        else:
            make = _REDIS_GROUPS.get(family, RedisServer)
            server = make(Path(folder), find_redis_server(any_redis_server()), **settings)
        try:
            yield server.start()
        finally:
            server.kill()


class EtcdWithTLS(NamedTuple):
    pid: int
    port: int
    url: str


@contextmanager
def new_etcd_with_tls() -> Iterator[EtcdWithTLS]:
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    with (
        authority.cert_pem.tempfile() as ca,
        certificate.tempfile() as own,
        new_server("etcd", cert_file=own, key_file=own) as server,
    ):
        yield EtcdWithTLS(server.process.pid, server.port, f"etcds://{server.endpoint}?ca={ca}")


@contextmanager
def new_etcd_cluster_with_tls() -> Iterator[tuple[list[EtcdServer], str]]:
    """Yield three members, and the file of their certificate authority."""
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    with (
        authority.cert_pem.tempfile() as ca,
        certificate.tempfile() as own,
        tempfile.TemporaryDirectory(prefix="flb") as folder,
    ):
        cluster = EtcdCluster(Path(folder), any_etcd(), cert_file=own, key_file=own)
        try:
            for member in cluster.members:
                member.start()
            yield cluster.members, ca
        finally:
            cluster.kill()


@contextmanager
def new_postgresql(*, with_pooler: bool, **settings: str) -> Iterator[DatabaseServer]:
    make = PgBouncerServer if with_pooler else PostgreSQLLockServer
    with (
        tempfile.TemporaryDirectory(prefix="flb") as folder,
        closing(make(Path(folder), any_postgresql(), **_DEFAULT_SETTINGS | settings)) as server,
    ):
        # The data directory of the tests has WAL segments of 1 MB, which cost more calls of fsync.
        options = ("-Upostgres", "--auth=trust", "-EUTF8", "--locale=C")
        run(server.direct.programs / "initdb", f"--pgdata={server.direct.data}", *options)
        yield server.start()
