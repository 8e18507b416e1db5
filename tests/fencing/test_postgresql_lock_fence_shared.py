"""PostgreSQLLockFence with Semaphore and RWLock: a checked transaction blocks the next holder.

The first scenarios run at all isolation levels on each server, and the others at one level on each
server. The last test plants faults in the SQL, and requires a scenario to catch each fault.
"""

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import FencingToken, StaleTokenError, WouldDeadlockError
from fencedlock._cli.main import main
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.fencing import test_postgresql_lock_fence as exclusive
from tests.fencing.shop import (
    READ_COMMITTED,
    REPEATABLE_READ,
    SERIALIZABLE,
    Edit,
    Fault,
    Shop,
    value,
)
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.postgresql_drivers import done, each_driver, opened
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.waiting import eventually

if TYPE_CHECKING:
    import psycopg
else:
    psycopg = pytest.importorskip("psycopg", exc_type=ImportError)

PERMITS, READERS, WRITERS = "permit permit", "read write", "write read"
"""The role of the holder, followed by the role of the client that the holder blocks."""

SERVERS = ["postgresql18", "postgresql", "pgbouncer"]
DIRECT = [("postgresql18", READ_COMMITTED), ("postgresql", REPEATABLE_READ)]
OTHER_LEVELS = [
    (kind, level)
    for kind in SERVERS
    for level in (READ_COMMITTED, REPEATABLE_READ, SERIALIZABLE)
    if (kind, level) not in DIRECT
]

everywhere = pytest.mark.parametrize(("server_kind", "level"), [*DIRECT, *OTHER_LEVELS])
each_server = pytest.mark.parametrize(
    ("server_kind", "level"), [*DIRECT, ("pgbouncer", SERIALIZABLE)]
)
directly = pytest.mark.parametrize(("server_kind", "level"), DIRECT)
once = pytest.mark.parametrize(("server_kind", "level"), [(any_postgresql(), READ_COMMITTED)])

each_role = pytest.mark.parametrize("roles", [PERMITS, READERS, WRITERS])
permits = pytest.mark.parametrize("roles", [PERMITS])
readers = pytest.mark.parametrize("roles", [READERS])
writers = pytest.mark.parametrize("roles", [WRITERS])


class SharedShop(Shop):
    """A shop whose lock is a read-write lock, or a semaphore with one permit."""

    def __init__(self, url: str, level: str, roles: str) -> None:
        self.roles = roles.split()
        super().__init__(url, level)

    def make_locks(self) -> tuple[Any, Any]:
        return self.lock_of(self.client, self.roles[0]), self.lock_of(self.other, self.roles[1])

    def lock_of(self, client: fencedlock.Client, role: str) -> Any:
        if role == "permit":
            return fencedlock.Semaphore(self.name, client=client).permit()
        return getattr(fencedlock.RWLock(self.name, client=client), role)

    def change_row(self, assignment: str) -> None:
        """Change the rows of all holds, and make the next request read them."""
        self.admin.execute(
            f"BEGIN; SELECT pg_advisory_xact_lock(fencedlock.mutex_v1('{self.key}'));"
            f"UPDATE fencedlock.holders SET {assignment} WHERE key = '{self.key}';"
            "UPDATE fencedlock.locks SET soonest_us = least(soonest_us, 1) "
            f"WHERE key = '{self.key}'; COMMIT"
        )

    def check(self, token: FencingToken) -> Any:
        """Return a checked transaction that is not associated with the current thread."""
        db = self.begin()
        contextvars.Context().run(lambda: self.fence.check(db, token))
        return db

    def queue(self, lock: Any) -> Future[Any]:
        """Start a thread that waits for the lock, and releases it as soon as it is acquired."""
        before = len(self.other.inspect(self.name).waiters)
        waiter = self.threads.submit(visit, lock)
        eventually(lambda: waiter.done() or len(self.other.inspect(self.name).waiters) > before)
        return waiter

    def age_ended_holds(self) -> None:
        """Make each checked transaction look as if it had been idle for a lease since a release."""
        self.admin.execute(
            "UPDATE fencedlock.holders SET until_us = 0, lease_us = 1 "
            f"WHERE key = '{self.key}' AND state = 'released'"
        )


