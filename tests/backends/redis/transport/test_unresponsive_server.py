"""Timeouts and reconnection when a Redis server or the network stops responding.

This may happen while a connection is idle, while it is being opened, and during a request.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator

import pytest

import fencedlock
from fencedlock._base.handle import handle_of
from fencedlock._core.leases import LeaseState
from tests.support.fixture_types import Connect, NewContender, NewProxy
from tests.support.proxy import HOLD_AND_CUT, LOSE, Proxy
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

SOON_SECONDS = 1.5
"""Enough time to detect a dead connection and reconnect on a busy machine, in seconds.

It is shorter than all timeouts in this file.
"""


@pytest.fixture
def wire(server: RedisServer, proxy: NewProxy) -> Proxy:
    return proxy(server)


@pytest.fixture
def rested(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every idle connection count as stale immediately."""
    monkeypatch.setattr("fencedlock._backends.redis.transport.connections.STALE_SECONDS", 0.0)


CALLS_OF_A_FREE_LOCK: dict[str, Callable[[fencedlock.Client, fencedlock.RLock], object]] = {
    "acquire": lambda client, lock: lock.acquire(),
    "acquire in time": lambda client, lock: lock.acquire(timeout=3),
    "try": lambda client, lock: lock.acquire(False),
    "inspect": lambda client, lock: client.inspect(lock.name) is not None,
    "locks": lambda client, lock: list(client.locks(lock.name)) == [],
    "ping": lambda client, lock: client.ping() > 0,
    "force_release": lambda client, lock: client.force_release(lock.name) is None,
    "raise_floor": lambda client, lock: (
        client.raise_floor(fencedlock.FencingToken(lock.name, 7)) or True  # type: ignore[func-returns-value]
    ),
}


@pytest.mark.usefixtures("rested")
@pytest.mark.parametrize("call", CALLS_OF_A_FREE_LOCK)
def test_a_call_recovers_from_a_half_open_idle_connection(
    call: str, connect: Connect, wire: Proxy, name: str
) -> None:
    client = connect(wire.url, ttl=30)
    lock = fencedlock.RLock(name, client=client)
    with lock:
        pass
    wire.forget()
    begun = time.monotonic()
    assert CALLS_OF_A_FREE_LOCK[call](client, lock)
    assert time.monotonic() - begun < SOON_SECONDS
    if lock._is_owned():
        lock.release()


@pytest.mark.usefixtures("rested")
def test_a_hold_survives_half_open_idle_connections(
    connect: Connect, client: fencedlock.Client, wire: Proxy, name: str
) -> None:
    lock = fencedlock.RLock(name, client=connect(wire.url, ttl=30))
    lock.acquire()
    steps: list[tuple[Callable[[], object], int]] = [
        (lock.acquire, 2),
        (lock.renew, 2),
        (lock.release, 1),
        (lock.release, 0),
    ]
    for step, count in steps:
        wire.forget()
        begun = time.monotonic()
        step()
        assert time.monotonic() - begun < SOON_SECONDS
        eventually(lambda count=count: client.inspect(name).depth == count)  # type: ignore[misc]
        if count:
            assert handle_of(lock).own_hold().state is LeaseState.HELD, (
                "one silent connection is no outage"
            )


@pytest.mark.usefixtures("rested")
def test_a_renewal_recovers_from_a_half_open_idle_connection(
    connect: Connect, wire: Proxy, name: str
) -> None:
    remote = connect(wire.url, ttl=3)
    lock = fencedlock.RLock(name, client=remote)
    with lock:
        for _ in range(3):
            before = len(wire.requests)
            wire.forget()
            remote._state.scheduler.add(handle_of(lock).own_hold(), 0.0)
            wire.wait_for(
                lambda before=before: any(  # type: ignore[misc]
                    wire.is_call(request, "renew") for request in wire.requests[before:]
                ),
                2,
            )
            eventually(lambda: lock.remaining() > 2.5, 2)
            lock.ensure_held()


