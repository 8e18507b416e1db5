"""A second exception from a signal handler arrives during the cleanup after the first.

Afterwards the same thread can acquire again at once, and really holds what it has acquired. Nobody
else stays blocked, and the lock becomes free long before its lease would end.

The tests try a sample of the pairs of interruption points. ``FENCEDLOCK_EVERY_PAIR=1`` tries all.
"""

import itertools
import os
from collections.abc import Callable, Iterator

import pytest

import fencedlock
from tests.runtime import ways_of_holding
from tests.runtime.ways_of_holding import PATIENCE_SECONDS, TTL_SECONDS, WAYS, Inner, Way, check
from tests.support.fixture_types import Connect
from tests.support.interrupts import Interrupt, TimeLimit, TwoInterrupts, exit_of_statement
from tests.support.waiting import wait_for_heartbeat

EVERY_PAIR = bool(os.environ.get("FENCEDLOCK_EVERY_PAIR"))
MAX_GAP = 15

pytestmark = [pytest.mark.timeout(3600 if EVERY_PAIR else 900), *ways_of_holding.MARKS]

quiet_destructors = ways_of_holding.quiet_destructors


def interrupt_twice(way: Way, interrupts: TwoInterrupts) -> BaseException | None:
    """Return the exception. A job queue may keep it, and thereby the variables of all frames."""
    way.prepare()
    try:
        interrupts.run(way.act)
    except (TimeLimit, fencedlock.NotOwnedError) as error:
        return error
    return None


def pairs(stride: int) -> Iterator[tuple[int, int]]:
    """Yield the first interruption point and the gap. The sample favours the shortest gap."""
    if EVERY_PAIR:
        return ((number, gap) for number in itertools.count(1) for gap in range(1, MAX_GAP + 1))
    gaps = itertools.cycle([1, 2, 1, 4, 1, 8, 1, MAX_GAP])
    return zip(itertools.count(1, stride), gaps)


@pytest.fixture(params=["memory", "redis"])
def url(request: pytest.FixtureRequest) -> str:
    return "memory://" if request.param == "memory" else request.getfixturevalue("server").url


@pytest.mark.parametrize("make", WAYS)
def test_a_lock_is_usable_and_becomes_free_after_two_interrupts(
    make: Callable[..., Way], url: str, connect: Connect, name: str
) -> None:
    way = make(connect(url, ttl=TTL_SECONDS), connect(url, ttl=TTL_SECONDS), name)
    way.prepare()
    way.act()  # run the one-time setup
    check(way)
    count = 0
    is_short = url == "memory://" or make is Inner  # an inner level does not wait for the server
    for number, gap in pairs(13 if is_short else 61):
        interrupts = TwoInterrupts(number, gap, TimeLimit)
        kept = interrupt_twice(way, interrupts)
        try:
            check(way)
        except Exception as error:
            error.add_note(f"{number}+{gap}: {interrupts.first}, {interrupts.where}: {kept!r}")
            raise
        if not interrupts.first:
            break
        count += 1
    assert count > 1


def test_a_lost_lock_can_be_reacquired_after_a_skipped_exit(connect: Connect, name: str) -> None:
    client = connect("memory://")
    lock = fencedlock.RLock(name, client=client)
    exit_ = exit_of_statement(lock)
    lock.__enter__()
    client.force_release(name)
    assert lock.lost.wait(PATIENCE_SECONDS)
    del exit_
    wait_for_heartbeat(client)
    with lock:
        pass


def test_a_limited_call_does_not_share_the_permit_of_an_interrupted_call(
    connect: Connect, name: str
) -> None:
    client = connect("memory://")

    @fencedlock.limited(name, 1, client=client)
    def call(*, checks: bool) -> None:
        if checks:
            wait_for_heartbeat(client)
            assert client.inspect(name).holders

    call(checks=True)
    for number in itertools.count(1, 2):
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(lambda: call(checks=False))
        except TimeLimit:
            if "leave" in interrupt.where:
                call(checks=True)
        if not interrupt.came:
            break
