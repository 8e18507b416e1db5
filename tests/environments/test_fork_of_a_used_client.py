"""After ``os.fork()``, a client that has been used becomes a separate client in the child."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.programs import Program, finished
from tests.support.servers import LockServer, RedisServer

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork()")


def test_children_that_inherit_a_used_client_exclude_each_other(
    socket_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    finished(
        program("copying", "used", socket_server.url, name, tmp_path / "counter"),
        socket_server,
        name,
    )


def test_child_and_grandchild_own_only_the_locks_they_acquire(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    running = program("copying", "generations", socket_server.url, name)
    running.expect("done")
    running.end()
    assert [socket_server.leftovers(f"{name}/{generation}") for generation in range(3)] == [
        set(),
        set(),
        set(),
    ]


def test_a_child_does_not_own_the_parents_lock_on_any_first_call(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding", socket_server.url, name), socket_server, name)


def test_a_child_can_force_release_the_parents_lock(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding_and_forced", socket_server.url, name), socket_server, name)


def test_a_child_can_continue_the_parents_locks_iterator(
    server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "looking", server.url, name), server, name)


def test_a_child_does_not_block_on_mutexes_held_by_parent_threads(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "mutexes", socket_server.url, name), socket_server, name)


def test_the_child_of_a_waiter_queues_and_subscribes_separately(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "waiting", socket_server.url, name), socket_server, name)


def test_a_child_forked_during_acquire_does_not_take_the_grant(
    server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "handler_after_the_grant", server.url, name), server, name)
