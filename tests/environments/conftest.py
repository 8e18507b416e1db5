"""Fixtures that run test scenarios in subprocesses.

The scenarios patch the standard library, fork from C or exit, so each needs its own process.
"""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fixture_types import ServerOf
from tests.support.programs import Program
from tests.support.servers import LockServer


@pytest.fixture
def command(tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """A function that starts subprocesses, which are killed at the end of the test."""
    started: list[Program] = []

    def start(*words: str, **environment: str) -> Program:
        started.append(Program(*words, folder=tmp_path, **environment))
        return started[-1]

    yield start
    for each in started:
        each.kill()


@pytest.fixture
def program(command: Callable[..., Program]) -> Callable[..., Program]:
    """A function that runs a module of this folder as a program, with warnings turned on."""

    def start(module: str, *arguments: Any, **environment: str) -> Program:
        words = (
            sys.executable,
            "-X",
            "dev",
            "-m",
            f"tests.environments.{module}",
            *map(str, arguments),
        )
        return command(*words, **environment)

    return start


@pytest.fixture(params=["redis", "etcd", "postgresql"])
def lock_server(request: pytest.FixtureRequest, server_of: ServerOf) -> LockServer:
    """A lock server of each family."""
    return server_of(request.param)


@pytest.fixture(params=["redis", "postgresql"])
def socket_family(request: pytest.FixtureRequest) -> str:
    """A family of servers whose clients use plain sockets. gRPC has other limits."""
    return str(request.param)


@pytest.fixture
def socket_server(socket_family: str, server_of: ServerOf) -> LockServer:
    return server_of(socket_family)
