"""Locks in subinterpreters: each has its own client, and they exclude each other."""

from collections.abc import Callable

import pytest

from tests.support.programs import Program
from tests.support.servers import RedisServer


@pytest.mark.parametrize("configuration", ["isolated", "legacy"])
def test_interpreters_of_one_process_exclude_each_other(
    configuration: str, server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    running = program("interpreting", server.url, name, configuration)
    running.expect("done")
    running.end()
    assert server.leftovers(name) == set()
