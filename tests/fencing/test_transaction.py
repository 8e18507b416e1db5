"""``fence.transaction()`` ends normally only with a commit, and raises our errors only without."""

# ruff: noqa: F811 - fixtures are imported

import asyncio
import gc
import itertools
import sys
from contextlib import ExitStack, suppress

import anyio
import pytest
from sqlalchemy.util import await_, greenlet_spawn

import fencedlock
import fencedlock.asyncio
from fencedlock import ConfigurationError, FencedLockError, LockLostError, StaleTokenError
from fencedlock.testing import hold_elsewhere, lose
from tests.fencing.stores import ADD, READ, STORES, Django, stores_of
from tests.support.transaction_shop import (
    on_drivers,
    only,
    shop,  # noqa: F401
)
from tests.support.waiting import eventually

SETUPS = [
    *STORES,
    *[f"{each} in autocommit" for each in ("psycopg", "psycopg-async", "psycopg2", "pymysql")],
    "mysqlclient in autocommit",
    *[f"{each} with the locks" for each in stores_of("postgresql")],
    *[f"{each} pooled" for each in stores_of("postgresql")],
]


on_each_driver = on_drivers(*SETUPS)


@on_each_driver
def test_a_normal_end_has_committed_and_an_error_has_not(shop):
    with shop.transaction() as token:
        shop.add()
        assert (token, shop.committed()) == (shop.lock.token, 0)
    assert shop.committed() == 1
    with pytest.raises(KeyError), shop.transaction():
        shop.add()
        raise KeyError
    with shop.entering(shop.lock) as token, shop.transaction(token):
        shop.add()
    assert shop.committed() == 2

    shop.assert_usable()
    with pytest.raises(StaleTokenError), shop.transaction(token):
        pytest.fail("the block has run")

    with pytest.raises(LockLostError, match="rolled back"), shop.transaction():
        shop.add()
        lose(shop.lock)
    assert shop.committed() == 3


@on_each_driver
def test_a_loss_after_the_commit_is_reported_but_not_raised(shop):
    class LostLate(shop.api.RLock):
        def release(self):
            shop.client.force_release(self.name, self.token)
            return super().release()

    losses = []
    lock = LostLate(shop.name, client=shop.client, on_lost=lambda *_: losses.append("lost"))
    with shop.transaction(lock):
        shop.add()
    assert shop.committed() == 1
    if shop.is_async:
        await_(asyncio.to_thread(eventually, lambda: losses))
    eventually(lambda: losses)


@on_each_driver
def test_a_block_that_ends_or_breaks_its_transaction_does_not_end_normally(shop):
    for ending, committed in ("ROLLBACK", 0), ("COMMIT", 1):
        with pytest.raises(RuntimeError, match="has ended inside the block"), shop.transaction():
            shop.add()
            shop.store.run(ending)
            if shop.store.database_kind != "sqlite":
                shop.store.run("BEGIN")
        assert shop.committed() == committed
    outcome = 2
    try:
        with shop.transaction():
            shop.add()
            with suppress(Exception):
                shop.store.run("INSERT INTO accounts (id, balance) VALUES ('a', 0)")
    except FencedLockError:
        raise
    except Exception:
        outcome = 1
    assert shop.committed() == outcome
    shop.assert_usable()


@only("django-postgresql", "django-sqlite", "django-mysql", "django-postgresql with the locks")
def test_in_django_a_nested_statement_is_a_savepoint(shop):
    with shop.transaction() as token:
        with shop.transaction(token):
            shop.add()
        with pytest.raises(KeyError), shop.transaction():
            shop.add()
            raise KeyError
        assert shop.committed() == 0
    assert shop.committed() == 1


@on_drivers(*[each for each in SETUPS if "django" not in str(each)])
def test_outside_django_a_nested_statement_is_refused_before_any_wait(shop):
    with hold_elsewhere("busy", client=shop.client), shop.transaction() as token:
        shop.add()
        others = [shop.api.Lock(name, client=shop.client) for name in (shop.name, "busy")]
        for inner in token, shop.lock, *others:
            with pytest.raises(ConfigurationError, match="does not nest"), shop.transaction(inner):
                pytest.fail("the block has run")
    assert shop.committed() == 1


@only("sqlite3", "psycopg", "sqlalchemy-postgresql")
def test_a_statement_after_an_abandoned_generator_does_not_end_normally(shop):
    def rows(token):
        with shop.transaction(token):
            yield from "ab"

    with shop.lock as token:
        abandoned = rows(token)
        next(abandoned)
        with pytest.raises(ConfigurationError, match="close the generator"):
            with shop.transaction(token):
                shop.add()
        abandoned.close()
    shop.assert_usable()


