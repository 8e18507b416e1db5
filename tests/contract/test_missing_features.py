"""A backend without shared locks refuses them with an error that says what to use instead."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, ConfigurationError


@pytest.fixture(params=["postgresql18"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def refusal(what: str) -> Any:
    advice = "use a single Redis server, Sentinel or etcd"
    return pytest.raises(ConfigurationError, match=f"PostgreSQL does not support {what}: {advice}")


@pytest.mark.parametrize(
    ("cls", "what"),
    [("Semaphore", "semaphores"), ("BoundedSemaphore", "semaphores"), ("RWLock", "rwlocks")],
)
def test_a_shared_lock_is_refused_when_it_is_made(
    cls: str, what: str, client: Client, name: str
) -> None:
    with refusal(what):
        getattr(client, cls)(name)
    for package in (fencedlock, fencedlock.asyncio):
        with refusal(what):
            getattr(package, cls)(name, client=client)


def test_a_limited_function_is_refused_and_does_not_run(client: Client, name: str) -> None:
    calls: list[str] = []

    @fencedlock.limited(name, 2, client=client, busy="skip")
    def in_thread() -> None:
        calls.append("thread")

    @fencedlock.limited(name, 2, client=client, busy="skip")
    async def in_task() -> None:
        calls.append("task")

    with refusal("semaphores"):
        in_thread()
    with refusal("semaphores"):
        asyncio.run(in_task())
    assert not calls
