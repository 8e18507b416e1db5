"""Clients after a fork from C, which runs none of Python's fork hooks.

The child detects the fork, and becomes a separate client, or raises an error if that is not safe.
"""

import ctypes
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import fencedlock
from fencedlock._platform.process import IS_FREE_THREADED
from tests.support.fixture_types import Connect, ServerOf
from tests.support.programs import Program, finished
from tests.support.servers import LockServer, RedisServer

pytestmark = [
    pytest.mark.skipif(not hasattr(ctypes.PyDLL(None), "fork"), reason="this system has no fork()"),
    pytest.mark.skipif(
        IS_FREE_THREADED, reason="the scenario needs a build of Python with the GIL"
    ),
]


@pytest.mark.parametrize("cls", ["RLock", "Lock"])
def test_children_that_inherit_an_unused_client_exclude_each_other(
    cls: str, lock_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    running = program("copying", "unused", lock_server.url, name, tmp_path / "counter", cls)
    finished(running, lock_server, name)


def test_a_grandchild_that_inherits_an_unused_client_gets_a_new_id(
    lock_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "unused_generations", lock_server.url, name), lock_server, name)


def test_a_child_does_not_keep_its_dead_parent_in_the_queue_of_postgresql(
    server_of: ServerOf, connect: Connect, program: Callable[..., Program], name: str
) -> None:
    server = server_of("postgresql")
    client = connect(server.url)
    with fencedlock.RLock(name, client=client):
        running = program("copying", "orphan", server.url, name)
        running.expect("forked")
        (waiter,) = client.inspect(name).waiters
        running.process.kill()
        server.wait_until_gone(waiter)
    assert not client.inspect(name).locked


def test_a_fork_is_detected_if_the_child_has_the_same_pid(
    lock_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    if not sys.platform.startswith("linux"):
        pytest.skip("PID namespaces are Linux's")
    running = program("copying", "namespaces", lock_server.url, name)
    heard = running.hear()
    if heard.startswith("not permitted"):
        pytest.skip(f"this user may not make PID namespaces: {heard}")
    assert heard == "done", running.errors
    running.end()
    assert lock_server.leftovers(name) == set()


def test_every_call_in_the_child_of_a_used_client_names_the_remedies(
    lock_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    running = program("copying", "refused", lock_server.url, name)
    finished(running, lock_server, name)
    assert "Traceback" not in running.errors


def test_a_child_may_start_a_thread_before_it_notices_the_fork(
    server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "own_thread", server.url, name), server, name)