@only("asyncpg", "aiosqlite")
def test_tasks_that_share_a_connection_and_a_lock_take_turns(shop):
    async def add(has_entered):
        async with shop.store.fence.transaction(shop.db, shop.lock):
            has_entered.set()
            await shop.db.execute(ADD)

    async def scene():
        async with asyncio.TaskGroup() as tasks:
            for _ in range(3):
                has_entered = asyncio.Event()
                tasks.create_task(add(has_entered))
                await has_entered.wait()

    shop.store.wait(scene())
    assert shop.committed() == 3


@on_drivers("sqlite3", "asyncpg", "django-postgresql", "psycopg with the locks")
def test_the_token_of_a_job_is_checked_together_with_the_lock(shop):
    job_lock = shop.api.Lock(f"{shop.name}/job", client=shop.client, raise_on_release_error=False)
    with shop.entering(job_lock) as job:
        with shop.transaction(under=job) as token:
            shop.add()
        assert (token.lock, shop.committed()) == (shop.name, 1)
        with pytest.raises(ConfigurationError, match="under="):
            with shop.transaction(under=job, resource="r"):
                pass
        lose(job_lock)
        with hold_elsewhere(job_lock) as later, shop.transaction(later):
            pass
        with pytest.raises(StaleTokenError), shop.transaction(under=job):
            pytest.fail("the block has run")
    shop.assert_usable()


@on_drivers("sqlite3", "asyncpg", "django-postgresql")
def test_the_loss_of_a_jobs_lock_prevents_the_commit(shop):
    job_lock = shop.api.Lock(f"{shop.name}/job", client=shop.client, raise_on_release_error=False)
    with shop.entering(job_lock) as job:
        with pytest.raises(LockLostError, match="This transaction"), shop.transaction(under=job):
            shop.add()
            lose(job_lock)
    assert shop.committed() == 0


@on_drivers(*[each for each in STORES if "sqlalchemy" in each])
def test_a_commit_of_sqlalchemy_in_the_block_is_refused_before_it_saves(shop):
    with pytest.raises(ConfigurationError, match="has saved nothing"), shop.transaction():
        shop.add()
        shop.store.commit()
    assert shop.committed() == 0
    shop.assert_usable()
    shop.add()
    shop.store.commit()
    assert shop.committed() == 2


@only("sqlalchemy-postgresql")
def test_a_commit_of_the_sessions_connection_is_refused(shop):
    with pytest.raises(ConfigurationError, match="has saved nothing"), shop.transaction():
        shop.add()
        shop.db.connection().commit()
    assert shop.committed() == 0
    shop.assert_usable()


@only("sqlalchemy-postgresql")
def test_a_commit_of_a_core_connection_is_refused_and_a_savepoint_is_not(shop):
    with shop.store.engine.connect() as db, shop.store.fence.transaction(db, shop.lock):
        with db.begin_nested():
            db.exec_driver_sql(ADD)
        with pytest.raises(ConfigurationError, match="has saved nothing"):
            db.commit()
        assert shop.committed() == 0
    assert shop.committed() == 1


@on_each_driver
def test_an_open_transaction_is_refused_before_the_wait(shop):
    if shop.begins_by_itself:
        shop.store.run(READ)
    else:
        shop.store.run("BEGIN")
    nests = isinstance(shop.store, Django)
    with hold_elsewhere(shop.name, client=shop.client):
        with pytest.raises(fencedlock.AcquireTimeoutError if nests else ConfigurationError):
            with shop.transaction(shop.lock.within(0.01)):
                pass


@only("psycopg", "pymysql", "sqlalchemy-sqlite", "django-postgresql")
def test_every_token_of_every_kind_of_lock_is_checked(shop):
    options = {"client": shop.client}
    both = [fencedlock.Lock(f"{shop.name}/{each}", **options) for each in "ba"]
    semaphore = fencedlock.Semaphore(f"{shop.name}/s", 2, **options)
    for lock in fencedlock.MultiLock(both), semaphore.permit(2):
        with shop.transaction(lock):
            shop.add()
    with shop.transaction(fencedlock.RWLock(f"{shop.name}/rw", **options).read):
        shop.add()
    assert shop.watcher.run("SELECT count(*) FROM fences")[0][0] == 5
    with pytest.raises(ConfigurationError, match="MultiLock"):
        with shop.transaction(fencedlock.MultiLock(both), resource="r"):
            pass
    assert shop.committed() == 3


@only("sqlite3")
def test_arguments_that_do_not_fit_are_refused(shop):
    for lock in fencedlock.asyncio.RLock(shop.name, client=shop.client), shop.name, 7:
        with pytest.raises(TypeError, match="takes a lock or a token"), shop.transaction(lock):
            pass
    with pytest.raises(TypeError, match="pass MultiLock"), shop.transaction([shop.lock]):
        pass
    with pytest.raises(TypeError, match="needs the whole FencingToken"):
        with shop.transaction(under=shop.lock):
            pass
    with pytest.raises(TypeError, match="takes a connection"):
        shop.store.fence.transaction(shop.db.cursor(), shop.lock)