@pytest.fixture
def shop(backend: PostgreSQLLockServer, level: str, roles: str) -> Iterator[SharedShop]:
    with closing(SharedShop(backend.url, level, roles)) as shop:
        yield shop


# --- the guarantee


@everywhere
@each_role
@pytest.mark.parametrize("ending", ["expired", "released"])
def test_the_next_holder_waits_for_the_commit(shop: SharedShop, ending: str) -> None:
    exclusive.test_the_next_holder_waits_for_the_commit_and_reads_the_write(shop, ending)


@everywhere
@each_role
def test_a_check_after_the_next_grant_is_refused(shop: SharedShop) -> None:
    db = shop.begin()
    shop.lock.renew()  # The release then removes a later version of the row than the snapshot has.
    shop.lock.release()
    assert shop.next.acquire(blocking=False)
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(db, shop.token))
    with pytest.raises(StaleTokenError, match=f"token {int(shop.next.token)} holds the lock"):
        shop.checked()


@each_server
@each_role
@pytest.mark.parametrize(
    "scenario",
    [
        exclusive.test_a_release_before_the_commit_does_not_hand_the_lock_to_a_waiter,
        exclusive.test_a_check_in_a_released_savepoint_still_blocks_the_next_holder,
        exclusive.test_protect_refuses_a_write_after_the_check_was_rolled_back,
        exclusive.test_a_waiter_terminates_the_transaction_of_a_frozen_holder,
    ],
)
def test_exclusive_lock_scenarios_also_pass_for_shared_locks(
    shop: SharedShop, scenario: Callable[[Shop], None]
) -> None:
    scenario(shop)


@directly
@each_role
@pytest.mark.parametrize("ending", exclusive.ENDINGS)
def test_a_hold_that_has_ended_is_refused(shop: SharedShop, ending: str) -> None:
    exclusive.test_a_hold_that_has_ended_is_refused_without_a_next_holder(shop, ending)


@each_server
@permits
def test_renewals_and_a_second_check_do_not_wait(shop: SharedShop) -> None:
    exclusive.test_renewals_and_a_second_check_do_not_wait(shop)


@each_server
@permits
def test_a_released_permit_is_stale_while_its_transaction_is_open(shop: SharedShop) -> None:
    early = shop.begin()
    shop.checked()
    shop.lock.release()
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(early, shop.token))
    with pytest.raises(StaleTokenError, match="nobody holds the lock"):
        shop.checked()


@each_server
@permits
def test_a_check_waits_for_an_uncommitted_force_release(shop: SharedShop) -> None:
    db, ender = shop.begin(), shop.connect()
    ender.execute("BEGIN")
    arguments = f"'{shop.key}', {int(shop.token)}, false, fencedlock.now_v1() + 60000000"
    assert value(ender, f"SELECT fencedlock.force_release_v1({arguments})") == "done"
    waits, check = shop.waits_for(ender, lambda: shop.fence.check(db, shop.token))
    ender.execute("COMMIT")
    shop.assert_refused_with_old_snapshot(check.result)
    assert waits


@directly
@permits
def test_a_table_rewrite_neither_blocks_nor_hides_a_release(
    backend: PostgreSQLLockServer, level: str, roles: str
) -> None:
    with closing(SharedShop(backend.new_database(), level, roles)) as shop:
        rewrite_around_checks(shop)


def rewrite_around_checks(shop: SharedShop) -> None:
    early, db = shop.begin(), shop.checked()
    shop.lock.release()
    vacuum = "VACUUM FULL fencedlock.holders, fencedlock.locks"
    waits, rewrite = shop.waits_for(db, lambda: shop.connect().execute(vacuum))
    assert not waits
    rewrite.result()
    assert not shop.next.acquire(blocking=False)
    db.execute("COMMIT")
    assert shop.next.acquire(blocking=False)
    shop.assert_refused_with_old_snapshot(lambda: shop.fence.check(early, shop.token))