@pytest.mark.parametrize("fate", [LOSE, HOLD_AND_CUT])
def test_a_waiter_gets_the_lock_if_subscribe_has_no_response(
    fate: str,
    client: fencedlock.Client,
    connect: Connect,
    wire: Proxy,
    contender: NewContender,
    name: str,
) -> None:
    wire.rule = lambda request: fate if b"SUBSCRIBE" in request else None
    waiter, second = (contender("thread", connect(wire.url, ttl=30)) for _ in range(2))
    holder = fencedlock.FairLock(name, client=client)
    holder.acquire()
    waiter.tell("acquire", name, timeout=20)
    eventually(lambda: client.inspect(name).waiters)
    holder.release()
    begun = time.monotonic()
    assert waiter.answer() is True
    # A waiter polls every half second, starting after a second at most.
    assert time.monotonic() - begun < 2.5
    begun = time.monotonic()
    assert second.ask("acquire", name, timeout=0.5) is False
    assert time.monotonic() - begun < 0.5 + SOON_SECONDS
    waiter.ask("release", name)


def test_a_stalled_renewal_does_not_expire_another_locks_short_lease(
    connect: Connect, wire: Proxy, name: str
) -> None:
    # The short lease would not outlast one request with the full timeout.
    remote = connect(wire.url, ttl=30, socket_timeout=5)
    patient = fencedlock.RLock(f"{name}/patient", client=remote)
    hasty = fencedlock.RLock(f"{name}/hasty", ttl=3.0, client=remote)
    lost = 0

    def rule(request: bytes) -> str | None:
        nonlocal lost
        if wire.is_call(request, "renew") and wire.mentions(request, patient.name.encode()):
            lost += 1
            # All later requests on this connection are lost too, so the client gives it up.
            return LOSE
        return None

    with patient, hasty:
        wire.rule = rule
        for number in range(1, 6):
            remote._state.scheduler.add(handle_of(patient).own_hold(), 0.0)
            wire.wait_for(lambda number=number: lost >= number)  # type: ignore[misc]
            before = handle_of(hasty).own_hold().deadline
            eventually(lambda before=before: handle_of(hasty).own_hold().deadline > before)  # type: ignore[misc]
            hasty.ensure_held()
        patient.ensure_held()
        wire.rule = lambda request: None
        remote._state.scheduler.add(handle_of(patient).own_hold(), 0.0)
        eventually(lambda: patient.remaining() > 29)


