"""Locks on an etcd that requires authentication: logins, expired auth tokens and roles."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import fencedlock
from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.etcd.transport.errors import is_expired_token
from tests.backends.etcd.internals import session_of
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewContender, NewEtcd
from tests.support.programs import ROOT
from tests.support.waiting import eventually, queue_up


class TestUsers:
    def test_acquire_wait_and_renew_refresh_an_expired_auth_token(
        self, guarded: EtcdServer, connect: Connect, contender: NewContender
    ) -> None:
        url = f"etcd://root:sesame@{guarded.endpoint}"
        client, waiting = connect(url, ttl=30), connect(url, ttl=30)
        waiter = contender("thread", waiting)
        lock = fencedlock.FairLock("x", client=client)
        lock.acquire()
        with fencedlock.RLock("y", client=waiting):
            pass
        clients = [each._state.backend.connections for each in (client, waiting)]  # type: ignore[attr-defined]
        waiter.tell("acquire", "x")
        eventually(lambda: lock.info().waiters)
        clients[1]._login.token = "expired.1"  # the polls of the waiter keep its real token valid
        tokens = [each._login.token for each in clients]
        # Authentication tokens last for a second unless they are used. Renewals are sent every 10
        # seconds.
        until = time.monotonic() + 11
        while time.monotonic() < until:
            lock.ensure_held()
            time.sleep(0.05)
        lock.renew()
        with lock:
            pass
        released = time.monotonic()
        lock.release()
        assert waiter.answer() is True
        assert time.monotonic() - released < 5
        assert lock.acquire(False) is False
        waiter.ask("release", "x")
        assert not {each._login.token for each in clients} & set(tokens)
        time.sleep(2.5)  # an idle client's token expires
        assert lock.acquire(False)
        lock.release()

    def test_acquire_reports_missing_permissions_or_credentials(
        self, guarded: EtcdServer, connect: Connect
    ) -> None:
        with pytest.raises(fencedlock.BackendMisconfiguredError, match="permission denied"):
            fencedlock.RLock("x", client=connect(f"etcd://joe:secret@{guarded.endpoint}")).acquire()
        with pytest.raises(
            fencedlock.BackendMisconfiguredError, match=r"etcd://user:password@host"
        ):
            fencedlock.RLock("x", client=connect(guarded.url)).acquire()

    def test_the_documented_role_has_sufficient_permissions(
        self, guarded: EtcdServer, connect: Connect, contender: NewContender
    ) -> None:
        named = "etcdctl role grant-permission locker --prefix=true readwrite fencedlock/"
        assert named in (ROOT / "docs/deployment/etcd.rst").read_text("utf-8")
        guarded.ctl("role", "add", "locker", user="root:sesame")
        guarded.ctl(*named.split()[1:], user="root:sesame")
        guarded.ctl("user", "grant-role", "joe", "locker", user="root:sesame")
        client = connect(f"etcd://joe:secret@{guarded.endpoint}", ttl=3)
        waiter = contender("thread", client)
        lock = fencedlock.FairLock("x", client=client)
        with lock, lock:
            waiter.tell("acquire", "x")
            eventually(lambda: lock.info().waiters)
            lock.renew()
            assert [info.name for info in client.locks()] == ["x"]
            released = time.monotonic()
        assert waiter.answer() is True
        assert time.monotonic() - released < 2
        assert client.force_release("x") is not None


@pytest.mark.parametrize("words", ["revision of auth store is old", "revision in header is old"])
def test_an_outdated_auth_token_is_recognized_in_each_etcd_version(words: str) -> None:
    assert is_expired_token(SimpleNamespace(details=lambda: f"auth: {words}"))


def test_socket_timeout_limits_the_wait_for_another_threads_login(
    guarded: EtcdServer, connect: Connect
) -> None:
    client = connect(f"etcd://root:sesame@{guarded.endpoint}", socket_timeout=1)
    seconds: list[float] = []

    def ask() -> None:
        began = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            client.inspect("x")
        seconds.append(time.monotonic() - began)

    guarded.freeze()
    try:
        threads = [threading.Thread(target=ask) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        guarded.thaw()
    assert len(seconds) == 8
    assert max(seconds) < 3


@pytest.mark.parametrize("first", ["renewal", "waiter"])
def test_authentication_can_be_turned_on_and_off_under_clients_with_a_password(
    first: str,
    start: NewEtcd,
    connect: Connect,
    contender: NewContender,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = start()
    server.ctl("user", "add", "root:sesame")
    server.ctl("user", "grant-role", "root", "root")
    client = connect(f"etcd://root:sesame@{server.endpoint}", ttl=600, socket_timeout=60)
    waiter = contender("thread", client)
    lock = fencedlock.FairLock("x", client=client)
    with lock:
        server.ctl("auth", "enable")
        if first == "renewal":
            lock.renew()
        else:
            client._state.backend.listen(client._state, 60)
        queue_up(client, "x", waiter)
        eventually(lambda: session_of(client).inbox.is_open)
        server.ctl("auth", "disable", user="root:sesame")
        lock.renew()
    assert waiter.answer()
    assert caplog.text.count("does not have authentication enabled") == 1
    assert "waiters poll" not in caplog.text
    assert "sesame" not in caplog.text


def test_a_wrong_password_is_reported_once_authentication_is_on(
    start: NewEtcd, connect: Connect
) -> None:
    server = start()
    server.ctl("user", "add", "root:sesame")
    server.ctl("user", "grant-role", "root", "root")
    client = connect(f"etcd://root:wrong@{server.endpoint}", socket_timeout=60)
    assert not client.inspect("x").locked
    server.ctl("auth", "enable")
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="authentication failed"):
        client.inspect("x")


def test_threads_that_wait_for_a_login_share_its_refusal(
    guarded: EtcdServer, connect: Connect
) -> None:
    logins = []

    def password() -> str:
        logins.append(threading.get_ident())
        if len(logins) == 1:
            eventually(lambda: len(flight._waiters) >= 8)
        return "wrong"

    url = f"etcd://joe@{guarded.endpoint}"
    client = connect(url, password=password, socket_timeout=600, outage_timeout=600)
    backend = client._state.backend
    assert isinstance(backend, EtcdBackend)
    flight = backend.connections._login._logging_in
    with ThreadPoolExecutor(8) as threads:
        pings = [threads.submit(client.ping) for _ in range(8)]
    assert all("authentication failed" in str(ping.exception()) for ping in pings)
    assert len(logins) < len(pings)