# --- slots


@each_server
@permits
def test_a_checked_transaction_blocks_exactly_the_slots_of_its_permit(shop: SharedShop) -> None:
    semaphore = fencedlock.Semaphore(shop.name, 4, client=shop.other)
    with semaphore.permit(2) as pair:
        assert pair.slots == (1, 2)
        db = shop.check(pair.tokens[1])
    shop.lock.release()
    with semaphore.permit(2, timeout=0) as others:
        assert others.slots == (0, 3)
        shop.check(others.tokens[0]).execute("COMMIT")
        assert not semaphore.acquire(blocking=False)
        db.execute("COMMIT")
        with semaphore.permit(2, timeout=0) as again:
            assert again.slots == (1, 2)


@directly
@permits
def test_a_token_passes_only_for_its_own_slots(shop: SharedShop) -> None:
    with fencedlock.Semaphore(shop.name, 2, client=shop.other).permit() as second:
        with pytest.raises(StaleTokenError, match=f"token {int(second.token)} holds the lock"):
            shop.check(FencingToken(second.token.lock, int(shop.token)))
        with pytest.raises(StaleTokenError):
            shop.check(FencingToken(shop.name, int(shop.token)))


# --- readers and writers


@each_server
@readers
def test_a_readers_transaction_blocks_writers_but_not_readers(shop: SharedShop) -> None:
    db = shop.checked()
    shop.lock.release()
    with shop.lock_of(shop.other, "read").within(0) as token:
        assert token > shop.token
        shop.check(token).execute("COMMIT")
    assert not shop.next.acquire(blocking=False)
    db.execute("COMMIT")
    assert shop.next.acquire(blocking=False)


@each_server
@readers
def test_a_writer_waits_for_the_transaction_of_an_earlier_reader(shop: SharedShop) -> None:
    db = shop.checked()
    with shop.lock_of(shop.other, "read") as token:
        assert token == shop.token
        shop.lock.release()
    assert not shop.next.acquire(blocking=False)
    db.execute("COMMIT")
    assert shop.next.acquire(blocking=False)


@each_server
@readers
def test_a_read_token_passes_if_another_reader_left_after_the_snapshot(shop: SharedShop) -> None:
    with shop.lock_of(shop.other, "read"):
        db = shop.begin()
    shop.fence.check(db, shop.token)


@each_server
@writers
def test_after_a_downgrade_other_readers_wait_for_the_commit(shop: SharedShop) -> None:
    shop.lock.release()
    rw, db = fencedlock.RWLock(shop.name, client=shop.client), shop.connect()
    with rw.write as token:
        db.execute("BEGIN")
        shop.fence.check(db, token)
        read_token = rw.downgrade()
        shop.fence.check(db, read_token)
        assert not shop.next.acquire(blocking=False)
        with pytest.raises(StaleTokenError):
            shop.check(token)
        waiter = shop.queue(shop.next)
        db.execute("COMMIT")
        assert waiter.result(60) == read_token


# --- reacquiring inside a checked transaction


@each_server
@each_role
@pytest.mark.parametrize("waiter_is_local", [False, True])
def test_a_checked_transaction_reacquires_repeatedly_ahead_of_waiters(
    shop: SharedShop, waiter_is_local: bool
) -> None:
    db = shop.checked()
    shop.lock.release()
    waiter = shop.queue(shop.lock_of(shop.client, shop.roles[1]) if waiter_is_local else shop.next)
    for _ in range(3):
        token = shop.acquire()
        assert token.lock == shop.token.lock
        if shop.level == READ_COMMITTED:  # At higher levels, the snapshot misses the new hold.
            shop.fence.check(db, token)
        shop.lock.release()
    assert not waiter.done()
    db.execute("COMMIT")
    assert waiter.result(60)


