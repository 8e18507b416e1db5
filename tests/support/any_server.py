"""Makes a lock server of any kind: Redis in any topology, etcd, PostgreSQL, or none at all."""

import itertools
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from fencedlock._platform import liveness
from tests.support.etcd_servers import EtcdServer, any_etcd, find_etcd
from tests.support.postgresql_programs import installed_programs
from tests.support.postgresql_servers import (
    PgBouncerServer,
    PostgreSQLLockServer,
    any_postgresql,
    find_pgbouncer,
)
from tests.support.server_programs import version_of
from tests.support.servers import (
    REDIS_KINDS,
    SERVER_KINDS,
    TOPOLOGIES,
    EmbeddedServer,
    LockServer,
    NoServer,
    RedisServer,
    any_redis_server,
    find_redis_server,
)

WITH_TAKEOVER = pytest.mark.parametrize(
    "server_kind",
    [
        pytest.param(
            "embedded",
            marks=pytest.mark.skipif(not liveness.identity(), reason="only Linux has a /proc"),
        )
    ],
)
"""Runs a test on the only kind of server whose clients take over the locks of ended processes."""

_used_at: dict[str, float] = {}
"""When a test has last asked for each kind of server."""

_numbers = itertools.count(1)


def kinds_used_since(moment: float) -> frozenset[str]:
    """Return the kinds of server that tests have asked for since this monotonic time."""
    return frozenset(kind for kind, used_at in _used_at.items() if used_at >= moment)


def contract_kinds_and(*others: str) -> list[str]:
    """Return the kinds of server of the contract, and these others."""
    return [*SERVER_KINDS, *[kind for kind in others if kind not in SERVER_KINDS]]


def any_kind_of(family: str) -> str:
    """Return the kind of server to use when any server of this family will do."""
    return {"redis": any_redis_server, "etcd": any_etcd, "postgresql": any_postgresql}[family]()


def program_of(kind: str) -> str:
    """Return the path of this kind of server's program. Skip the test if there is none here."""
    if kind.startswith("etcd"):
        return find_etcd(kind)
    if kind.startswith("postgresql"):  # find_postgresql may have to copy the whole installation.
        folder = installed_programs(kind) or installed_programs("postgresql")
        return str(folder / "postgres") if folder else pytest.skip("there is no PostgreSQL")
    return find_pgbouncer() if kind == "pgbouncer" else find_redis_server(kind)


def describe_versions() -> str:
    """Return a line with the version of each kind of server."""
    kinds = (*REDIS_KINDS, "etcd", "etcd35", "postgresql", "postgresql18", "pgbouncer")
    return ", ".join(f"{kind} {_describe_version(kind)}" for kind in kinds)


def _describe_version(kind: str) -> str:
    try:
        return ".".join(map(str, version_of(program_of(kind))))
    except pytest.skip.Exception:
        return "(missing)"
    except OSError, subprocess.SubprocessError:
        return "(does not run)"


def make_server(folder: Path, kind: str, **settings: str) -> Any:
    """Return a server of this kind that is not started. Skip the test if there is none here.

    The kind ``cluster/valkey`` is a cluster of servers of the kind ``valkey``, and
    ``pgbouncer/postgresql`` is PgBouncer in front of a server of the kind ``postgresql``.
    """
    _used_at[kind] = time.monotonic()
    own = folder / f"server{next(_numbers)}"
    if kind == "memory":
        return NoServer()
    if kind == "embedded":
        any_redis_server()  # skips the test if there is none
        return EmbeddedServer(own)
    if kind.startswith("etcd"):
        find_etcd(kind)
        own.mkdir()
        return EtcdServer(own, kind, **settings)
    topology, _, of = kind.partition("/")
    if kind.startswith("postgresql"):
        own.mkdir()
        return PostgreSQLLockServer(own, kind, **settings)
    if topology == "pgbouncer":
        own.mkdir()
        return PgBouncerServer(own, of or any_postgresql(), **settings)
    binary = find_redis_server(of or any_redis_server() if topology in TOPOLOGIES else kind)
    own.mkdir()
    return TOPOLOGIES.get(topology, RedisServer)(own, binary, **settings)


def end_server(server: LockServer) -> None:
    """Kill a server for good. PostgreSQL also has standbys, and files outside of its folder."""
    if isinstance(server, PostgreSQLLockServer | PgBouncerServer):
        server.close()
    else:
        server.kill()


def restart_empty(server: LockServer) -> None:
    """Kill a server, and start it again without its data."""
    server.kill()
    if isinstance(server, EtcdServer):
        shutil.rmtree(server.folder / "data")
    elif isinstance(server, PostgreSQLLockServer | PgBouncerServer):
        server.erase()
    elif isinstance(server, RedisServer):
        shutil.rmtree(server.folder / "appendonlydir", ignore_errors=True)
        (server.folder / "appendonly.aof").unlink(missing_ok=True)
    server.start()


def shared_server(servers: dict[str, LockServer], folder: Path, kind: str) -> Any:
    """Return the started server of this kind that the tests of this worker share.

    If it does not start, each test that needs it fails at once.
    """
    _used_at[kind] = time.monotonic()
    if kind not in servers:
        servers[kind] = server = make_server(folder, kind)
        server.start()
        if isinstance(server, RedisServer):
            server.wait_until_old()
    shared: Any = servers[kind]
    assert shared.port, f"{kind} did not start for an earlier test, whose error says why"
    return shared
