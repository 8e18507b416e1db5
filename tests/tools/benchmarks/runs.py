"""Describes a run of a benchmark: its command, and the versions that it was made with."""

from __future__ import annotations

import os
import platform
import shlex
import subprocess
from argparse import Namespace
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version

from tests.support.etcd_servers import any_etcd, find_etcd
from tests.support.postgresql_programs import find_postgresql
from tests.support.postgresql_servers import any_postgresql
from tests.support.servers import any_redis_server, find_redis_server
from tests.tools.benchmarks.peers import MODULES
from tests.tools.benchmarks.tables import Table


def describe_run(command: list[str], families: Iterable[str], packages: Iterable[str] = ()) -> str:
    """Return the command that repeats this run, and the versions that it was made with."""
    facts = [f"Python {platform.python_version()}", f"{os.cpu_count()} CPUs", platform.system()]
    for program in dict.fromkeys(_program(each.removesuffix("-tls")) for each in families):
        output = subprocess.check_output([program, "--version"], text=True)
        facts.append(output.splitlines()[0])
    for package in ("redis", "hiredis", "grpcio", "psycopg", *MODULES, *packages):
        with suppress(PackageNotFoundError):
            facts.append(f"{package} {version(package)}")
    return f"``{shlex.join(command)}``\n\n{'; '.join(facts)}\n"


def publish(table: Table, program: str, options: Namespace, families: Iterable[str]) -> None:
    """Write a table into the folder of ``--report``, with the description of its run."""
    table.save(options.report)
    command = [*program.split(), "--rounds", str(options.rounds)]
    command += ["--seconds", f"{options.seconds:g}", "--report", "docs/speed"]
    (options.report / f"{table.name}-run.txt").write_text(describe_run(command, families))


def _program(family: str) -> str:
    if family == "postgresql":
        return str(find_postgresql(any_postgresql()) / "postgres")
    return str(find_etcd(any_etcd()) if family == "etcd" else find_redis_server(any_redis_server()))
