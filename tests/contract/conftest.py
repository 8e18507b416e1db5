"""Fixtures that run each contract test once per backend and per kind of contender."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing
from typing import Any

import pytest

import fencedlock
from tests.contract.contract_helpers import REQUEST_SECONDS, TTL_SECONDS, Queue
from tests.support.actors import Actor, NewActor
from tests.support.clients import client_of_each_backend  # noqa: F401
from tests.support.contenders import Contender
from tests.support.executors import UnrelatedThreads
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import SERVER_KINDS, LockServer
from tests.support.waiting import eventually


@pytest.fixture(params=list(dict.fromkeys([*SERVER_KINDS, "memory"])))
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["thread", "process", "task"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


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


@pytest.fixture
def queued(client: fencedlock.Client, name: str) -> Iterator[Queue]:
    """Starts a call in a thread, and returns its future once the call is waiting in the queue."""

    def begin(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        before, made = len(client.inspect(name).waiters), threads.submit(call, *args, **kwargs)
        eventually(lambda: made.done() or len(client.inspect(name).waiters) > before)
        assert not made.done(), made.result()
        return made

    with UnrelatedThreads(8) as threads:
        yield begin
        client.close()


@pytest.fixture
def wire(backend: LockServer, proxy: Callable[[LockServer], Any]) -> Any:
    return proxy(backend)


@pytest.fixture
def remote(wire: Any, connect: Connect) -> fencedlock.Client:
    """A client behind the proxy, whose requests time out soon.

    Its connections and its listener are already open.
    """
    remote = connect(wire.url, ttl=TTL_SECONDS, socket_timeout=REQUEST_SECONDS)
    with fencedlock.RLock("warm up", client=remote):
        remote._state.listen(5)
    return remote
