"""Fixtures for the tests of the drop-in locks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from fencedlock.compat import _clients as clients
from tests.support.drop_ins import (
    Locks,
)
from tests.support.servers import RedisServer


@pytest.fixture
def locks(server: RedisServer, name: str) -> Iterator[Locks]:
    made = Locks(server.url, name)
    yield made
    made.close()


@pytest.fixture(autouse=True)
def _close_native_clients() -> Iterator[None]:
    yield
    while clients._clients:
        clients._clients.popitem()[1].close()
