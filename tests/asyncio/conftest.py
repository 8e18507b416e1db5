"""Overrides the ``client`` fixture, so that the asyncio tests run on every kind of server."""

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer


@pytest.fixture
def client(backend: LockServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, ttl=10)
