"""Describes a run of the benchmarks: its command, and the versions that it was made with."""

from __future__ import annotations

import os
import platform
import shlex
import subprocess
from importlib.metadata import PackageNotFoundError, version

from tests.support.etcd_servers import any_etcd, find_etcd
from tests.support.servers import any_redis_server, find_redis_server
from tests.tools.benchmarks import postgresql

PACKAGES = {
    "python-redis-lock": "python-redis-lock",
    "redis-py Lock": "redis",
    "pottery Redlock": "pottery",
    "py-redis-semaphore": "py-redis-semaphore",
    "redis-fifo-lock": "redis-fifo-lock",
    "fencekit": "fencekit",
}
"""Maps each peer to the package that it comes from."""


def describe_run(command: list[str], *, with_postgresql: bool) -> str:
    """Return the command that repeats this run, and the versions that it was made with."""
    programs = [find_redis_server(any_redis_server()), find_etcd(any_etcd())]
    distributions = ["hiredis", *PACKAGES.values(), "grpcio"]
    if with_postgresql:
        programs += postgresql.programs()
        distributions.append("psycopg")
    servers = [
        subprocess.run(
            [each, "--version"], capture_output=True, text=True, check=True
        ).stdout.splitlines()[0]
        for each in programs
    ]
    packages = [f"{name} {version(name)}" for name in distributions if found(name)]
    python = f"Python {platform.python_version()}"
    return (
        f"``{shlex.join(command)}``\n\n"
        f"{'; '.join([python, f'{os.cpu_count()} CPUs', platform.system(), *servers, *packages])}\n"
    )


def found(distribution: str) -> bool:
    try:
        version(distribution)
    except PackageNotFoundError:
        return False
    return True
