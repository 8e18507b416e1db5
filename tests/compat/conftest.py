"""Fixtures for the tests of the drop-in locks."""

from collections.abc import Iterator

import pytest

from tests.support.drop_ins import (
    Locks,
)
from tests.support.servers import RedisServer


@pytest.fixture
def locks(server: RedisServer, name: str) -> Iterator[Locks]:
    made = Locks(server.url, name)
    yield made
    made.close()
