"""The contract runs once per backend and per kind of contender."""

from __future__ import annotations

import pytest

import fencedlock
from tests.conftest import SERVER_KINDS, Connect, NewContender
from tests.contenders import Contender
from tests.servers import LockServer


@pytest.fixture(params=list(dict.fromkeys([*SERVER_KINDS, "memory"])))
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["thread", "process", "task"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def client(backend: LockServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, ttl=10)


@pytest.fixture
def other(kind: str, client: fencedlock.Client, contender: NewContender) -> Contender:
    """A contender other than this thread."""
    return contender(kind, client)
