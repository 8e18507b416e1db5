"""Helpers for the PostgreSQLLockFence tests: a protected counter and SQL fault injection."""

import itertools
import re
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

import fencedlock
from fencedlock import FencingToken, StaleTokenError
from fencedlock._backends.postgresql.keys import key_of
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.support.postgresql_servers import PostgreSQLLockServer
from tests.support.waiting import eventually

if TYPE_CHECKING:
    import psycopg
else:
    psycopg = pytest.importorskip("psycopg", exc_type=ImportError)

READ_COMMITTED, REPEATABLE_READ, SERIALIZABLE = "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"

_numbers = itertools.count(1)


class Shop:
    """A held lock, the counter that it protects, and a second client that competes for the lock."""

    def __init__(self, url: str, level: str) -> None:
        self.url = url
        self.level = level
        self._stack = stack = ExitStack()
        self.threads = stack.enter_context(ThreadPoolExecutor())
        self.client = stack.enter_context(fencedlock.connect(url, ttl=600, socket_timeout=30))
        self.other = stack.enter_context(fencedlock.connect(url, ttl=600, socket_timeout=30))
        self.fence = PostgreSQLLockFence(self.client)
        self.name = f"stock{next(_numbers)}"
        self.key = key_of("fencedlock", self.name)
        self.admin = self.connect()
        self.admin.execute(f"CREATE TABLE {self.name} AS SELECT 0 AS count")
        self.lock, self.next = self.make_locks()
        self.token = self.acquire()

    def make_locks(self) -> tuple[Any, Any]:
        """Return the lock of the first client, and the lock of the second client."""
        return fencedlock.Lock(self.name, client=self.client), fencedlock.Lock(
            self.name, client=self.other
        )

    def close(self) -> None:
        self._stack.close()

    def acquire(self) -> FencingToken:
        assert self.lock.acquire(timeout=60)
        token: FencingToken = self.lock.token
        return token

    def connect(self) -> Any:
        connection = psycopg.connect(self.url, autocommit=True, prepare_threshold=None)
        self._stack.callback(connection.close)
        return connection

    def begin(self) -> Any:
        """Return a new connection, with a transaction that has taken its snapshot."""
        db = self.connect()
        db.execute(f"BEGIN ISOLATION LEVEL {self.level}; SELECT 1")
        return db

    def checked(self) -> Any:
        db = self.begin()
        self.fence.check(db, self.token)
        return db

    def write(self, db: Any) -> None:
        db.execute(f"UPDATE {self.name} SET count = count + 1")

    def count(self) -> int:
        return int(value(self.admin, f"SELECT count FROM {self.name}"))

    def change_row(self, assignment: str) -> None:
        self.admin.execute(f"UPDATE fencedlock.locks SET {assignment} WHERE key = '{self.key}'")

    def end_hold(self, ending: str) -> None:
        if ending == "released":
            self.lock.release()
        elif ending == "forced":
            self.other.force_release(self.name)
        else:  # A short lease could expire too early on a busy machine.
            self.change_row("until_us = fencedlock.now_v1()")

    def start_waiter(self) -> Future[bool]:
        waiter = self.threads.submit(self.next.acquire, timeout=60)
        eventually(lambda: waiter.done() or self.other.inspect(self.name).waiters)
        return waiter

    def waits_for(self, db: Any, call: Callable[[], object]) -> tuple[bool, Future[object]]:
        """Start a call, and return whether the open transaction of ``db`` blocks it."""
        pid = value(db, "SELECT pg_backend_pid()")
        blocked = f"SELECT count(*) FROM pg_stat_activity WHERE {pid} = ANY(pg_blocking_pids(pid))"
        future = self.threads.submit(call)
        eventually(lambda: future.done() or value(self.admin, blocked))
        return not future.done(), future

    def assert_refused_with_old_snapshot(self, check: Callable[[], object]) -> None:
        if self.level == READ_COMMITTED:
            with pytest.raises(StaleTokenError):
                check()
        else:
            with pytest.raises(psycopg.errors.SerializationFailure):
                check()


def value(db: Any, query: str) -> Any:
    return db.execute(query).fetchone()[0]


class Edit(NamedTuple):
    """A replacement in the text of one SQL function."""

    function: str
    pattern: str
    replacement: str

    def applied_to(self, ddl: str) -> str:
        start = ddl.index(f"FUNCTION fencedlock.{self.function}(")
        end = ddl.index("$$;", start) + len("$$;")
        text, count = re.subn(self.pattern, self.replacement, ddl[start:end], flags=re.DOTALL)
        assert count == 1, f"{self.function} has changed: update {self}"
        return ddl[:start] + text + ddl[end:]


class Fault(NamedTuple):
    edits: list[Edit]
    level: str
    scenario: Callable[[Any], None]

    def planted_in(self, server: PostgreSQLLockServer) -> str:
        """Return the URL of a new database whose functions have this fault."""
        ddl = PostgreSQLLockFence().ddl()
        for edit in self.edits:
            ddl = edit.applied_to(ddl)
        url = server.new_database()
        with psycopg.connect(url) as db:
            db.execute(ddl)
        return url