@only("sqlite3")
def test_the_statement_works_in_an_exit_stack_and_only_once(shop):
    statement = shop.store.fence.transaction(shop.db, shop.lock)
    with ExitStack() as stack:
        stack.enter_context(statement)
        with pytest.raises(RuntimeError, match="again for each statement"), statement:
            pass
        shop.add()
    assert shop.committed() == 1


@only("psycopg", "sqlite3", "sqlalchemy-postgresql")
def test_a_dropped_statement_does_not_block_the_next_one(shop):
    gc.disable()
    try:
        ExitStack().enter_context(shop.store.fence.transaction(shop.db, shop.lock))
        shop.assert_usable()
    finally:
        gc.enable()


@only("psycopg", "psycopg2", "pymysql", "sqlite3")
def test_a_loss_does_not_hide_that_the_block_has_committed(shop):
    with pytest.raises(RuntimeError, match="may be committed"), shop.transaction():
        shop.store.run("COMMIT")
        lose(shop.lock)


@only("psycopg2")
def test_the_connection_may_have_been_entered(shop):
    with shop.db:
        shop.assert_usable()


@only("psycopg", "psycopg2")
def test_a_closed_connection_gives_the_drivers_error(shop):
    shop.db.close()
    with pytest.raises(shop.db.Error), shop.transaction():
        pass


@only("asyncpg", "aiosqlite")
def test_the_connection_is_usable_right_after_a_cancel_scope(shop):
    async def scene():
        with anyio.move_on_after(None) as scope:
            async with shop.store.fence.transaction(shop.db, shop.lock):
                await shop.db.execute(ADD)
                scope.cancel()
                await anyio.sleep_forever()
        async with shop.store.fence.transaction(shop.db, shop.lock):
            await shop.db.execute(ADD)

    shop.store.wait(scene())
    assert shop.committed() == 1


@only("django-postgresql", "django-sqlite")
def test_our_error_from_a_commit_hook_does_not_invite_a_retry(shop):
    from django.db.transaction import on_commit

    def hook():
        raise fencedlock.AcquireTimeoutError("another lock is busy")

    with pytest.raises(RuntimeError, match="may be committed") as caught, shop.transaction():
        shop.add()
        on_commit(hook, using=shop.db)
    assert not isinstance(caught.value, FencedLockError)
    assert shop.committed() == 1


@only("sqlalchemy-postgresql")
def test_a_session_inside_its_connections_transaction_is_refused(shop):
    from sqlalchemy.orm import Session

    with shop.store.engine.begin() as connection, Session(connection) as session:
        with pytest.raises(ConfigurationError, match="create_savepoint"):
            with shop.store.fence.transaction(session, shop.lock):
                pass


@only("psycopg2", "sqlite3", "pymysql", "sqlalchemy-mysql", "django-postgresql", "django-sqlite")
def test_an_interrupt_after_the_block_leaks_neither_the_lock_nor_the_transaction(shop):
    for number in itertools.count(1):
        calls = itertools.count(1)

        def interrupt(frame, *_, calls=calls, number=number):
            is_ours = "/fencedlock/fencing/" in frame.f_code.co_filename
            if (is_ours or frame.f_code.co_qualname == "Atomic.__exit__") and next(calls) == number:
                raise KeyboardInterrupt

        try:
            try:
                with shop.store.fence.transaction(shop.db, shop.lock):
                    shop.add()
                    sys.settrace(interrupt)
            finally:
                sys.settrace(None)
        except BaseException:  # Django may replace the interrupt.
            shop.assert_usable()  # while the traceback is alive
        else:
            break
    assert next(calls) <= number > 5


@only("psycopg-async", "asyncpg", "sqlalchemy-async-postgresql")
def test_a_loss_does_not_cancel_the_commit(shop):
    shop.watcher.run("""
        CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER wait AFTER UPDATE ON accounts INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION wait();
    """)
    shop.watcher.run("SELECT pg_advisory_lock(1)")
    shop.watcher.commit()

    async def lose_during_the_commit():
        waiting = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
        await asyncio.to_thread(eventually, lambda: shop.watcher.run(waiting))
        lose(shop.name)
        await asyncio.sleep(0.1)  # A cancellation would reach the server in this time.
        shop.watcher.run("SELECT pg_advisory_unlock(1)")

    async def scene():
        losing = asyncio.create_task(lose_during_the_commit())
        async with shop.store.fence.transaction(shop.db, shop.lock.cancelling()):
            await greenlet_spawn(shop.add)
        await losing

    wait = shop.store.wait
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shop.store, "wait", await_)
        wait(scene())
    assert shop.committed() == 1
