"""Signals and other tasks do not extend the timeout of a call to an unresponsive server."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

import fencedlock.asyncio
from fencedlock import BackendUnavailableError
from tests.support.fixture_types import Connect

LATE_SECONDS = 15

CALLS: dict[str, Callable[[fencedlock.Client, fencedlock.RLock], object]] = {
    "try": lambda client, _held: fencedlock.RLock("y", client=client).acquire(blocking=False),
    "inspect": lambda client, _held: client.inspect("x"),
    "renew": lambda _client, held: held.renew(),
}


@contextmanager
def frozen(servers: Any) -> Iterator[None]:
    nodes = getattr(servers, "nodes", [servers])
    for node in nodes:
        node.freeze()
    try:
        yield
    finally:
        for node in nodes:
            node.thaw()


@contextmanager
def constant_signals() -> Iterator[None]:
    """Signal this thread repeatedly. Fail if the block ends only after the signals stop."""
    ended = threading.Event()
    target = threading.get_ident()
    late_at = time.monotonic() + LATE_SECONDS

    def send() -> None:
        while not ended.wait(0.005) and time.monotonic() < late_at:
            signal.pthread_kill(target, signal.SIGUSR2)

    before = signal.signal(signal.SIGUSR2, lambda *_: None)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        ended.set()
        sender.join()
        signal.signal(signal.SIGUSR2, before)
    assert time.monotonic() < late_at


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("topology", [None, "cluster"])
def test_signals_do_not_extend_a_timeout(
    topology: str | None, call: str, own_server: Callable[..., Any], connect: Connect
) -> None:
    servers = own_server(topology)
    client = connect(servers.url, ttl=600, socket_timeout=1)
    held = fencedlock.RLock("x", client=client)
    with held:
        with fencedlock.RLock("y", client=client):
            pass
        with frozen(servers), constant_signals(), suppress(BackendUnavailableError):
            CALLS[call](client, held)


def test_pending_requests_of_other_tasks_do_not_extend_a_timeout(
    own_server: Callable[..., Any], connect: Connect
) -> None:
    servers = own_server("cluster")
    client = connect(servers.url, ttl=600, socket_timeout=100)

    async def visit(seconds: float) -> None:
        lock = fencedlock.asyncio.Lock("x", client=client)
        if await lock.acquire(timeout=seconds):
            await lock.release()

    async def contend() -> None:
        await visit(-1)
        with frozen(servers):
            patient = [asyncio.create_task(visit(-1)) for _ in range(8)]
            with pytest.raises(BackendUnavailableError):
                await asyncio.wait_for(asyncio.create_task(visit(0.2)), LATE_SECONDS)
        await asyncio.gather(*patient)

    asyncio.run(contend())