@once
@writers
def test_a_writers_transaction_can_alternate_read_and_write_locks(
    shop: SharedShop,
) -> None:
    db = shop.checked()
    shop.lock.release()
    for role in ("write", "read", "write", "write", "read"):
        with shop.lock_of(shop.client, role).within(0) as token:
            shop.fence.check(db, token)
        assert not shop.lock_of(shop.other, "read").acquire(blocking=False)


@each_server
@readers
def test_two_reader_transactions_reacquire_ahead_of_a_waiting_writer(shop: SharedShop) -> None:
    first = shop.checked()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(enter, shop.lock).result()
        second = thread.submit(shop.checked).result()
        thread.submit(shop.lock.release).result()
        shop.lock.release()
        writer = shop.queue(shop.next)
        visit(shop.lock.within(0))
        thread.submit(visit, shop.lock.within(0)).result()
    assert not shop.lock_of(shop.other, "read").acquire(blocking=False)
    first.execute("COMMIT")
    assert not writer.done()
    second.execute("COMMIT")
    assert writer.result(60) > shop.token


@once
@readers
@pytest.mark.parametrize("own", [0, 1])
def test_a_read_check_is_attributed_to_the_client_that_acquired(shop: SharedShop, own: int) -> None:
    shop.lock.release()
    locks = [shop.lock, shop.lock_of(shop.other, "read")]
    with ThreadPoolExecutor(1) as thread:
        thread.submit(enter, locks[1 - own]).result()
        with locks[own] as token:
            shop.fence.check(shop.begin(), token)
        thread.submit(locks[1 - own].release).result()
    shop.queue(shop.next)
    assert visit(locks[own].within(0))


def enter(lock: Any) -> Any:
    assert lock.acquire(blocking=False)
    return lock.token


@each_server
@pytest.mark.parametrize("roles", [PERMITS, WRITERS])
def test_a_second_checked_transaction_prevents_reacquiring(shop: SharedShop) -> None:
    exclusive.test_a_second_checked_transaction_prevents_reacquiring(shop)


@directly
@pytest.mark.parametrize("roles", [PERMITS, WRITERS])
def test_a_reacquired_token_passes_elsewhere_only_after_the_commit(shop: SharedShop) -> None:
    exclusive.test_a_reacquired_token_passes_elsewhere_only_after_the_commit(shop)


@once
@writers
def test_a_downgraded_token_fails_outside_the_reacquiring_transaction(
    shop: SharedShop,
) -> None:
    rw = fencedlock.RWLock(shop.name, client=shop.client)
    shop.checked()
    shop.lock.release()
    with rw.write:
        with fencedlock.Lock(f"{shop.name}/other", client=shop.client) as other_token:
            shop.fence.check(shop.begin(), other_token)  # now the latest transaction of the thread
        token = rw.downgrade()
        db = shop.connect()
        db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")  # The check fails instead of waiting.
        with pytest.raises(psycopg.errors.SerializationFailure, match="misses the previous holder"):
            shop.fence.check(db, token)


@once
@each_role
def test_threads_sharing_an_outer_test_transaction_can_reacquire(shop: SharedShop) -> None:
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.orm import Session

    def request(role: str) -> None:
        lock = shop.lock_of(shop.client, role)
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            shop.fence.check(session, enter(lock))
            session.commit()
        lock.release()

    shop.lock.release()
    engine = create_engine(shop.url.replace("://", "+psycopg://"), poolclass=NullPool)
    with engine.connect() as connection, connection.begin():
        for role in shop.roles * 2:
            shop.threads.submit(contextvars.Context().run, request, role).result()
        assert not shop.next.acquire(blocking=False)


# --- upgrading from reading to writing


def refused_upgrade() -> Any:
    return pytest.raises(WouldDeadlockError, match=r"can't upgrade.*Commit that transaction")


