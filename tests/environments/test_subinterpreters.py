"""Locks in subinterpreters: each has its own client, and they exclude each other."""

import importlib
from collections.abc import Callable

import pytest

from tests.support.programs import Program
from tests.support.servers import RedisServer


@pytest.mark.parametrize("configuration", ["isolated", "legacy"])
def test_interpreters_of_one_process_exclude_each_other(
    configuration: str, server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    try:
        importlib.import_module("_interpreters")
    except ImportError:
        pytest.skip("this Python has no interpreters beside the first: 3.13 and newer do")
    running = program("interpreting", server.url, name, configuration)
    running.expect("done")
    running.end()
    assert server.leftovers(name) == set()
