"""A signal handler uses a lock at any point of a ``with`` statement, and an interrupt follows.

The statement must release exactly the level that it has acquired.
"""

import itertools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest

import fencedlock
from fencedlock import Client
from tests.runtime.ways_of_holding import TTL_SECONDS
from tests.support.fixture_types import Connect
from tests.support.interrupts import Handler, TimeLimit, exit_of_statement
from tests.support.waiting import wait_for_heartbeat


class Statement(NamedTuple):
    """A ``with`` statement, and the reentrant lock of which it holds one level."""

    run: Callable[[], object]
    lock: Any


def entering(manager: Any, lock: Any) -> Statement:
    def run() -> None:
        with manager:
            pass

    return Statement(run, lock)


def plain(lock: Any) -> Statement:
    return entering(lock, lock)


def within(client: Client, name: str) -> Statement:
    lock = fencedlock.RLock(name, client=client)
    return entering(lock.within(60), lock)


def multi(client: Client, name: str) -> Statement:
    lock = fencedlock.RLock(name, client=client)
    return entering(
        fencedlock.MultiLock([lock, fencedlock.RLock(f"{name}/second", client=client)]), lock
    )


def decorated(client: Client, name: str) -> Statement:
    return Statement(
        fencedlock.exclusive(name, client=client)(lambda: None),
        fencedlock.RLock(name, client=client),
    )


STATEMENTS: dict[str, Callable[[Client, str], Statement]] = {
    "RLock": lambda client, name: plain(fencedlock.RLock(name, client=client)),
    "FairLock": lambda client, name: plain(fencedlock.FairLock(name, client=client)),
    "read": lambda client, name: plain(fencedlock.RWLock(name, client=client).read),
    "write": lambda client, name: plain(fencedlock.RWLock(name, client=client).write),
    "within": within,
    "MultiLock": multi,
    "decorator": decorated,
}


def acquire_and_release(lock: Any) -> int:
    """Like each of these handlers, return how many levels it has kept."""
    lock.acquire()
    lock.release()
    return 0


def enter_and_leave(lock: Any) -> int:
    with lock:
        return 0


def acquire_and_keep(lock: Any) -> int:
    lock.acquire()
    return 1


@pytest.fixture
def client(connect: Connect) -> Client:
    return connect("memory://", ttl=TTL_SECONDS)


def check_each_place(
    client: Client, statement: Statement, use: Callable[[Any], int], outer_levels: int
) -> None:
    lock = statement.lock
    kept = []

    def handle() -> None:
        kept.append(use(lock))
        raise TimeLimit

    statement.run()  # run the one-time setup
    for number in itertools.count(1):
        for _ in range(outer_levels):
            lock.acquire()
        handler = Handler(number, handle)
        with suppress(TimeLimit):
            handler.run(statement.run)
        wait_for_heartbeat(client)
        assert lock.depth == outer_levels + sum(kept), handler.where
        for _ in range(lock.depth):
            lock.release()
        kept.clear()
        if not handler.came:
            break
    assert number > 10


@pytest.mark.parametrize("outer_levels", [0, 1])
@pytest.mark.parametrize(
    "kind",
    STATEMENTS,
)
@pytest.mark.expensive(cases=4)
def test_a_handler_that_acquires_releases_and_raises_leaves_the_depth_unchanged(
    kind: str, outer_levels: int, client: Client, name: str
) -> None:
    check_each_place(client, STATEMENTS[kind](client, name), acquire_and_release, outer_levels)


@pytest.mark.parametrize(
    ("use", "outer_levels"), [(enter_and_leave, 0), (enter_and_leave, 1), (acquire_and_keep, 1)]
)
def test_a_statement_releases_only_its_own_level_whatever_the_handler_does(
    use: Callable[[Any], int], outer_levels: int, client: Client, name: str
) -> None:
    check_each_place(client, plain(fencedlock.RLock(name, client=client)), use, outer_levels)


@pytest.mark.parametrize("use", [acquire_and_release, acquire_and_keep])
def test_a_downgraded_lock_is_released_once_if_a_handler_reads_and_raises(
    use: Callable[[Any], int], client: Client, name: str
) -> None:
    both = fencedlock.RWLock(name, client=client)
    kept = []

    def handle() -> None:
        kept.append(use(both.read))
        raise TimeLimit

    for number in itertools.count(1):
        statement = [exit_of_statement(both.write)]
        both.write.__enter__()
        both.downgrade()
        both.read.acquire()
        handler = Handler(number, handle)
        with suppress(TimeLimit):
            handler.run(lambda: statement.pop()(None, None, None))  # type: ignore[operator]  # noqa: B023
        wait_for_heartbeat(client)
        assert both.read.depth == 1 + sum(kept), handler.where
        for _ in range(both.read.depth):
            both.read.release()
        kept.clear()
        if not handler.came:
            break
    assert number > 10


@pytest.mark.parametrize("is_same_lock", [True, False])
def test_a_skipped_exit_releases_the_lock_after_a_handler_has_interrupted_the_entry(
    is_same_lock: bool, client: Client, name: str
) -> None:
    lock = fencedlock.RLock(name, client=client)
    handlers_lock = lock if is_same_lock else fencedlock.RLock(f"{name}/handler", client=client)
    for number in itertools.count(1):
        exit_ = exit_of_statement(lock)
        handler = Handler(number, lambda: enter_and_leave(handlers_lock))
        handler.run(lock.__enter__)
        del exit_
        wait_for_heartbeat(client)
        assert lock.depth == 0, handler.where
        if not handler.came:
            break
    assert number > 10
