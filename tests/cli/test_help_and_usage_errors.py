"""The help text and usage errors of the ``fencedlock`` command."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from fencedlock._cli import COMMANDS, EXAMPLES
from tests.support.servers import RedisServer


@pytest.fixture
def own(own_server: Callable[..., Any]) -> RedisServer:
    server: RedisServer = own_server("redis")
    return server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "status", "said"),
    [
        ("doctor >&-", 2, "the standard output is closed"),
        ("--help | true", 0, ""),
        ("demo --workers 9", 2, "unrecognized arguments: --workers 9"),
        ("demo --url redis://h?ttl=0", 2, "must be a number of seconds"),
    ],
)
def test_usage_errors_and_a_closed_stdout_print_no_traceback(
    own: RedisServer, command: str, status: int, said: str
) -> None:
    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {sys.executable} -m fencedlock {command}"],
        env=os.environ | {"FENCEDLOCK_URL": own.url},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == status, done.stderr
    assert said in done.stderr
    assert "Traceback" not in done.stderr


def test_the_help_has_an_example_of_each_command() -> None:
    assert [line.split()[1] for line in EXAMPLES.splitlines()[1:]] == list(COMMANDS)
