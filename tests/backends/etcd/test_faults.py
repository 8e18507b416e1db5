"""Faults that a review found. All of them are corrected.

Each had led to a lock that two holders believed in, or to a lock that nobody could get.
"""

from __future__ import annotations

import threading
import time

import pytest

import fencedlock
from fencedlock import FencingToken
from fencedlock._api.handle import handle_of
from tests.backends.etcd.internals import add_dead_waiters, entries_of
from tests.support.etcd_proxy import Call, EtcdProxy
from tests.support.etcd_servers import EtcdServer, any_etcd
from tests.support.fixture_types import Connect, NewContender, NewEtcd
from tests.support.proxy import HOLD, HOLD_AND_CUT, LOSE, LOSE_REPLY
from tests.support.waiting import eventually


@pytest.fixture
def client(backend: EtcdServer, connect: Connect) -> fencedlock.Client:
    return connect(backend.url, ttl=10)


@pytest.mark.slow
def test_a_shorter_lease_whose_response_was_lost_does_not_outlive_the_longer_one_after_it(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    lock = connect(wire.url, ttl=12, socket_timeout=0.5).RLock(name)
    with lock:
        wire.rule = lambda request: LOSE_REPLY if wire.is_call(request, "renew") else None
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.renew(ttl=2)
        wire.rule = lambda request: None
        lock.renew(ttl=12)
        assert lock.remaining() > 8
        assert client.RLock(name).acquire(timeout=4) is False
        lock.ensure_held()


@pytest.mark.slow
@pytest.mark.parametrize("fate", [None, LOSE_REPLY], ids=["answered", "unanswered"])
def test_a_longer_lease_is_granted_while_the_heartbeat_moves_the_hold_to_a_shorter_one(
    wire: EtcdProxy,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    fate: str | None,
) -> None:
    lock = connect(wire.url, ttl=60, socket_timeout=1).RLock(name)
    heartbeat_has_chosen = threading.Event()
    fates = iter([fate])

    def delay_the_heartbeat(request: Call) -> str | None:
        if request.method.endswith("/LeaseGrant") and not heartbeat_has_chosen.is_set():
            heartbeat_has_chosen.set()
            eventually(lambda: hold.lease_seconds == 60)
        return next(fates, None) if wire.is_call(request, "renew") else None

    with lock:
        hold = handle_of(lock).own_hold()
        wire.rule = lambda request: HOLD_AND_CUT
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.renew(ttl=10)
        wire.rule = delay_the_heartbeat
        assert heartbeat_has_chosen.wait(30)
        lock.renew(ttl=60)
        assert lock.remaining() > 30
        assert client.inspect(name).remaining > 30


@pytest.mark.slow
def test_an_attached_hold_stays_on_a_lease_that_is_renewed_after_a_lost_response(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    """An attached hold has a lease of its own, beside the client's lease of the same length."""
    first = client.RLock(name)
    first.acquire()
    lock = connect(wire.url, ttl=4, socket_timeout=0.5).RLock(name)
    lock.attach(first.detach())
    wire.rule = lambda request: LOSE_REPLY if wire.is_call(request, "renew") else None
    with pytest.raises(fencedlock.BackendUnavailableError):
        lock.renew()
    wire.rule = lambda request: None
    assert client.RLock(name).acquire(timeout=6) is False
    lock.release()


def test_a_manual_renewal_is_asked_again_while_a_member_has_no_leader(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    lock = connect(wire.url, ttl=12).RLock(name)
    refusals = iter([HOLD_AND_CUT] * 4)
    with lock:
        wire.rule = lambda request: next(refusals, None) if wire.is_call(request, "renew") else None
        lock.renew(ttl=60)
        assert next(refusals, None) is None
        assert lock.remaining() > 50
        assert client.inspect(name).remaining > 50


def test_a_waiter_whose_place_had_no_response_is_served(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, contender: NewContender, name: str
) -> None:
    remote = connect(wire.url, ttl=5, socket_timeout=0.5)
    with remote.RLock("warm up"):
        remote._state.listen(5)
    waiter = contender("thread", remote)
    with client.FairLock(name):
        lost = iter([None, LOSE_REPLY])  # The first request has no lease to wait under.
        wire.rule = lambda request: next(lost, None) if wire.is_call(request, "acquire") else None
        waiter.tell("acquire", name)
        wire.wait_for(lambda: any(wire.is_call(request, "withdraw") for request in wire.requests))
        eventually(lambda: client.inspect(name).waiters)
    assert waiter.answer(20) is True  # earlier than it would ask again by itself
    assert client.inspect(name).waiters == ()


def test_a_late_packet_finds_its_claim_buried_though_the_hold_has_moved_to_another_lease(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    remote = connect(wire.url, ttl=6, socket_timeout=0.5)
    with remote.RLock(f"{name}/other"):  # keeps the lease of six seconds alive
        wire.rule = lambda request: (
            HOLD
            if not wire.held
            and name.encode() in request.body.replace(b"%2F", b"/")
            and is_acquire(request)
            else None
        )
        lock = remote.RLock(name)
        lock.acquire()
        assert wire.held
        lock.renew(ttl=1)
        lock.release()
        wire.deliver()
        assert not client.inspect(name).locked


def is_acquire(request: Call) -> bool:
    return EtcdProxy.is_call(request, "acquire")


@pytest.mark.slow
def test_a_release_goes_on_as_long_as_the_lease_is_kept_alive(
    wire: EtcdProxy, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    remote = connect(wire.url, ttl=2, socket_timeout=0.3)
    with remote.RLock(f"{name}/other") as token:
        assert token
        wire.rule = lambda request: LOSE if wire.is_call(request, "release") else None
        with remote.RLock(name):
            pass
        time.sleep(3)  # longer than the lease, which the other hold keeps alive
        assert client.inspect(name).locked
        wire.rule = lambda request: None
        eventually(lambda: not client.inspect(name).locked, 5)


@pytest.mark.slow
def test_a_lease_that_is_not_granted_costs_no_hold_on_another_one(
    wire: EtcdProxy, connect: Connect, contender: NewContender, name: str
) -> None:
    remote = connect(wire.url, ttl=2, socket_timeout=5)
    stuck = contender("thread", remote)
    stuck.ask("make", f"{name}/stuck", ttl=60)
    with remote.RLock(name) as token:
        assert token
        wire.rule = lambda request: LOSE if request.method.endswith("/LeaseGrant") else None
        stuck.tell("acquire", f"{name}/stuck")
        until = time.monotonic() + 4
        while time.monotonic() < until:
            remote.RLock(name).ensure_held()
            time.sleep(0.05)
        wire.rule = lambda request: None
    assert stuck.answer() is True


@pytest.mark.usefixtures("long_waiter_leases")
def test_a_newcomer_does_not_overtake_who_waits_behind_the_dead(
    backend: EtcdServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    order: list[str] = []

    def enter(label: str, lock: fencedlock.RLock) -> None:
        with lock:
            order.append(label)

    with client.FairLock(name):
        lease_id = add_dead_waiters(backend, name, 3)
        patient = threading.Thread(
            target=enter, args=("patient", connect(backend.url).FairLock(name))
        )
        patient.start()
        eventually(lambda: len(client.inspect(name).waiters) == 4)
    newcomer = threading.Thread(
        target=enter, args=("newcomer", connect(backend.url).FairLock(name))
    )
    newcomer.start()
    eventually(lambda: len(client.inspect(name).waiters) == 5)
    backend.ctl("lease", "revoke", f"{lease_id:x}")
    patient.join(60)
    newcomer.join(60)
    assert order == ["patient", "newcomer"]


def test_a_try_fails_until_the_lease_of_dead_waiters_ends(
    backend: EtcdServer, client: fencedlock.Client, name: str
) -> None:
    lease_id = add_dead_waiters(backend, name, 2)
    lock = client.RLock(name)
    assert lock.acquire(blocking=False) is False
    assert not lock.locked()
    backend.ctl("lease", "revoke", f"{lease_id:x}")
    assert lock.acquire(blocking=False) is True
    assert not lock.abandoned
    lock.release()


def test_a_floor_is_never_lowered_on_an_idle_cluster(start: NewEtcd, connect: Connect) -> None:
    client = connect(start().url)
    client.raise_floor(FencingToken("x", 1_000_000))
    client.raise_floor(FencingToken("x", 5_000))
    with client.RLock("x") as token:
        assert int(token) > 1_000_000
    client.raise_floor(token)
    with client.RLock("x") as later:
        assert later > token


@pytest.mark.slow
def test_holds_whose_keys_are_megabytes_are_renewed_and_listed(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    client = connect(backend.url, ttl=20)
    locks = [client.RLock(f"{name}/{number:05}" + "/" * 3900) for number in range(400)]
    for lock in locks:
        lock.acquire()
    holds = [handle_of(lock).own_hold() for lock in locks]
    before = max(hold.deadline for hold in holds)
    client._state._switched()  # so that all renewals are due together
    eventually(lambda: min(hold.deadline for hold in holds) > before)
    for lock in locks:
        lock.ensure_held()
    bound = client._state.backend
    assert sum(found.startswith(name) for found in bound.lock_names(name)) == len(locks)
    client.close()


def test_who_waits_for_another_threads_login_waits_no_longer_than_its_time(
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


def give_up(lock: fencedlock.RLock) -> None:
    with pytest.raises(fencedlock.BackendUnavailableError):
        lock.acquire(timeout=4)


@pytest.mark.slow
def test_what_was_lost_in_an_outage_blocks_nobody_after_it(
    own_server: NewEtcd, connect: Connect
) -> None:
    """Holds and places that are given up have to be removed on the server.

    A restart gives every lease a whole new term, so otherwise they would live for one more lease.
    """
    ttl = 6
    server = own_server(any_etcd())
    client = connect(server.url, ttl=ttl, socket_timeout=0.5)
    held, wanted = client.RLock("held"), client.FairLock("wanted")
    held.acquire()
    first = connect(server.url, ttl=ttl).RLock("wanted")
    first.acquire()
    waiter = threading.Thread(target=give_up, args=(wanted,))
    waiter.start()
    eventually(lambda: client.inspect("wanted").waiters)
    server.kill()
    with pytest.raises(fencedlock.BackendUnavailableError):
        connect(server.url, socket_timeout=0.2).RLock("x").acquire(False)
    waiter.join()
    assert held.lost.wait(2 * ttl)
    server.start()
    begun = time.monotonic()
    for name in ("held", "wanted"):
        next_one = connect(server.url, ttl=ttl).FairLock(name)
        assert next_one.acquire(timeout=2 * ttl)
        assert next_one.abandoned
        next_one.release()
    assert time.monotonic() - begun < ttl - 1.5
    for lock in (held, first):
        with pytest.raises(fencedlock.LockLostError):
            lock.release()


@pytest.mark.slow
def test_a_grant_that_came_under_an_older_lease_is_tied_to_the_present_one(
    wire: EtcdProxy, backend: EtcdServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    """The response to a grant was lost, and its lease has expired locally but not on the server.

    A holder that believes in the new lease must not lose the lock when the old lease ends.
    """
    remote = connect(wire.url, ttl=2, socket_timeout=0.3)
    with remote.RLock(f"{name}/first"):
        pass
    lock = remote.RLock(name)
    wire.rule = lambda request: LOSE_REPLY if wire.is_call(request, "acquire") else LOSE
    taken, let_go = threading.Event(), threading.Event()

    def take() -> None:
        assert lock.acquire(timeout=20)
        taken.set()
        let_go.wait(20)
        lock.release()

    waiter = threading.Thread(target=take)
    waiter.start()
    connections = backend.connections()
    (first,) = eventually(lambda: entries_of(backend, name))
    until = time.monotonic() + 3
    # Keep the old lease alive on the server, as a restart would.
    while time.monotonic() < until:
        connections.keep_alive(first.lease, first.key, 5)
        time.sleep(0.2)
    wire.rule = lambda request: None
    while not taken.wait(0.1):
        connections.keep_alive(first.lease, first.key, 5)
    (entry,) = entries_of(backend, name)
    (hold,) = handle_of(lock).settings.entry.holds.values()
    assert entry.lease == hold.claim.backend_state.lease.id != first.lease
    let_go.set()
    waiter.join()
    connections.close()
