"""A holder restores a hold that a promoted standby has missed, and an ended hold stays ended."""

import copy
from contextlib import ExitStack, closing

import pytest

import fencedlock
from tests.support.actors import CONFLICTING_ROLE, Actor
from tests.support.postgresql_servers import PgBouncerServer
from tests.support.promotions import FOREVER, fail_over, stall
from tests.support.waiting import eventually, reaches

ROLES = list(CONFLICTING_ROLE)
"""Each test uses all of them, each with its own name, because a failover is slow."""


class Failover:
    """A primary whose standby misses everything, and clients that move over one at a time."""

    def __init__(self, primary, kind, connect, stack):
        self.primary, self.standby = primary, primary.standby()
        self._kind, self._connect, self._stack = kind, connect, stack
        self._links = {}
        connect(primary.url).ping()

    def actor(self, server=None, **settings):
        link = self._stack.enter_context(closing((server or self.primary).proxy()))
        client = self._connect(link.url, **{"ttl": FOREVER, **settings})
        actor = self._stack.enter_context(closing(Actor(self._kind, client)))
        self._links[actor] = link
        return actor

    def arrive(self, actor):
        self._links[actor].switch(self.standby.port)
        eventually(lambda: reaches(actor.client))


@pytest.fixture(params=[("postgresql18", "thread"), ("postgresql", "task")], ids="-".join)
def failover(request, own_server, connect):
    with ExitStack() as stack:
        yield Failover(own_server(request.param[0]), request.param[1], connect, stack)


def take_all(actor, roles=ROLES):
    return {name: actor.take(role, name) for name, role in zip(ROLES, roles, strict=True)}


def renews(actor, handle):
    try:
        actor.do(handle.renew)
    except fencedlock.LockLostError:
        return False
    return True


@pytest.mark.parametrize("first_request", ["renew", "release"])
def test_a_missed_hold_comes_back(first_request, failover, caplog):
    stall(failover.primary, failover.standby)
    holder = failover.actor()
    held = take_all(holder)
    tokens = {name: holder.get(handle, "token") for name, handle in held.items()}
    fail_over(failover.primary, failover.standby)
    failover.arrive(holder)
    rival = failover.actor(failover.standby, quarantine=0)
    for name, handle in held.items():
        if first_request == "renew":
            assert renews(holder, handle)
            assert rival.take(CONFLICTING_ROLE[name], name, timeout=0) is None
        holder.do(handle.release)
        assert caplog.text.count(f"lock {name!r} was reclaimed") == 1
        assert rival.get(rival.take(CONFLICTING_ROLE[name], name), "token") > tokens[name]


def test_a_missed_hold_replaces_its_predecessor_whose_release_was_missed(failover):
    first, second = failover.actor(), failover.actor()
    earlier = take_all(first, CONFLICTING_ROLE.values())
    stall(failover.primary, failover.standby)
    for name in ROLES:
        first.client.force_release(name)
    later = take_all(second)
    fail_over(failover.primary, failover.standby)
    failover.arrive(second)
    assert all(renews(second, handle) for handle in later.values())
    failover.arrive(first)
    assert not any(renews(first, handle) for handle in earlier.values())


def test_a_broken_hold_does_not_return_after_its_successor_has(failover):
    stall(failover.primary, failover.standby)
    first, second = failover.actor(), failover.actor()
    earlier = take_all(first, CONFLICTING_ROLE.values())
    for name in ROLES:
        first.client.force_release(name)
    later = take_all(second)
    fail_over(failover.primary, failover.standby)
    failover.arrive(second)
    for handle in later.values():
        assert renews(second, handle)
        second.do(handle.release)
    failover.arrive(first)
    assert not any(renews(first, handle) for handle in earlier.values())


def test_a_writer_and_its_own_reader_both_come_back(failover):
    stall(failover.primary, failover.standby)
    holder = failover.actor()
    held = [holder.take(role, "x") for role in ("writer", "reader")]
    fail_over(failover.primary, failover.standby)
    failover.arrive(holder)
    assert all(renews(holder, handle) for handle in held * 2)


def test_a_holder_is_told_of_a_rival_that_has_come_and_gone(failover):
    stall(failover.primary, failover.standby)
    holder = failover.actor()
    held = take_all(holder)
    fail_over(failover.primary, failover.standby)
    rival = failover.actor(failover.standby, quarantine=0)
    for handle in take_all(rival, CONFLICTING_ROLE.values()).values():
        rival.do(handle.release)
    failover.arrive(holder)
    for handle in held.values():
        with pytest.raises(fencedlock.LockLostError):
            holder.do(handle.release)


def test_a_break_on_the_new_primary_stands(failover):
    stall(failover.primary, failover.standby)
    holder = failover.actor()
    held = take_all(holder)
    fail_over(failover.primary, failover.standby)
    failover.arrive(holder)
    for name, handle in held.items():
        assert renews(holder, handle)
        assert holder.client.force_release(name)
        assert not renews(holder, handle)


@pytest.mark.parametrize("has_predecessors", [False, True])
def test_each_of_many_permits_reads_only_a_few_rows(has_predecessors, failover):
    count = 300
    holder = failover.actor()
    semaphore = holder.make("Semaphore", "x", count)

    def take_permits():
        permits = [semaphore.permit() for _ in range(count)]
        assert all(holder.do(permit.acquire) for permit in permits)
        return permits

    earlier = take_permits() if has_predecessors else []
    stall(failover.primary, failover.standby)
    for permit in earlier:
        holder.do(permit.release)
    permits = take_permits()
    fail_over(failover.primary, failover.standby)
    failover.arrive(holder)
    assert all(renews(holder, permit) for permit in permits)
    info = holder.client.inspect("x")
    assert {each.token_number for each in info.holders} == {each.token.value for each in permits}
    assert failover.standby.sql("SELECT holders, permits FROM fencedlock.locks") == [(count, count)]
    failover.standby.shut_down()  # The sessions report their statistics.
    failover.standby.start()
    ((rows,),) = failover.standby.sql(
        "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_user_tables"
        " WHERE relname IN ('holders', 'waiters')"
    )
    assert count < rows < 30 * count


def test_a_long_lease_is_reclaimed_in_the_pause_behind_a_pooler(start, connect, tmp_path, caplog):
    primary = start()
    standby = primary.standby()
    connect(primary.url).ping()
    stall(primary, standby)
    with closing(primary.proxy()) as link:
        front = copy.copy(primary)
        front.port = link.port
        pooler = PgBouncerServer(tmp_path, front).start_pooler()
        try:
            lock = fencedlock.Lock("x", ttl=FOREVER, client=connect(pooler.url, ttl=3))
            lock.acquire()
            fail_over(primary, standby)
            link.switch(standby.port)
            eventually(lambda: "was reclaimed" in caplog.text)
            lock.release()
        finally:
            pooler.kill_pooler()
