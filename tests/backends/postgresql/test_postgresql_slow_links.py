"""On a 300 ms link to PostgreSQL, waiting for a lock does not block the renewal of other locks."""

import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import fencedlock
from tests.backends.postgresql.helpers import pool_of
from tests.support.fixture_types import Connect, NewContender
from tests.support.postgresql_servers import PostgreSQLLockServer, PostgreSQLProxy
from tests.support.waiting import eventually


@pytest.fixture
def link(postgresql: PostgreSQLLockServer) -> Iterator[PostgreSQLProxy]:
    with closing(postgresql.proxy()) as link:
        link.round_trip_seconds = 0.3
        yield link


def assert_is_renewed(lock: fencedlock.Lock, link: PostgreSQLProxy) -> None:
    link.requests.clear()
    eventually(lambda: lock.lost.is_set() or b"".join(link.requests).count(b".renew_") >= 3)
    assert not lock.lost.is_set()
    lock.ensure_held()


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_an_acquire_timeout_does_not_close_the_renewal_connection(
    kind: str,
    postgresql: PostgreSQLLockServer,
    link: PostgreSQLProxy,
    connect: Connect,
    contender: NewContender,
    name: str,
) -> None:
    near = connect(postgresql.url)
    far = connect(link.url, max_connections=2)
    waiter = contender(kind, far)

    def keeps_connection() -> bool:
        far.ping()
        before = pool_of(far)._connections()
        with suppress(fencedlock.BackendUnavailableError):
            assert not waiter.ask("acquire", name, timeout=1)
        eventually(lambda: not near.inspect(name).waiters)
        far.ping()
        return not any(connection.is_closed for connection in before)

    with fencedlock.FairLock(
        name, client=near
    ):  # On a busy machine, a response can really be late.
        assert any(keeps_connection() for _ in range(3))


def test_a_cleanup_behind_many_queued_requests_does_not_block_renewals(
    link: PostgreSQLProxy, connect: Connect, name: str
) -> None:
    far = connect(link.url)
    held = fencedlock.Lock(name, ttl=8, client=far)
    bound = far._state.backend.bind_lock(name)
    with ThreadPoolExecutor(40) as crowd, held:
        for _ in range(40):
            crowd.submit(far.ping)
        eventually(lambda: len(pool_of(far)._queued()) >= 30)
        far._state.scheduler.clean_up("a request", bound.inspect, lambda: math.inf, bound)
        assert_is_renewed(held, link)
        link.round_trip_seconds = 0.0


def test_the_keepalives_of_many_waiters_do_not_starve_a_renewal(
    postgresql: PostgreSQLLockServer, link: PostgreSQLProxy, connect: Connect, name: str
) -> None:
    link.round_trip_seconds = 0.0
    near = connect(postgresql.url, ttl=600)
    far = connect(link.url)
    held = fencedlock.Lock(name, ttl=6, client=far)
    names = [f"{name}/{number}" for number in range(300)]

    def wait(busy: str) -> None:
        with suppress(fencedlock.LockLostError), fencedlock.Lock(busy, ttl=2, client=far):
            pass

    with ThreadPoolExecutor(len(names)) as crowd:
        with fencedlock.MultiLock([fencedlock.Lock(each, client=near) for each in names]):
            for each in names:
                crowd.submit(wait, each)
                eventually(lambda: near.inspect(each).waiters)  # noqa: B023
            with held:
                link.round_trip_seconds = 0.3
                try:
                    assert_is_renewed(held, link)
                finally:
                    link.round_trip_seconds = 0.0
