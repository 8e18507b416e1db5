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
from tests.support.forks import REFUSES_USED_PARENT
from tests.support.programs import Program
from tests.support.servers import LockServer, RedisServer

pytestmark = [
    pytest.mark.skipif(not hasattr(ctypes.PyDLL(None), "fork"), reason="this system has no fork()"),
    pytest.mark.skipif(
        IS_FREE_THREADED, reason="the scenario needs a build of Python with the GIL"
    ),
]

resets_used_clients = pytest.mark.skipif(
    REFUSES_USED_PARENT, reason="Python 3.13 and newer refuse locks in such a child"
)


def finished(program: Program, server: LockServer, name: str) -> None:
    program.expect("done")
    program.end()
    assert server.leftovers(name) == set()


@pytest.mark.slow
@pytest.mark.parametrize("cls", ["RLock", "Lock"])
def test_children_that_inherit_an_unused_client_exclude_each_other(
    cls: str, lock_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    running = program("copying", "unused", lock_server.url, name, tmp_path / "counter", cls)
    finished(running, lock_server, name)


@pytest.mark.slow
def test_a_grandchild_that_inherits_an_unused_client_gets_a_new_id(
    lock_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "unused_generations", lock_server.url, name), lock_server, name)


@resets_used_clients
def test_children_that_inherit_a_used_client_exclude_each_other(
    socket_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    finished(
        program("copying", "used", socket_server.url, name, tmp_path / "counter"),
        socket_server,
        name,
    )


@resets_used_clients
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


@resets_used_clients
def test_a_child_does_not_own_the_parents_lock_on_any_first_call(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding", socket_server.url, name), socket_server, name)


@resets_used_clients
def test_a_child_can_force_release_the_parents_lock(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding_and_forced", socket_server.url, name), socket_server, name)


@resets_used_clients
def test_a_child_can_continue_the_parents_locks_iterator(
    server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "looking", server.url, name), server, name)


@resets_used_clients
def test_a_child_does_not_block_on_mutexes_held_by_parent_threads(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "mutexes", socket_server.url, name), socket_server, name)


@resets_used_clients
def test_the_child_of_a_waiter_queues_and_subscribes_separately(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "waiting", socket_server.url, name), socket_server, name)


@resets_used_clients
def test_a_child_never_uses_the_parents_connection(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    running = program("copying", "request_without_reset", socket_server.url, name)
    finished(running, socket_server, name)


@pytest.mark.slow
@pytest.mark.parametrize("fork", [pytest.param("C", marks=resets_used_clients), "Python"])
def test_a_child_forked_during_acquire_does_not_take_the_grant(
    fork: str, server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "handler_after_the_grant", server.url, name, fork), server, name)


@pytest.mark.slow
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


@resets_used_clients
def test_a_used_etcd_client_raises_a_clear_error_in_the_child(
    etcd_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "used_on_etcd", etcd_server.url, name), etcd_server, name)


@pytest.mark.slow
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


@pytest.mark.skipif(not REFUSES_USED_PARENT, reason="Python 3.12 and older reset such a child")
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
