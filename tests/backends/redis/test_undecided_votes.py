"""On a quorum, ``False`` means that a majority of the servers has the lock for somebody else."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import fencedlock
from fencedlock import BackendUnavailableError
from fencedlock._backends.redis.quorum import lock as quorum_lock
from tests.backends.redis.redis_helpers import has_all, url_of
from tests.support.waiting import eventually

FOREVER = 600
TIMEOUTS = [0, 0.001, 0.7]


@pytest.fixture
def nodes(own_server):
    return [own_server() for _ in range(3)]


@pytest.mark.parametrize("timeout", TIMEOUTS)
@pytest.mark.parametrize("third", ["killed", "frozen", "taken"])
def test_an_undecided_vote_raises(third, timeout, nodes, connect, actor_of):
    """Claims that have one server each stand for rivals that have stalled."""
    actor = actor_of(url_of(nodes), ttl=600)
    lock = actor.make("Lock", "x")
    with fencedlock.Lock("x", client=connect(nodes[0].url, ttl=600)):
        if third == "killed":
            nodes[2].kill()
        elif third == "frozen":
            nodes[2].freeze()
        else:
            fencedlock.Lock("x", client=connect(nodes[2].url, ttl=600)).acquire()
        with pytest.raises(BackendUnavailableError):
            actor.do(lock.acquire, timeout=timeout)
    assert actor.do(lock.acquire, timeout=60)
    if third == "frozen":
        nodes[2].thaw()


@pytest.mark.parametrize("timeout", TIMEOUTS)
def test_a_held_lock_is_busy_without_its_third_server(timeout, nodes, connect, actor_of):
    actor = actor_of(url_of(nodes), ttl=600)
    holder = fencedlock.Lock("x", client=connect(url_of(nodes), ttl=60))
    with holder:
        eventually(partial(has_all, holder, nodes))
        assert actor.do(actor.make("Lock", "x").acquire, False) is False
        nodes[2].kill()
        assert actor.do(actor.make("Lock", "x").acquire, timeout=timeout) is False


def test_a_lock_that_the_servers_keep_for_a_waiter_is_busy(nodes, proxy, connect):
    """A server names no holder while the first waiter of a free lock is reconnecting."""
    links = [proxy(node) for node in nodes]
    for link in links:
        link.rule = lambda request: b"+busy\r\n" if links[0].is_call(request, "acquire") else None
    assert fencedlock.Lock("x", client=connect(url_of(links))).acquire(False) is False


@pytest.mark.parametrize("timeout", TIMEOUTS[:2])
@pytest.mark.parametrize("alive", [3, 2])
def test_a_race_for_a_free_lock_has_one_winner(alive, timeout, nodes, proxy, connect, monkeypatch):
    """Each rival is nearest to another server, so that the first round splits the vote."""
    monkeypatch.setattr(quorum_lock, "MIN_REQUEST_SECONDS", FOREVER)
    clients = []
    for number in range(6):
        links = [proxy(node) for node in nodes]
        for place, link in enumerate(links):
            link.round_trip_seconds = 0.001 if place == number % alive else 0.02
        clients.append(connect(url_of(links), ttl=600, socket_timeout=60))
        with fencedlock.Lock("warm up", client=clients[-1]):
            clients[-1]._state.listen(60)
    for node in nodes[alive:]:
        node.kill()
    start = threading.Barrier(len(clients))

    def attempt(lock):
        start.wait(60)
        try:
            return lock.acquire(timeout=timeout)
        except BackendUnavailableError as error:
            if not timeout:  # Otherwise a busy machine can use up the time of its request.
                raise
            return error

    with ThreadPoolExecutor(len(clients)) as pool:
        for race in range(5):
            locks = [fencedlock.Lock(f"race {race}", client=client) for client in clients]
            outcomes = list(pool.map(attempt, locks))
            assert outcomes.count(True) <= 1
            assert outcomes.count(False) < len(locks)
            if True in outcomes:
                locks[outcomes.index(True)].release()
