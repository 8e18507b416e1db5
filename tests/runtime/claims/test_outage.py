"""``acquire``, ``renew`` and ``release`` while the server is down, frozen or restarting."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._base.handle import handle_of
from fencedlock._core.claims import Hold
from fencedlock._core.leases import EXPIRED_REASON, NOT_OURS_REASON
from fencedlock._core.responses import NotOurs
from fencedlock._platform.clock import now_seconds
from tests.support import injection
from tests.support.fixture_types import Connect, NewContender, NewRedis, NewServer
from tests.support.proxy import LOSE, Proxy
from tests.support.servers import KEEPS_DATA, LockServer, RedisServer
from tests.support.waiting import eventually, reaches


@pytest.fixture(params=["refusing", "frozen", "silent"])
def connect_to_dead(
    request: pytest.FixtureRequest,
    new_server: NewServer,
    proxy: Callable[[LockServer], Any],
    connect: Connect,
) -> Callable[..., fencedlock.Client]:
    """Makes a client whose server is down, is frozen, or is behind a proxy that drops requests."""
    server = new_server()

    def make(**settings: float) -> fencedlock.Client:
        if request.param == "refusing":
            client = connect(server.url, **settings)
            eventually(lambda: reaches(client))
            server.kill()
            return client
        if request.param == "frozen":
            server.freeze()
            request.addfinalizer(server.thaw)
            return connect(server.url, **settings)
        wire = proxy(server)
        wire.rule = lambda request: LOSE
        return connect(wire.url, **settings)

    return make


class TestDeadServer:
    def test_a_nonblocking_acquire_raises_backend_unavailable(
        self, connect_to_dead: Callable[..., fencedlock.Client]
    ) -> None:
        lock = fencedlock.RLock("x", client=connect_to_dead(socket_timeout=0.3))
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError) as caught:
            lock.acquire(False)
        assert time.monotonic() - begun < 5
        assert isinstance(caught.value, ConnectionError)
        assert caught.value.lock == "x"
        assert not lock._is_owned()

    def test_acquire_raises_after_its_timeout(
        self, connect_to_dead: Callable[..., fencedlock.Client]
    ) -> None:
        lock = fencedlock.FairLock("x", client=connect_to_dead())
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.acquire(timeout=0.6)
        assert 0.5 <= time.monotonic() - begun < 0.6 + 2

    def test_acquire_without_a_timeout_raises_after_outage_timeout(
        self, connect_to_dead: Callable[..., fencedlock.Client]
    ) -> None:
        lock = fencedlock.FairLock(
            "x", client=connect_to_dead(outage_timeout=0.6, socket_timeout=0.2)
        )
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.acquire()
        assert 0.5 <= time.monotonic() - begun < 3

    def test_cancel_ends_the_backoff(
        self, connect_to_dead: Callable[..., fencedlock.Client]
    ) -> None:
        lock = fencedlock.RLock("x", client=connect_to_dead(socket_timeout=0.2))
        cancellation = fencedlock.Cancellation()
        threading.Timer(0.3, cancellation.cancel).start()
        begun = time.monotonic()
        with pytest.raises(fencedlock.AcquireCancelledError):
            lock.acquire(cancel=cancellation)
        assert time.monotonic() - begun < 5


def test_acquire_waits_for_a_server_that_comes_back(
    new_server: NewServer, connect: Connect
) -> None:
    server = new_server()
    client = connect(server.url)
    client.ping()
    server.kill()
    back = threading.Timer(0.5, server.start)
    back.start()
    with fencedlock.RLock("x", client=client) as token:
        assert token
    back.join()


@pytest.mark.parametrize("was_used", [True, False], ids=["used", "spare"])
def test_an_idle_connection_that_the_server_closed_is_replaced_at_once(
    was_used: bool, own_server: NewRedis, connect: Connect
) -> None:
    server = own_server(**KEEPS_DATA)
    client = connect(server.url)
    lock = fencedlock.RLock("x", client=client)
    with lock:
        pass
    if not was_used:  # The request that began its handshake has got another connection first.
        injection.before_fault()
        connections = client._state.backend.connections  # type: ignore[attr-defined]
        connections._add_idle(connections._open(connections._known, now_seconds() + 60))
    server.kill()
    server.start()
    assert lock.acquire(False) is True
    lock.release()


def test_a_lock_survives_a_quick_restart_with_persistence(
    own_server: NewRedis, connect: Connect, contender: NewContender
) -> None:
    server = own_server(appendonly="yes", appendfsync="always")
    client = connect(server.url, ttl=3, socket_timeout=0.5)
    lock = fencedlock.RLock("x", client=client)
    waiter = contender("thread", connect(server.url, ttl=3, socket_timeout=0.5))
    with lock as token, lock:
        waiter.tell("acquire", "x")
        eventually(lambda: client.inspect("x").waiters)
        server.kill()
        server.start()
        until = time.monotonic() + 4
        while time.monotonic() < until:  # longer than the lease, so the heartbeat has renewed it
            lock.ensure_held()
            assert not waiter.answered(0.1)
        assert lock.info().token_number == int(token)
        assert lock.info().depth == 2
    assert waiter.answer() is True


def test_a_restart_with_data_loss_loses_the_lock_but_tokens_increase(
    own_server: NewRedis, connect: Connect
) -> None:
    lost: list[str] = []
    server = own_server()
    client = connect(
        server.url, ttl=1, durable=False, on_lost=lambda lock, reason: lost.append(reason)
    )
    lock = fencedlock.RLock("x", client=client)
    lock.acquire()
    token = lock.token
    server.kill()
    server.start()
    assert lock.lost.wait(10)
    eventually(lambda: [each.partition(";")[0] for each in lost] == [NOT_OURS_REASON])
    assert lock.remaining() == 0
    with pytest.raises(fencedlock.LockLostError):
        lock.ensure_held()
    with pytest.raises(fencedlock.LockLostError):
        lock.release()
    with lock as later:
        assert later > token


class TestDownWhileHolding:
    def test_the_lock_is_held_until_its_lease_expires_and_exit_raises(
        self, new_server: NewServer, connect: Connect
    ) -> None:
        calls: list[tuple[str, str, str]] = []
        server = new_server()
        client = connect(server.url, ttl=1.2)
        lock = fencedlock.RLock(
            "x",
            on_lost=lambda lock, reason: calls.append(
                (lock.name, reason, threading.current_thread().name)
            ),
            client=client,
        )
        done = False
        with pytest.raises(fencedlock.LockLostError), lock:
            event = lock.lost
            server.kill()
            lock.ensure_held()  # a lost packet is not a lost lock
            with lock:  # this thread can acquire the lock again meanwhile
                lock.ensure_held()
            assert event.wait(10)
            done = True
        assert done
        ((name, reason, thread),) = eventually(lambda: calls)
        assert (name, thread) == ("x", "fencedlock-callbacks")
        assert reason.startswith(f"{EXPIRED_REASON}; a renewal failed")

    @pytest.mark.parametrize("is_manual", [False, True])
    def test_a_lease_that_ends_as_its_renewal_begins_is_reported_as_expired(
        self,
        is_manual: bool,
        new_server: NewServer,
        connect: Connect,
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        reasons: list[str] = []
        client = connect(new_server().url, ttl=2)
        lock = fencedlock.RLock(
            "x", on_lost=lambda lock, reason: reasons.append(reason), client=client
        )

        def renew_too_late(backend: Any, holds: list[Hold], *_: Any, **__: Any) -> list[NotOurs]:
            """Respond like the etcd backend, which does not renew a lease after its deadline."""
            eventually(lambda: now_seconds() >= holds[0].deadline)
            return [NotOurs()]

        monkeypatch.setattr(type(client._state.backend), "renew", renew_too_late)
        with pytest.raises(fencedlock.LockLostError), lock:
            lock.renew() if is_manual else lock.lost.wait(60)
        (reason,) = eventually(lambda: reasons)
        assert reason.startswith(EXPIRED_REASON)

    def test_a_loss_does_not_mask_the_error_of_the_with_block(
        self, new_server: NewServer, connect: Connect
    ) -> None:
        server = new_server()
        lock = fencedlock.RLock("x", client=connect(server.url, ttl=0.5))
        with pytest.raises(ZeroDivisionError) as caught, lock:
            server.kill()
            lock.lost.wait(10)
            _ = 1 / 0
        assert "was lost while held" in caught.value.__notes__[0]
        assert not lock._is_owned()

    def test_a_lock_survives_a_brief_network_outage(
        self, server: RedisServer, connect: Connect, proxy: Callable[..., Proxy], name: str
    ) -> None:
        wire = proxy(server)
        lock = fencedlock.RLock(name, client=connect(wire.url, ttl=1.5))
        with lock:
            wire.cut()
            wire.rule = lambda request: LOSE
            before = len(wire.requests)
            wire.wait_for(lambda: len(wire.requests) > before)
            wire.rule = lambda request: None
            wire.cut()
            until = time.monotonic() + 2
            while time.monotonic() < until:
                lock.ensure_held()
                time.sleep(0.05)


@pytest.mark.parametrize("released", ["in time", "too late"])
def test_release_retries_outlast_an_unconfirmed_shorter_lease(
    released: str,
    server: RedisServer,
    client: fencedlock.Client,
    connect: Connect,
    proxy: Callable[..., Proxy],
    name: str,
) -> None:
    wire = proxy(server)
    lock = fencedlock.RLock(name, client=connect(wire.url, ttl=30, socket_timeout=0.5))
    lock.acquire()
    wire.rule = lambda request: LOSE
    with pytest.raises(fencedlock.BackendUnavailableError):
        lock.renew(4)
    if released == "too late":
        assert lock.lost.wait(20)
        with pytest.raises(fencedlock.LockLostError):
            lock.release()
    else:
        lock.release()
        eventually(lambda: handle_of(lock).record.latest.deadline < now_seconds())  # type: ignore[union-attr]
    assert client.inspect(name).locked
    wire.rule = lambda request: None
    eventually(lambda: not client.inspect(name).locked, 10)
