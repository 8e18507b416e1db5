"""The contract runs once per backend and per kind of contender."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

import fencedlock
from tests.support.actors import Actor, NewActor
from tests.support.contenders import Contender
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import SERVER_KINDS, LockServer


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


@pytest.fixture(params=["thread", "task"])
def actor(request: pytest.FixtureRequest, backend: LockServer) -> Iterator[NewActor]:
    """Makes actors, each with a client of its own."""
    with ExitStack() as stack:

        def make(url: str = backend.url, ttl: float = 600, **settings: Any) -> Actor:
            client = fencedlock.connect(url, ttl=ttl, **settings)
            return stack.enter_context(closing(Actor(request.param, client)))

        yield make
