"""``Semaphore`` and ``RWLock`` on etcd when a client's transactions are delayed."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.etcd.acquiring import ClaimRequest
from fencedlock._backends.etcd.entries import Queue
from tests.backends.etcd.internals import session_of
from tests.support.contenders import visit
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect


def test_a_delayed_reader_gets_a_higher_token_than_an_intervening_writer(
    etcd_server: EtcdServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = (fencedlock.RWLock(name, client=connect(etcd_server.url)) for _ in "12")
    send = ClaimRequest._send_join
    written = []

    def late(request: ClaimRequest, queue: Queue, *arguments: Any) -> Any:
        if queue.holders:  # the claim has decided to share the token of the other reader
            monkeypatch.undo()
            theirs.read.release()
            written.append(visit(theirs.write).value)
        return send(request, queue, *arguments)

    theirs.read.acquire()
    monkeypatch.setattr(ClaimRequest, "_send_join", late)
    assert visit(ours.read).value > written[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["semaphore", "rwlock"])
def test_a_slow_client_does_not_starve(
    kind: str, etcd_server: EtcdServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, fast = connect(etcd_server.url), connect(etcd_server.url)
    ours: Any = (
        fencedlock.Semaphore(name, 100, client=slow)
        if kind == "semaphore"
        else fencedlock.RWLock(name, client=slow).write
    )
    theirs: Any = (
        fencedlock.Semaphore(name, 100, client=fast)
        if kind == "semaphore"
        else fencedlock.RWLock(name, client=fast).read
    )
    send = ClaimRequest._send
    done = threading.Event()

    def late(request: ClaimRequest, *arguments: Any, **options: Any) -> Any:
        time.sleep(0.4 * (request._session is session_of(slow)))
        return send(request, *arguments, **options)

    def hammer() -> None:
        while not done.is_set():
            with theirs:
                time.sleep(0.02)

    monkeypatch.setattr(ClaimRequest, "_send", late)
    with ThreadPoolExecutor() as threads:
        others = [threads.submit(hammer) for _ in range(4)]
        try:
            assert ours.acquire(timeout=40)
            ours.release()
        finally:
            done.set()
    assert not any(each.exception() for each in others)
