"""The ``limited`` decorator: which nested calls share a permit."""

import asyncio
from typing import Any

import pytest

import fencedlock
from fencedlock import Client
from fencedlock._core.capabilities import Feature

pytestmark = pytest.mark.needs(Feature.SHARED_LOCKS)


def test_nested_limited_calls_share_a_permit(client: Client, name: str) -> None:
    @fencedlock.limited(name, 1, client=client, timeout=0)
    def call(depth: int) -> Any:
        return call(depth - 1) if depth else fencedlock.assert_held(name)

    @fencedlock.limited(name, 1, client=client, timeout=0)
    async def await_call(depth: int) -> Any:
        with pytest.raises(fencedlock.AcquireTimeoutError):
            await asyncio.create_task(await_call(0))  # concurrent work needs its own permit
        return await await_call(depth - 1) if depth else call(0)

    assert call(3) < asyncio.run(await_call(2))


def test_limited_does_not_reuse_an_explicitly_acquired_permit(client: Client, name: str) -> None:
    with fencedlock.Semaphore(name, client=client).permit():
        assert fencedlock.limited(name, 1, client=client, busy="skip")(lambda: True)() is None