@each_server
@readers
@pytest.mark.parametrize("client", ["client", "other"])
def test_upgrading_after_a_read_check_raises_would_deadlock_error(
    shop: SharedShop, client: str
) -> None:
    write = shop.lock_of(getattr(shop, client), "write")
    db = shop.checked()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(enter, shop.lock).result()
        shop.lock.release()
        with refused_upgrade():  # Another reader still has the token.
            write.acquire(timeout=5)
        thread.submit(shop.lock.release).result()
    with refused_upgrade():
        write.acquire(timeout=5)
    with refused_upgrade():
        shop.lock_of(shop.client, "write").acquire(blocking=False)
    assert not shop.other.inspect(shop.name).waiters
    db.execute("COMMIT")
    assert visit(write.within(0))


@once
@readers
def test_an_upgrade_is_refused_behind_many_local_waiters(shop: SharedShop) -> None:
    with ThreadPoolExecutor(70) as crowd, closing(shop.checked()):
        shop.lock.release()
        for _ in range(70):
            crowd.submit(visit, shop.next)
        eventually(lambda: len(shop.other.inspect(shop.name).waiters) >= 64)
        with refused_upgrade():
            shop.next.acquire(timeout=5)


@once
@readers
def test_a_read_check_that_was_rolled_back_does_not_prevent_writing(shop: SharedShop) -> None:
    db = shop.begin()
    with db.transaction(force_rollback=True):
        shop.fence.check(db, shop.token)
    shop.lock.release()
    assert visit(shop.lock_of(shop.client, "write").within(0))


