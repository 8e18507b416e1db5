"""A table behind a fence on each driver, for the tests of ``transaction()``."""

from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import wraps

import pytest
from sqlalchemy import event
from sqlalchemy.util import await_, greenlet_spawn

import fencedlock
import fencedlock.asyncio
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.fencing.stores import ADD, STORES, AsyncStore, Django, SQLAlchemy
from tests.support.pgbouncer import unix_pgbouncer
from tests.support.waiting import eventually

PLAIN = {"sqlite": "sqlite3", "mysql": "pymysql", "postgresql": "psycopg"}


class Shop:
    """One driver's store, a lock of the matching kind, and a second connection that watches."""

    def __init__(self, store, watcher, client, name, begins_by_itself):
        self.begins_by_itself = begins_by_itself
        self.store, self.watcher, self.client, self.name = store, watcher, client, name
        self.is_async = isinstance(store, AsyncStore)
        self.api = fencedlock.asyncio if self.is_async else fencedlock
        self.lock = self.api.RLock(name, client=client)
        attribute = {Django: "alias", SQLAlchemy: "session"}.get(type(store).__base__, "connection")
        self.db = getattr(store, attribute)

    @contextmanager
    def entering(self, manager):
        if not self.is_async:
            with manager as entered:
                yield entered
            return
        stack = AsyncExitStack()
        entered = await_(stack.enter_async_context(manager))
        try:
            yield entered
        except BaseException as error:
            await_(stack.__aexit__(type(error), error, error.__traceback__))
            raise
        await_(stack.aclose())

    def transaction(self, lock=None, **options):
        lock = self.lock if lock is None else lock
        return self.entering(self.store.fence.transaction(self.db, lock, **options))

    def add(self):
        self.store.run(ADD)

    def committed(self):
        balance = self.watcher.read()
        self.watcher.rollback()
        return balance

    def assert_usable(self):
        before = self.committed()
        with self.transaction(self.lock.within(10)):
            self.add()
        assert self.committed() == before + 1
        eventually(lambda: not self.client.inspect(self.name).locked)


def on_drivers(*setups):
    """Run a blocking test with these setups. With an asynchronous driver, it runs in one task."""

    def decorate(test):
        @wraps(test)
        def run(shop, **others):
            if not shop.is_async:
                return test(shop, **others)
            wait = shop.store.wait
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(shop.store, "wait", await_)
                return wait(greenlet_spawn(test, shop, **others))

        return only(*setups)(run)

    return decorate


@pytest.fixture
def shop(request, open_store, name):
    driver, _, variant = request.param.partition(" ")
    store = open_store(driver)
    database = store.database
    watcher = open_store(PLAIN[store.database_kind], database)
    url = "memory://"
    if driver.startswith("sqlalchemy") and store.database_kind == "sqlite":
        engine = getattr(store.engine, "sync_engine", store.engine)
        event.listen(engine, "begin", lambda core: core.exec_driver_sql("BEGIN"))
    with ExitStack() as stack:
        if variant == "in autocommit":
            store.turn_autocommit_on()
        elif variant == "pooled":
            folder = stack.enter_context(unix_pgbouncer(database["host"]))
            store = STORES[driver]({**database, "host": folder})
            stack.callback(store.close)
        elif variant:
            url = f"postgresql://{database['user']}@/{database['dbname']}?host={database['host']}"
        client = stack.enter_context(fencedlock.connect(url))
        if url != "memory://":
            store.fence = PostgreSQLLockFence(client)
        begins = driver not in ("asyncpg", "sqlite3", "aiosqlite") and variant != "in autocommit"
        yield Shop(store, watcher, client, name, begins)


def only(*drivers):
    return pytest.mark.parametrize("shop", drivers, indirect=True)
