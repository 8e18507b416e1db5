"""Publishes the table of a benchmark, and prints the versions that it was measured with."""

import os
import platform
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from tests.support.etcd_servers import any_etcd, find_etcd
from tests.support.postgresql_programs import find_postgresql
from tests.support.postgresql_servers import any_postgresql
from tests.support.servers import any_redis_server, find_redis_server
from tests.tools.benchmarks.peers import MODULES
from tests.tools.benchmarks.tables import Table


def publish(table: Table, folder: Path, families: Iterable[str]) -> None:
    """Save a table in the folder. The versions are printed, for ``docs/speed.rst``."""
    table.save(folder)
    facts = [f"Python {platform.python_version()}", f"{os.cpu_count()} CPUs", platform.system()]
    for program in dict.fromkeys(_program(each.removesuffix("-tls")) for each in families):
        output = subprocess.check_output([program, "--version"], text=True)
        facts.append(output.splitlines()[0])
    for package in ("redis", "hiredis", "grpcio", "psycopg", *MODULES):
        with suppress(PackageNotFoundError):
            facts.append(f"{package} {version(package)}")
    print("; ".join(facts))


def _program(family: str) -> str:
    if family == "postgresql":
        return str(find_postgresql(any_postgresql()) / "postgres")
    return str(find_etcd(any_etcd()) if family == "etcd" else find_redis_server(any_redis_server()))
