"""A renewal succeeds only if it has shown that the hold exists."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
from fencedlock._api.handle import handle_of
from fencedlock._backends.etcd.claim_state import claim_state_of
from fencedlock._core.claims import Hold
from fencedlock._core.responses import NotOurs, Renewed
from fencedlock._platform.clock import now_seconds
from tests.backends.etcd.internals import entries_of, write_entry
from tests.support.etcd_proxy import Call, EtcdProxy
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.proxy import HOLD_AND_CUT
from tests.support.waiting import eventually, wait_for_heartbeat


def acquire_all(locks: list[fencedlock.Lock]) -> list[Hold]:
    for lock in locks:
        lock.acquire()
    return [handle_of(lock).own_hold() for lock in locks]


def reads_entries(request: Call) -> bool:
    return request.method.endswith("/LeaseTimeToLive") or b"/queue/" in request.body


@pytest.mark.parametrize("count", [1, 3])
def test_a_renewal_fails_if_it_cannot_read_the_entry(
    wire: EtcdProxy, connect: Connect, name: str, count: int
) -> None:
    client = connect(wire.url, ttl=600)
    locks = [client.Lock(f"{name}/{number}") for number in range(count)]
    holds = acquire_all(locks)
    wire.rule = lambda request: HOLD_AND_CUT if reads_entries(request) else None
    responses = client._state.backend.renew(holds, 60, exact=True)
    wire.rule = lambda request: None
    client.close()
    assert [type(each) for each in responses] == [fencedlock.BackendUnavailableError] * count


@pytest.mark.parametrize("count", [1, 3])
def test_a_renewal_notices_a_broken_lock_whose_lease_was_just_renewed(
    backend: EtcdServer, connect: Connect, name: str, count: int
) -> None:
    client = connect(backend.url, ttl=600)
    locks = [client.Lock(f"{name}/{number}") for number in range(count)]
    holds = acquire_all(locks)
    client._state.backend.renew(holds, 60, exact=True)
    assert connect(backend.url).force_release(f"{name}/0")
    responses = client._state.backend.renew(holds, 60)
    client.close()
    assert [type(each) for each in responses] == [NotOurs] + [Renewed] * (count - 1)


def test_a_renewal_does_not_accept_a_later_entry_with_the_same_key(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    """Processes that were restored from the same snapshot choose the same keys."""
    client = connect(backend.url, ttl=600)
    lock = client.Lock(name)
    (hold,) = acquire_all([lock])
    (entry,) = entries_of(backend, name)
    assert connect(backend.url).force_release(name)
    write_entry(backend, entry.key, entry.value, entry.lease)
    claim_state_of(hold).lease.asked_at -= 200  # so that the lease is due for a renewal
    (response,) = client._state.backend.renew([hold], 60)
    client.close()
    assert isinstance(response, NotOurs)


@pytest.mark.parametrize("kind", ["permits", "attached locks"])
def test_two_holds_can_be_renewed_concurrently(
    wire: EtcdProxy, connect: Connect, name: str, kind: str
) -> None:
    """On a slow link, many renewals that waited for each other would outlast their leases."""
    client = connect(wire.url, ttl=600, socket_timeout=60)
    locks: list[Any] = []
    for number in range(2):
        if kind == "permits":
            locks.append(client.Semaphore(name, 2).permit())
            locks[-1].acquire()
        else:
            locks.append(client.Lock(f"{name}/{number}"))
            locks[-1].acquire()
            locks[-1].attach(locks[-1].detach())
            claim_state_of(handle_of(locks[-1]).own_hold()).lease.asked_at -= 200
    sent: set[Call] = set()

    def wait_for_both(request: Call) -> None:
        if reads_entries(request):
            sent.add(request)
            eventually(lambda: len(sent) > 1, 20)

    wire.rule = wait_for_both
    holds = [handle_of(lock).own_hold() for lock in locks]
    with ThreadPoolExecutor() as threads:
        responses = list(threads.map(lambda hold: client._state.backend.renew([hold], 60), holds))
    wire.rule = lambda request: None
    client.close()
    assert [type(each) for (each,) in responses] == [Renewed, Renewed]


@pytest.mark.parametrize("broken", [0, 15])
def test_many_holds_share_the_requests_of_a_renewal(
    wire: EtcdProxy, backend: EtcdServer, connect: Connect, name: str, broken: int
) -> None:
    client = connect(wire.url, ttl=600)
    locks = [client.Lock(f"{name}/{number}") for number in range(20)]
    holds = acquire_all(locks)
    for lock in locks[:broken]:
        backend.wipe(lock.name)
    wire.requests.clear()
    client._state.backend.renew(holds, 60)
    reads = [each for each in wire.requests if reads_entries(each)]
    client.close()
    assert 0 < len(reads) < len(holds) / 2


@pytest.mark.slow
@pytest.mark.parametrize("end", ["released", "lost"])
def test_a_hold_is_removed_from_a_lease_to_which_it_was_moved_without_a_response(
    wire: EtcdProxy, backend: EtcdServer, connect: Connect, name: str, end: str
) -> None:
    """Another lock keeps that lease alive, so the entry would stay for as long as the client."""
    client, observer = connect(wire.url, ttl=600), connect(backend.url)
    lock = client.Lock(name, ttl=4)

    def hold_back_transactions(request: Call) -> str | None:
        return HOLD_AND_CUT if request.method.endswith("/Txn") else None

    with client.Lock(f"{name}/other"):
        (hold,) = acquire_all([lock])
        first_lease = claim_state_of(hold).lease
        wire.rule = hold_back_transactions
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.renew(ttl=600)
        wire.deliver()
        if end == "released":
            lock.release()
        eventually(lambda: first_lease.gone and now_seconds() > hold.lasts_until)
        eventually(lambda: not hold.is_active())
        wait_for_heartbeat(client)
        assert observer.inspect(name).locked
        wire.rule = lambda request: None
        eventually(lambda: not observer.inspect(name).locked, 20)
    client.close()
