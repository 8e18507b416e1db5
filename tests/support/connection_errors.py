"""The calls that must report a wrong address, and a server that is no lock server."""

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio

FOR_EVER = 3600


def in_task(client: fencedlock.Client, **arguments: Any) -> None:
    async def acquire() -> None:
        await fencedlock.asyncio.FairLock("x", client=client).acquire(**arguments)

    asyncio.run(acquire())


CALLS: list[Callable[[fencedlock.Client], object]] = [
    lambda client: fencedlock.RLock("x", client=client).acquire(),
    lambda client: fencedlock.FairLock("x", client=client).acquire(timeout=FOR_EVER),
    lambda client: fencedlock.RLock("x", client=client).acquire(blocking=False),
    lambda client: fencedlock.MultiLock(
        [fencedlock.RLock("a", client=client), fencedlock.RLock("b", client=client)]
    ).acquire(),
    lambda client: fencedlock.Election("e", client=client).campaign(),
    fencedlock.Client.ping,
    in_task,
    partial(in_task, timeout=FOR_EVER),
    partial(in_task, blocking=False),
]


@pytest.fixture
def web_server() -> Iterator[str]:
    """The address of a server that responds to everything as nginx does to a bad request."""

    def serve() -> None:
        while True:
            connection, _ = listener.accept()
            with connection, suppress(OSError):
                if done.is_set():
                    return
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    done = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        done.set()
        socket.create_connection(listener.getsockname()).close()
        thread.join()
