"""The recipe for per-tenant limits in ``docs/howto/semaphores.rst``."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import fencedlock
from tests.docs.pages import DOCS, named_block
from tests.support.servers import LockServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


def test_tenant_and_global_limits_hold_without_starving_quiet_tenants(
    backend: LockServer, name: str
) -> None:
    recipe: dict[str, Any] = {"fencedlock": fencedlock}
    started: list[str] = []
    end = threading.Event()

    def write_file(tenant: str) -> None:
        started.append(tenant)
        end.wait()

    def settle(calls: int) -> None:
        """Wait until each call is running or is in a queue."""
        eventually(lambda: len(started) + sum(len(x.waiters) for x in client.locks()) == calls)

    with (
        fencedlock.configure(backend.url, namespace=name) as client,
        ThreadPoolExecutor(20) as pool,
    ):
        exec(named_block(DOCS / "howto" / "semaphores.rst", "tenant-limits"), recipe)
        calls = []
        try:
            for tenant in ["busy"] * 8 + ["quiet", "third", "third", "late"]:
                calls.append(pool.submit(recipe["export"], tenant, partial(write_file, tenant)))
                settle(len(calls))
                if tenant in ("quiet", "third"):  # On etcd, an admitted call is briefly a waiter.
                    eventually(lambda: len(started) == len(calls) - 6)
            eventually(lambda: len(started) >= 5)
            assert sorted(started) == ["busy", "busy", "quiet", "third", "third"]
            assert len(client.inspect("exports/all").waiters) == 1  # the late tenant is next
        finally:
            end.set()
        for call in calls:
            call.result()
