"""A ``server`` fixture for all server families, and helpers for tests that close clients."""

import contextlib
from collections.abc import Callable

import pytest

import fencedlock
from tests.support.fixture_types import ServerOf
from tests.support.servers import LockServer

CLOSES = 150


@pytest.fixture(params=["redis", "etcd", "postgresql"])
def server(request: pytest.FixtureRequest, server_of: ServerOf) -> LockServer:
    """A lock server of each family."""
    return server_of(request.param)


def suppressed(action: Callable[[], object]) -> None:
    with contextlib.suppress(fencedlock.FencedLockError):
        action()
