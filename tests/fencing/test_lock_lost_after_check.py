"""A with block does not raise LockLostError if a fence has accepted the token before the loss."""

from __future__ import annotations

import asyncio

import pytest

import fencedlock
from fencedlock.fencing.memory import MonotonicFence
from tests.support.fixture_types import ServerOf
from tests.support.servers import LockServer


@pytest.fixture
def server(family: str, server_of: ServerOf) -> LockServer:
    return server_of(family)


@pytest.mark.parametrize("knows", [False, True])
def test_a_loss_after_a_fence_check_is_logged_and_not_raised(
    knows: bool, client: fencedlock.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    lock = client.RLock(name)

    def check_and_lose(token: fencedlock.FencingToken) -> None:
        with MonotonicFence().guard(token):
            client.force_release(name)
        if knows:
            with pytest.raises(fencedlock.LockLostError):
                lock.renew()

    async def in_a_task() -> None:
        async with fencedlock.asyncio.RLock(name, client=client) as token:
            check_and_lose(token)

    with lock, lock as token:
        check_and_lose(token)
    asyncio.run(in_a_task())
    assert caplog.text.count("a fence accepted are valid: do not repeat them") == 2
    with pytest.raises(fencedlock.LockLostError), lock:
        client.force_release(name)
