"""A renewal succeeds only if it has shown that the hold exists."""

from __future__ import annotations

import pytest

import fencedlock
from fencedlock._api.handle import handle_of
from fencedlock._backends.etcd.claim_state import claim_state_of
from fencedlock._core.claims import Hold
from fencedlock._core.responses import NotOurs, Renewed
from fencedlock._platform.clock import now_seconds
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


def test_many_holds_share_the_requests_of_a_renewal(
    wire: EtcdProxy, connect: Connect, name: str
) -> None:
    client = connect(wire.url, ttl=600)
    locks = [client.Lock(f"{name}/{number}") for number in range(20)]
    holds = acquire_all(locks)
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
