"""A process is copied by a fork in C, for which no hook is called.

The copy notices this, and becomes a client of its own.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fencedlock._platform.process import IS_FREE_THREADED
from tests.support.fixture_types import Connect, ServerOf
from tests.support.forks import FORKS
from tests.support.programs import Program
from tests.support.servers import LockServer, RedisServer

pytestmark = [
    pytest.mark.skipif(not hasattr(ctypes.PyDLL(None), "fork"), reason="this system has no fork()"),
    pytest.mark.skipif(
        IS_FREE_THREADED, reason="the scenario needs a build of Python with the GIL"
    ),
]


def finished(program: Program, server: LockServer, name: str) -> None:
    program.expect("done")
    program.end()
    assert server.leftovers(name) == set()


@pytest.mark.slow
@pytest.mark.parametrize("cls", ["RLock", "Lock"])
def test_copies_of_a_client_that_was_not_used_count_up_together(
    cls: str, lock_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    running = program("copying", "unused", lock_server.url, name, tmp_path / "counter", cls)
    finished(running, lock_server, name)


@pytest.mark.slow
def test_copies_of_copies_of_a_client_that_was_not_used(
    lock_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "unused_generations", lock_server.url, name), lock_server, name)


def test_copies_of_a_client_that_was_used_count_up_together(
    socket_server: LockServer, program: Callable[..., Program], name: str, tmp_path: Path
) -> None:
    finished(
        program("copying", "used", socket_server.url, name, tmp_path / "counter"),
        socket_server,
        name,
    )


def test_copies_of_copies_hold_for_themselves(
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


def test_a_copy_of_a_holder_is_no_holder_whatever_it_does_first(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding", socket_server.url, name), socket_server, name)


def test_a_copy_may_force_its_original_s_lock(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "holding_and_forced", socket_server.url, name), socket_server, name)


def test_a_look_at_all_locks_goes_on_in_a_copy(
    server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "looking", server.url, name), server, name)


def test_a_copy_does_not_wait_for_mutexes_of_threads_that_it_does_not_have(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "mutexes", socket_server.url, name), socket_server, name)


def test_a_copy_of_a_process_that_waits_has_a_place_and_a_subscriber_of_its_own(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "waiting", socket_server.url, name), socket_server, name)


def test_a_copy_never_uses_a_connection_of_its_original(
    socket_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    running = program("copying", "request_without_reset", socket_server.url, name)
    finished(running, socket_server, name)


@pytest.mark.slow
@pytest.mark.parametrize("fork", FORKS)
def test_a_child_that_is_forked_after_a_grant_does_not_take_it(
    fork: str, server: RedisServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "handler_after_the_grant", server.url, name, fork), server, name)


@pytest.mark.slow
def test_a_child_does_not_keep_its_dead_parent_in_the_queue_of_postgresql(
    server_of: ServerOf, connect: Connect, program: Callable[..., Program], name: str
) -> None:
    server = server_of("postgresql")
    client = connect(server.url)
    with client.RLock(name):
        running = program("copying", "orphan", server.url, name)
        running.expect("forked")
        (waiter,) = client.inspect(name).waiters
        running.process.kill()
        server.wait_until_gone(waiter)
    assert not client.inspect(name).locked


def test_a_copy_of_a_client_of_etcd_that_was_used_gets_one_clear_error(
    etcd_server: LockServer, program: Callable[..., Program], name: str
) -> None:
    finished(program("copying", "used_on_etcd", etcd_server.url, name), etcd_server, name)


@pytest.mark.slow
def test_a_copy_with_the_same_process_id_is_noticed(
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