@each_driver
@pytest.mark.parametrize("server_kind", [any_postgresql()])
def test_an_async_upgrade_is_refused_with_each_driver(
    driver: str,
    backend: PostgreSQLLockServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")

    async def work(reader: fencedlock.Client, writer: fencedlock.Client) -> None:
        fence = PostgreSQLLockFence(reader)
        write = fencedlock.asyncio.RWLock(name, client=writer).write
        async with opened(driver, backend.url) as db:
            async with fencedlock.asyncio.RWLock(name, client=reader).read as token:
                await done(fence.check(db, token))
            with refused_upgrade():
                async with write.within(5) as token:
                    await done(fence.check(db, token))
        async with write.within(60) as token, opened(driver, backend.url) as db:
            await done(fence.check(db, token))

    client, in_memory = connect(backend.url), connect("memory://")
    asyncio.run(work(client, client))
    asyncio.run(work(client, connect(backend.url)))
    asyncio.run(work(in_memory, in_memory))


# --- frozen transactions


@directly
@each_role
def test_a_nonblocking_acquire_terminates_a_frozen_transaction(shop: SharedShop) -> None:
    db = shop.check(shop.token)
    shop.lock.release()
    assert not shop.next.acquire(blocking=False)
    shop.age_ended_holds()
    # On a busy machine, the session may take longer to terminate than acquire() waits.
    if not shop.next.acquire(blocking=False):
        eventually(lambda: not shop.other.inspect(shop.name).blockers)
    with pytest.raises(psycopg.Error):
        db.execute("COMMIT")


@once
@pytest.mark.parametrize("roles", [PERMITS, READERS])
def test_an_idle_transaction_that_blocks_nobody_is_not_terminated(shop: SharedShop) -> None:
    db = shop.checked()
    shop.lock.release()
    shop.age_ended_holds()
    is_reader = shop.roles[0] == "read"
    with (
        fencedlock.RWLock(shop.name, client=shop.other).read
        if is_reader
        else fencedlock.Semaphore(shop.name, 2, client=shop.other)
    ):
        pass
    db.execute("COMMIT")


@once
@pytest.mark.parametrize("roles", [PERMITS, WRITERS])
def test_an_idle_transaction_is_not_terminated_after_reacquiring(shop: SharedShop) -> None:
    db = shop.checked()
    shop.lock.release()
    shop.age_ended_holds()
    token = shop.acquire()
    assert not shop.next.acquire(blocking=False)
    shop.fence.check(db, token)
    shop.lock.release()
    assert not shop.next.acquire(blocking=False)  # The latest release is recent.
    db.execute("COMMIT")


# --- inspecting and terminating blockers


@directly
@permits
def test_break_and_force_release_terminate_only_the_tokens_transactions(
    shop: SharedShop, capfd: pytest.CaptureFixture[str]
) -> None:
    semaphore, first = fencedlock.Semaphore(shop.name, 3, client=shop.other), shop.check(shop.token)
    with semaphore as second_token, semaphore as third_token:
        second, third = shop.check(second_token), shop.check(third_token)
    pids = [db.info.backend_pid for db in (first, second, third)]
    tokens = [int(each) for each in (shop.token, second_token, third_token)]
    info = shop.other.inspect(shop.name)
    assert {each.pid: each.token_number for each in info.blockers} == dict(
        zip(pids, tokens, strict=True)
    )
    assert (info.kind, len(info.holders)) == ("semaphore", 1)

    assert main(["break", shop.name, "--token", str(tokens[1]), "--yes", "--url", shop.url]) == 0
    printed = capfd.readouterr().out
    assert [f"backend {pid} " in printed for pid in pids] == [False, True, False]
    with semaphore.permit(timeout=0) as permit:
        assert permit.slot == 1
    assert shop.other.force_release(shop.name, tokens[0]) == shop.token
    assert [each.pid for each in shop.other.inspect(shop.name).blockers] == pids[2:]
    assert main(["break", shop.name, "--yes", "--url", shop.url]) == 0
    with semaphore.permit(3, timeout=0):
        pass


@each_server
@readers
def test_force_release_ends_all_readers_and_their_transactions(shop: SharedShop) -> None:
    transactions = [shop.check(shop.token), shop.check(enter(shop.lock_of(shop.other, "read")))]
    assert shop.other.force_release(shop.name) == shop.token
    assert shop.threads.submit(shop.next.acquire, blocking=False).result()
    for db in transactions:
        with pytest.raises(psycopg.Error):
            db.execute("COMMIT")


# --- drivers


@each_driver
@pytest.mark.parametrize("server_kind", ["postgresql18", "pgbouncer"])
def test_each_driver_checks_the_token_of_a_slot(
    driver: str,
    backend: PostgreSQLLockServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    client = connect(backend.url, ttl=600)
    fence = PostgreSQLLockFence(client)
    semaphore = fencedlock.asyncio.Semaphore(name, 2, client=client)

    async def work() -> None:
        async with semaphore:
            async with opened(driver, backend.url) as db:
                for _ in range(2):
                    async with semaphore.permit(timeout=0) as permit:
                        assert permit.slot == 1
                        old = permit.token
                        await done(fence.check(db, old))
                    assert not await asyncio.create_task(semaphore.acquire(blocking=False))
            async with semaphore as new:
                with pytest.raises(StaleTokenError, match=f"token {int(new)} holds the lock"):
                    async with opened(driver, backend.url) as db:
                        await done(fence.check(db, old))

    asyncio.run(work())


# --- memory://


@pytest.mark.parametrize("server_kind", [any_postgresql()])
def test_a_memory_check_waits_only_for_conflicting_holds(
    backend: PostgreSQLLockServer, connect: Connect, name: str
) -> None:
    client = connect("memory://")
    fence = PostgreSQLLockFence(client)
    semaphore, rw = (
        fencedlock.Semaphore(name, 2, client=client),
        fencedlock.RWLock(f"{name}/rw", client=client),
    )

    def waits(lock: Any) -> bool:
        with lock as token, closing(backend.connect(autocommit=False)) as other:
            other.execute("SET lock_timeout = 50")
            try:
                fence.check(other, token)
            except psycopg.errors.LockNotAvailable:
                return True
            other.rollback()
        return False

    with backend.connect(autocommit=False) as db:
        with semaphore as old:
            fence.check(db, old)
            assert not waits(semaphore)
        assert waits(semaphore)
        with semaphore as new, semaphore:
            with pytest.raises(StaleTokenError, match=f"token {int(new)} holds the lock"):
                fence.check(db, old)
        with rw.read as token:
            fence.check(db, token)
        assert (waits(rw.read), waits(rw.write)) == (False, True)
        with rw.write as token, refused_upgrade():
            fence.check(db, token)
        db.commit()
        with rw.write as token:
            fence.check(db, token)
        assert waits(rw.read)
        for side in (rw.read, rw.write):
            with side as token:
                fence.check(db, token)


# --- planted faults

_LINGERS = r"is_last AND fencedlock\.is_checked_v1\(h\.key, h\.token\)"

FAULTS = {
    "a hold that never lingers": (
        PERMITS,
        Fault(
            [Edit("end_hold_v1", _LINGERS, "false")],
            READ_COMMITTED,
            lambda shop: test_the_next_holder_waits_for_the_commit(shop, "released"),
        ),
    ),
    "a hold that stops lingering too early": (
        WRITERS,
        Fault(
            [Edit("expire_v1", r"fencedlock\.is_checked_v1\(h\.key, h\.token\)", "false")],
            READ_COMMITTED,
            lambda shop: test_the_next_holder_waits_for_the_commit(shop, "expired"),
        ),
    ),
    "a last reader that does not linger for the others": (
        READERS,
        Fault(
            [Edit("end_hold_v1", _LINGERS, r"\g<0> AND h.token = h.grant_number")],
            READ_COMMITTED,
            test_a_writer_waits_for_the_transaction_of_an_earlier_reader,
        ),
    ),
    "a check without a row lock": (
        PERMITS,
        Fault(
            [Edit("load_hold_for_check_v1", "FOR KEY SHARE", "")],
            READ_COMMITTED,
            test_a_check_waits_for_an_uncommitted_force_release,
        ),
    ),
    "a check that trusts its snapshot": (
        READERS,
        Fault(
            [Edit("load_hold_for_check_v1", "FOR KEY SHARE", "")],
            REPEATABLE_READ,
            test_a_check_after_the_next_grant_is_refused,
        ),
    ),
    "a check without the end of the lease": (
        PERMITS,
        Fault(
            [Edit("load_hold_for_check_v1", "until_us > p_seen_us", "true")],
            READ_COMMITTED,
            lambda shop: test_a_hold_that_has_ended_is_refused(shop, "expired"),
        ),
    ),
    "a check without the slot": (
        PERMITS,
        Fault(
            [Edit("check_shared_v1", r"h\.slots && wanted", "h.claim IS NOT NULL")],
            READ_COMMITTED,
            test_a_token_passes_only_for_its_own_slots,
        ),
    ),
    "a check that trusts a rewritten table": (
        PERMITS,
        Fault(
            [Edit("refuse_rewritten_v1", "IF NOT FOUND", "IF false")],
            REPEATABLE_READ,
            rewrite_around_checks,
        ),
    ),
    "a grant in one of two open transactions": (
        PERMITS,
        Fault(
            [Edit("grant_shared_v1", "AND is_alone", "")],
            READ_COMMITTED,
            test_a_second_checked_transaction_prevents_reacquiring,
        ),
    ),
    "a grant that forgets its transaction": (
        WRITERS,
        Fault(
            [Edit("add_hold_v1", "IS TRUE, p_granted_in", "IS TRUE, NULL")],
            REPEATABLE_READ,
            test_a_reacquired_token_passes_elsewhere_only_after_the_commit,
        ),
    ),
}


@pytest.mark.parametrize("server_kind", [any_postgresql()])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_scenario_catches_each_planted_fault(backend: PostgreSQLLockServer, fault: str) -> None:
    roles, planted = FAULTS[fault]
    with closing(SharedShop(planted.planted_in(backend), planted.level, roles)) as shop:
        caught = r"DID NOT RAISE|assert not True"
        with pytest.raises((AssertionError, pytest.fail.Exception), match=caught):
            planted.scenario(shop)
