"""The ``requires`` decorator and assert_held() check that the caller holds a lock."""

import asyncio
import re
import threading
from contextvars import Context
from types import SimpleNamespace
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer


class TestRequires:
    def test_a_call_without_the_lock_raises_not_owned_error(
        self, client: fencedlock.Client, name: str
    ) -> None:
        @fencedlock.requires(name + "/{order.id}/{part}")
        def change(order: Any, part: int = 1) -> int:
            return part + 1

        order = SimpleNamespace(id=42)
        words = re.escape(f"does not hold lock '{name}/42/1'")
        with pytest.raises(fencedlock.NotOwnedError, match=words):
            change(order)
        with fencedlock.RLock(f"{name}/42/1", client=client):
            assert change(order) == 2
            with pytest.raises(fencedlock.NotOwnedError):
                change(order, part=2)
            seen: list[BaseException] = []

            def elsewhere() -> None:
                try:
                    change(order)
                except fencedlock.NotOwnedError as error:
                    seen.append(error)

            thread = threading.Thread(target=elsewhere, context=Context())
            thread.start()
            thread.join()
            assert len(seen) == 1
        with pytest.raises(fencedlock.NotOwnedError):
            fencedlock.assert_held(f"{name}/42/1")
        with fencedlock.Lock(f"{name}/42/2", client=client):
            assert change(order, part=2) == 3

    def test_requires_checks_coroutine_functions(
        self, client: fencedlock.Client, name: str
    ) -> None:
        @fencedlock.requires(name)
        async def change() -> str:
            return "changed"

        async def main() -> str:
            with pytest.raises(fencedlock.NotOwnedError, match="this task does not hold"):
                await change()
            with fencedlock.RLock(name, client=client):
                return await change()

        assert asyncio.run(main()) == "changed"

    def test_assert_held_raises_for_a_lost_lock(self, client: fencedlock.Client, name: str) -> None:
        lock = fencedlock.RLock(name, client=client)
        with pytest.raises(fencedlock.LockLostError), lock:
            client.force_release(name)
            with pytest.raises(fencedlock.LockLostError):
                lock.renew()
            with pytest.raises(fencedlock.LockLostError):
                fencedlock.assert_held(name)

    def test_assert_held_prefers_a_valid_hold_to_another_clients_lost_hold(
        self, client: fencedlock.Client, connect: Connect, backend: LockServer, name: str
    ) -> None:
        one, other = (
            fencedlock.RLock(name, client=client),
            fencedlock.RLock(name, client=connect(backend.url, ttl=10)),
        )
        passed: list[fencedlock.FencingToken] = []
        for first, second in (
            (one, other),
            (other, one),
        ):  # whichever client assert_held() checks first
            with pytest.raises(fencedlock.LockLostError), first:
                client.force_release(name)
                with pytest.raises(fencedlock.LockLostError):
                    first.renew()
                with second as token:
                    fencedlock.assert_held(name)
                    passed.append(token)
        assert len(passed) == 2

    @pytest.mark.parametrize("wrong", ["x/{nobody}", "x/{", "x/{}", "x/{0}"])
    def test_an_invalid_name_template_is_rejected_at_decoration(self, wrong: str) -> None:
        with pytest.raises(fencedlock.ConfigurationError, match="must have only parameters"):

            @fencedlock.requires(wrong)
            def change(order: int) -> None: ...