class _Silences:
    """Ways in which a server may fail to respond. Each method returns the URL to use."""

    def __init__(self, wire: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
        self.wire = wire
        self.monkeypatch = monkeypatch
        self.ends = contextlib.ExitStack()

    def backlog(self) -> str:
        """The server does not accept connections."""
        listener = self.ends.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(3):  # the backlog is full, so the next SYN gets no response
            filler = self.ends.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        return f"redis://127.0.0.1:{listener.getsockname()[1]}/0"

    def login(self) -> str:
        self.wire.rule = lambda request: LOSE if b"AUTH" in request else None
        return f"redis://:password@127.0.0.1:{self.wire.port}/0"

    def requests(self) -> str:
        self.wire.rule = lambda request: (
            LOSE if b"EVAL" in request or b"SUBSCRIBE" in request else None
        )
        return self.wire.url

    def requests_after_a_slow_connection(self) -> str:
        """Connecting takes most of the caller's timeout."""

        def rule(request: bytes) -> str | None:
            if b"SETNAME" in request:
                time.sleep(1.0)
            return LOSE if b"EVAL" in request else None

        self.wire.rule = rule
        return f"{self.wire.url}?client_name=slow"

    def requests_after_the_script_was_unknown(self) -> str:
        """The request is retried with the script's text, and the retry gets no response."""

        def rule(request: bytes) -> str | bytes | None:
            if b"EVALSHA" in request:
                time.sleep(1.0)
                return b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
            return LOSE if b"EVAL" in request else None

        self.wire.rule = rule
        return self.wire.url

    def responses_that_call_each_request_late(self) -> str:
        def rule(request: bytes) -> str | bytes | None:
            if not self.wire.is_call(request, "acquire"):
                return LOSE if b"EVAL" in request else None
            time.sleep(0.8)
            return b"+late 1000000000000\r\n"

        self.wire.rule = rule
        return self.wire.url

    def close(self) -> None:
        self.ends.close()


SILENCES = [name for name in vars(_Silences) if not name.startswith("_") and name != "close"]


@pytest.fixture
def silences(wire: Proxy, monkeypatch: pytest.MonkeyPatch) -> Iterator[_Silences]:
    silences = _Silences(wire, monkeypatch)
    yield silences
    silences.close()


@pytest.mark.parametrize("silent", SILENCES)
def test_calls_respect_their_timeout_if_the_server_is_unresponsive(
    silent: str, silences: _Silences, connect: Connect, name: str
) -> None:
    client = connect(getattr(silences, silent)(), ttl=30, socket_timeout=1.2)
    lock = fencedlock.FairLock(name, client=client)
    limits: list[tuple[Callable[[], object], float]] = [
        (lambda: lock.acquire(timeout=1.2), 1.7),  # repeated if a handshake has succeeded
        (lambda: lock.acquire(timeout=0.1), 0.6),  # waits longer if a handshake makes progress
        (lambda: lock.acquire(False), 1.2),
        (lambda: client.inspect(name), 1.2),
    ]
    handshake_seconds = 1 if silent == "requests_after_a_slow_connection" else 0  # of the repeat
    for call, limit in limits:
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            call()
        # The repeat takes up to a second, the withdrawal a quarter, and the machine may be busy.
        assert time.monotonic() - begun < limit + handshake_seconds + 1.55
    begun = time.monotonic()
    client.close()
    assert time.monotonic() - begun < 6


@pytest.mark.parametrize("fate", [LOSE, HOLD_AND_CUT])
def test_a_short_lease_survives_a_failed_reconnection(
    fate: str, connect: Connect, wire: Proxy, name: str
) -> None:
    """All open connections are cut, and the first new one fails while it is being opened.

    It gets no response, or is closed. The next connection works.
    """
    lock = fencedlock.RLock(name, client=connect(f"{wire.url}?client_name=opened", ttl=3))
    with lock:
        for _ in range(3):
            failures = [fate]
            wire.rule = lambda request, failures=failures: (
                failures.pop() if failures and b"SETNAME" in request else None
            )  # type: ignore[misc]
            wire.cut()
            eventually(lambda failures=failures: not failures)  # type: ignore[misc]
            before = handle_of(lock).own_hold().deadline
            eventually(lambda before=before: handle_of(lock).own_hold().deadline > before)  # type: ignore[misc]
            lock.ensure_held()


def test_acquire_retries_promptly_if_a_new_connection_breaks(
    connect: Connect, wire: Proxy, name: str
) -> None:
    failures = iter((HOLD_AND_CUT, HOLD_AND_CUT))
    wire.rule = lambda request: next(failures, None) if b"SETNAME" in request else None
    lock = fencedlock.RLock(name, client=connect(f"{wire.url}?client_name=opened", ttl=30))
    begun = time.monotonic()
    assert lock.acquire(timeout=3)
    assert time.monotonic() - begun < 2.5
    lock.release()


def test_subscribing_counts_towards_the_acquire_timeout(
    client: fencedlock.Client, connect: Connect, wire: Proxy, name: str
) -> None:
    """The server goes silent after its first response, which says that the lock is held."""
    remote = connect(wire.url, ttl=30)
    with fencedlock.RLock(name, client=remote):
        pass
    busy = threading.Event()
    wire.reply_rule = lambda reply: busy.set() if b"busy" in reply else None
    wire.rule = lambda request: LOSE if busy.is_set() else None
    with fencedlock.RLock(name, client=client):
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            fencedlock.RLock(name, client=remote).acquire(timeout=2)
        assert time.monotonic() - begun < 2 + 1 + 0.75  # The repeat takes up to a second.
