"""A client whose callers share transactions, for the tests of group commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import fencedlock
import fencedlock.asyncio
from tests.backends.postgresql.databases import (
    Database,
)
from tests.backends.postgresql.helpers import pool_of
from tests.support.fixture_types import Connect
from tests.support.waiting import eventually

PATIENT = {"ttl": 3600, "socket_timeout": 60}


class Service:
    """A client behind a proxy, whose callers queue up in an order that the test chooses."""

    def __init__(self, database: Database, connect: Connect, stack: ExitStack, **settings: Any):
        self.database = database
        self._locks: list[fencedlock.Lock] = []
        self.threads = stack.enter_context(ThreadPoolExecutor(100))
        self.link = stack.enter_context(closing(database.server.proxy()))
        url = self.link.url.replace("/postgres?", f"/{database.name}?")
        self.client = stack.enter_context(connect(url, **PATIENT | settings))
        self.client.ping()
        self.link.requests.clear()  # They have created the schema.
        self.pool = pool_of(self.client)
        self._occupant = stack.enter_context(ThreadPoolExecutor(1))

    def locks(self, *lock_names: str) -> list[fencedlock.Lock]:
        """Return new locks. Those that are still held in the end are closed with the client."""
        locks = [fencedlock.Lock(name, client=self.client) for name in lock_names]
        self._locks += locks
        return locks

    def occupy(self) -> Callable[[], None]:
        """Take a connection away, so that callers queue up. Return a function that frees it."""
        from fencedlock._backends.postgresql.pool import Loan

        loan = Loan(3600)
        self._occupant.submit(self.pool.take, loan).result()
        return partial(self.pool.give_back, loan)

    @contextmanager
    def busy(self) -> Iterator[None]:
        free = self.occupy()
        try:
            yield
        finally:
            free()

    def queued_keys(self) -> list[str]:
        operations = [loan.operation for loan in self.pool.ordinary_queue()]
        return [operation.key for operation in operations if operation]

    def queue(self, call: Callable[[], Any]) -> Future[Any]:
        """Make a call in another thread, and wait until its request is queued."""
        before = len(self.queued_keys())
        future = self.threads.submit(call)
        eventually(lambda: len(self.queued_keys()) > before)
        return future

    def together(self, *calls: Callable[[], Any]) -> list[Future[Any]]:
        """Queue the calls in this order, and then let the first one have the connection."""
        with self.busy():
            return [self.queue(call) for call in calls]

    def sizes(self, function: str) -> list[int]:
        """Return the number of operations in each request that has called this function."""
        counts = [each.count(f"fencedlock.{function}_v1(".encode()) for each in self.link.requests]
        return [count for count in counts if count]

    def meet_first_group_with(self, fate: str) -> None:
        fates = [fate]
        self.link.rule = lambda request: fates.pop() if fates and b"ride_v1" in request else None


NewService = Callable[..., Service]


def results(futures: list[Future[Any]]) -> list[Any]:
    return [future.result(120) for future in futures]
