"""A lock is released automatically only if it is certainly unused, and the release is logged."""

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

import fencedlock
from fencedlock import Client
from fencedlock._base.handle import handle_of
from fencedlock._runtime.upkeep.lifecycle import release_at_exit
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.interrupts import exit_of_statement
from tests.support.waiting import collect_garbage, eventually, wait_for_heartbeat

MANAGERS: dict[str, Callable[[Client, str], Any]] = {
    "RLock": lambda client, name: fencedlock.RLock(name, client=client),
    "Lock": lambda client, name: fencedlock.Lock(name, client=client),
    "within": lambda client, name: fencedlock.FairLock(name, client=client).within(60),
    "Semaphore": lambda client, name: fencedlock.Semaphore(name, 1, client=client),
    "Permit": lambda client, name: fencedlock.Semaphore(name, 1, client=client).permit(),
    "read": lambda client, name: fencedlock.RWLock(name, client=client).read,
    "write": lambda client, name: fencedlock.RWLock(name, client=client).write,
    "MultiLock": lambda client, name: fencedlock.MultiLock([fencedlock.RLock(name, client=client)]),
    "Term": lambda client, name: fencedlock.Election(name, client=client).campaign(),
}


@pytest.fixture(params=MANAGERS)
def manager(request: pytest.FixtureRequest, client: Client, name: str) -> Any:
    return MANAGERS[request.param](client, name)


def assert_held_until_exit(manager: Any, client: Client, name: str) -> None:
    wait_for_heartbeat(client)
    assert client.inspect(name).holders
    manager.__exit__(None, None, None)
    assert not client.inspect(name).holders


def test_a_dropped_exit_stack_keeps_the_lock(manager: Any, client: Client, name: str) -> None:
    with ExitStack() as stack:
        stack.enter_context(manager)
        stack.pop_all()
    assert_held_until_exit(manager, client, name)


def test_a_dropped_exit_method_keeps_the_lock(manager: Any, client: Client, name: str) -> None:
    """This is how ``ExitStack`` looks up the method."""
    exit_ = manager.__exit__
    manager.__enter__()
    del exit_
    assert_held_until_exit(manager, client, name)


def test_a_failed_enter_does_not_release_another_lock_entered_inside(
    manager: Any, client: Client, name: str
) -> None:
    class Refusing(fencedlock.RLock):
        def __enter__(self) -> Any:  # type: ignore[override]
            manager.__enter__()
            raise PermissionError

    with pytest.raises(PermissionError), Refusing(f"{name}/other", client=client):
        pass
    assert_held_until_exit(manager, client, name)


def test_the_release_after_an_interrupted_with_block_is_logged(
    manager: Any, client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    exit_ = exit_of_statement(manager)
    manager.__enter__()
    del exit_
    eventually(lambda: not client.inspect(name).holders)
    assert f"ended without releasing lock {name!r}" in caplog.text


def test_an_ordinary_with_block_logs_nothing(
    manager: Any, client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with manager:
        pass
    client.close()
    assert name not in caplog.text


def test_the_release_by_a_closing_client_is_logged(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    lock = fencedlock.RLock(name, client=client)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire)
    collect_garbage()
    client.close()
    assert f"{name!r} is being released, because its client was closed" in caplog.text


def test_the_release_at_exit_is_logged(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "fencedlock")
    lock = fencedlock.RLock(name, client=client)
    lock.acquire()
    release_at_exit([client._state])
    assert f"{name!r} is being released, because the process is exiting" in caplog.text


def test_the_release_after_an_interrupted_detach_is_logged(
    client: Client, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    lock = fencedlock.RLock(name, client=client)
    lock.acquire()
    monkeypatch.setattr(type(handle_of(lock).own_hold().bound), "release", interrupt)
    with pytest.raises(KeyboardInterrupt):
        lock.detach()
    eventually(lambda: not client.inspect(name).holders)
    assert f"{name!r} could not be detached" in caplog.text
