"""``locks()`` reads many locks together, and reports each as ``inspect()`` does."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

import fencedlock
from fencedlock._backends.etcd.transport.attempts import Attempt
from fencedlock._backends.etcd.transport.methods import TXN
from fencedlock._core.backend import MAX_INSPECTED
from fencedlock._core.capabilities import Feature
from tests.backends.redis.redis_helpers import has_all, url_of
from tests.support.waiting import eventually

ODD_NAMES = ["a", "a/b", "a b", "a%2Fb", "it's", "{x}", "}:queue", "\\", "é", "*", "long" * 100]


def timeless(info):
    """Leave out what changes between two reads."""
    holders = [(each.acquisition_id, each.holder, each.token_number) for each in info.holders]
    waiters = tuple(replace(each, remaining=0.0) for each in info.waiters)
    held = info.kind, info.limit, info.locked, info.depth, info.issued, info.remaining > 0
    return info.name, held, holders, waiters, info.blockers


def wait_in_vain(lock, cancel):
    with suppress(fencedlock.AcquireCancelledError):
        lock.acquire(cancel=cancel)


def test_a_listing_of_mixed_locks_equals_the_inspection_of_each(backend, connect, name):
    holder, rival, observer = (connect(backend.url, ttl=600) for _ in range(3))
    cancel = fencedlock.Cancellation()
    names = [f"{name}/{each}" for each in [*ODD_NAMES, *range(MAX_INSPECTED)]]
    with fencedlock.RLock(f"{name}/released", client=holder):
        pass
    with ExitStack() as stack:
        for each in [*names, names[0]]:
            stack.enter_context(fencedlock.RLock(each, client=holder))
        if Feature.SHARED_LOCKS in holder._state.backend.capabilities:
            names += [f"{name}/pool", f"{name}/readers"]
            for client in holder, rival:
                stack.enter_context(fencedlock.Semaphore(names[-2], 3, client=client).permit())
                stack.enter_context(fencedlock.RWLock(names[-1], client=client).read)
        threads = stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(cancel.cancel)
        for client, each in (rival, names[1]), (holder, names[2]), (holder, names[2]):
            threads.submit(wait_in_vain, fencedlock.RLock(each, client=client), cancel)
        eventually(lambda: len(holder.inspect(names[2]).waiters) == 2)
        eventually(lambda: all(observer.inspect(each).waiters for each in names[1:3]))
        for client in holder, observer:
            listed = {info.name: timeless(info) for info in client.locks(f"{name}/")}
            assert listed == {each: timeless(client.inspect(each)) for each in names}
        assert observer.inspect(names[0]).depth == 2


@pytest.mark.not_in_memory
def test_a_listing_takes_a_few_round_trips_for_each_hundred_locks(backend, connect, proxy, name):
    holder = connect(backend.url, ttl=600)
    link = proxy(backend)
    observer = connect(link.url)
    with ExitStack() as stack:
        for number in range(2 * MAX_INSPECTED):
            stack.enter_context(fencedlock.RLock(f"{name}/{number}", client=holder))
        observer.ping()
        before = len(link.requests)
        assert len(list(observer.locks(f"{name}/"))) == 2 * MAX_INSPECTED
        assert len(link.requests) - before < MAX_INSPECTED


@pytest.mark.parametrize("family", ["etcd"])
def test_the_leases_of_many_clients_are_read_concurrently(
    family, server_of, connect, name, monkeypatch
):
    url = server_of(family).url
    observer = connect(url)
    one_by_one = []
    call = Attempt.call

    def record(attempt, method, request):
        one_by_one.append(method.path)
        return call(attempt, method, request)

    with ExitStack() as stack:
        for number in range(1, 6):
            client = connect(url, ttl=600 * number)
            stack.enter_context(fencedlock.RLock(f"{name}/{number}", client=client))
        monkeypatch.setattr(Attempt, "call", record)
        infos = list(observer.locks(f"{name}/"))
        monkeypatch.undo()
    assert [round(info.remaining / 600) for info in infos] == [1, 2, 3, 4, 5]
    assert not [path for path in one_by_one if path.endswith("TimeToLive")]


def test_a_foreign_key_on_one_server_of_a_quorum_hides_no_lock(own_server, connect):
    servers = [own_server() for _ in range(3)]
    client = connect(url_of(servers), namespace="shop", ttl=60)
    lock = fencedlock.Lock("x", client=client)
    with servers[0].client() as first, servers[2].client() as third, lock:
        # With a bare majority, the lock would be lost.
        eventually(lambda: has_all(lock, servers, namespace="shop"))
        third.flushall()
        first.mset({"shop:{foreign}": "x", "shop:{foreign}:queue": "x"})
        assert [info.name for info in client.locks()] == ["x"]


@pytest.mark.parametrize("family", ["etcd"])
def test_a_full_etcd_still_shows_its_locks(family, server_of, connect, name, monkeypatch):
    client = connect(server_of(family).url, ttl=600)
    call = Attempt.call

    def refuse_transactions(attempt, method, request):
        if method is TXN:
            raise fencedlock.BackendError("database space exceeded")
        return call(attempt, method, request)

    names = [f"{name}/1", f"{name}/2"]
    with fencedlock.MultiLock([fencedlock.RLock(each, client=client) for each in names]):
        monkeypatch.setattr(Attempt, "call", refuse_transactions)
        listed = [info.name for info in client.locks(name)]
        monkeypatch.undo()
    assert listed == names
