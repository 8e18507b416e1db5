"""FairLock grants the lock in the order of arrival, and dead waiters do not delay others."""

import time

import pytest

import fencedlock
from tests.support.contenders import Contender
from tests.support.fixture_types import NewContender
from tests.support.servers import LockServer
from tests.support.waiting import eventually, queue_up

PROMPT_SECONDS = 1.5
"""How soon a waiter gets a free lock on a busy machine. A keepalive would take 3.3 s."""


def kill_waiter(
    backend: LockServer, client: fencedlock.Client, name: str, doomed: Contender
) -> None:
    """Kill a process that waits, and wait until the server has noticed.

    Before that, the server may still grant the lock to it.
    """
    (waiter,) = (each for each in client.inspect(name).waiters if f"/{doomed.pid}/" in each.holder)
    doomed.kill()
    backend.wait_until_gone(waiter)


def test_fifty_waiters_in_five_processes_are_served_in_the_order_of_the_queue(
    client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    crowds = [contender("process", client) for _ in range(5)]
    with fencedlock.FairLock(name, client=client):
        for crowd in crowds:
            crowd.tell("crowd", name, 10)
        queue = [
            waiter.acquisition_id
            for waiter in eventually(
                lambda: len(client.inspect(name).waiters) == 50 and client.inspect(name).waiters
            )
        ]
    served = [visit for crowd in crowds for visit in crowd.answer(60)]
    assert [owner for _, owner in sorted(served)] == queue


def test_waiters_are_served_in_order(
    kind: str, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    waiters = [contender(kind, client) for _ in range(4)]
    with fencedlock.FairLock(name, client=client):
        queue_up(client, name, *waiters)
    for served, each in enumerate(waiters):
        assert each.answer() is True
        assert not any(later.answered() for later in waiters[served + 1 :])
        each.ask("release", name)


def test_a_killed_waiter_delays_nobody(
    backend: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    doomed, next_one = contender("process", client), contender("thread", client)
    lock = fencedlock.FairLock(name, client=client)
    with lock:
        queue_up(client, name, doomed, next_one)
        kill_waiter(backend, client, name, doomed)
        released = time.monotonic()
    assert next_one.answer() is True
    assert time.monotonic() - released < backend.dead_waiter_seconds + PROMPT_SECONDS


def test_a_killed_holder_delays_by_its_remaining_lease(
    backend: LockServer, client: fencedlock.Client, kind: str, contender: NewContender, name: str
) -> None:
    doomed, next_one = contender("process", client), contender(kind, client)
    doomed.ask("make", name, "FairLock", ttl=1)
    assert doomed.ask("acquire", name)
    queue_up(client, name, next_one)
    doomed.kill()
    ends_at = time.monotonic() + client.inspect(name).remaining
    assert next_one.answer() is True
    assert time.monotonic() - ends_at < backend.expiry_seconds + PROMPT_SECONDS
    assert next_one.ask("abandoned", name) is True


def test_a_killed_holder_delays_by_its_own_ttl_not_the_waiters_ttl(
    backend: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    first, doomed, next_one = (
        contender("thread", client),
        contender("process", client),
        contender("thread", client),
    )
    first.ask("make", name, "FairLock")
    assert first.ask("acquire", name)
    queue_up(client, name, doomed, ttl=0.5)
    queue_up(client, name, next_one, ttl=30)
    first.ask("release", name)
    assert doomed.answer() is True
    doomed.kill()
    ends_at = time.monotonic() + client.inspect(name).remaining
    assert next_one.answer() is True
    assert time.monotonic() - ends_at < backend.expiry_seconds + PROMPT_SECONDS


def test_a_frozen_waiter_delays_by_no_more_than_its_own_deadline(
    backend: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    frozen, next_one = contender("process", client), contender("thread", client)
    with fencedlock.FairLock(name, client=client):
        queue_up(client, name, frozen, ttl=1)
        queue_up(client, name, next_one, ttl=1)
        frozen.freeze()
        deadline = time.monotonic() + client.inspect(name).waiters[0].remaining
    assert next_one.answer() is True
    assert time.monotonic() - deadline < backend.expiry_seconds + PROMPT_SECONDS
    next_one.tell("release", name)
    frozen.thaw()
    assert frozen.answer() is True  # its grant had expired, so it retried


def test_an_expired_waiter_does_not_affect_waiters_with_a_longer_ttl(
    client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    patient, brief, last = (
        contender("thread", client),
        contender("process", client),
        contender("thread", client),
    )
    with fencedlock.FairLock(name, client=client):
        queue_up(client, name, patient, ttl=30)
        place = client.inspect(name).waiters[0].acquisition_id
        queue_up(client, name, brief, ttl=0.3)
        brief_place = client.inspect(name).waiters[1].acquisition_id
        brief.kill()
        eventually(
            lambda: (
                brief_place
                not in {waiter.acquisition_id for waiter in client.inspect(name).waiters}
            )
        )
        last.ask("make", name, "FairLock", ttl=30)
        last.tell("acquire", name)
        eventually(lambda: len(client.inspect(name).waiters) == 2)
        assert client.inspect(name).waiters[0].acquisition_id == place
        released = time.monotonic()
    assert patient.answer() is True
    assert time.monotonic() - released < PROMPT_SECONDS
    assert not last.answered()
    patient.ask("release", name)
    assert last.answer() is True


@pytest.mark.parametrize("cls", ["RLock", "FairLock"])
def test_a_waiter_acquires_after_the_server_loses_its_data(
    cls: str, backend: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    """If the queue is wiped, its waiters join it again."""
    waiter = contender("thread", client)
    waiter.ask("make", name, cls, ttl=3)
    with pytest.raises(fencedlock.LockLostError), fencedlock.RLock(name, ttl=3, client=client):
        waiter.tell("acquire", name)
        eventually(lambda: client.inspect(name).waiters)
        backend.wipe(name)
        assert waiter.answer() is True


def test_a_dead_waiter_does_not_make_a_clean_release_look_abandoned(
    backend: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    doomed, lock = contender("process", client), fencedlock.FairLock(name, client=client)
    with lock:
        queue_up(client, name, doomed)
        kill_waiter(backend, client, name, doomed)
    with lock:
        assert lock.abandoned is False
