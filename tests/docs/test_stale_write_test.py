"""The way to test a stale write in ``docs/fencing/index.rst`` works with every fence."""

import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock.fencing.file import FileFence
from fencedlock.fencing.memory import MonotonicFence
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.docs.pages import DOCS, definitions_of
from tests.fencing.counters import COUNTERS, SQL
from tests.support.databases import DatabaseServer
from tests.support.fixture_types import ServerOf

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


def assert_write_is_stale(url: str, name: str, write: Callable[[Any], object]) -> None:
    recipe: dict[str, Any] = {}
    exec(definitions_of(DOCS / "fencing" / "index.rst", "def make_stale("), recipe)
    with fencedlock.configure(url), fencedlock.Lock(name, raise_on_release_error=False) as token:
        write(token)
        recipe["make_stale"](token, write)
        with pytest.raises(fencedlock.StaleTokenError):
            write(token)


@pytest.mark.parametrize("kind", COUNTERS)
def test_the_fence_of_each_store_rejects_the_token(
    kind: str,
    database_server: Callable[[str], DatabaseServer],
    server_of: ServerOf,
    name: str,
    tmp_path: Path,
) -> None:
    url = "memory://"
    if kind in ("redis", "etcd"):
        server: Any = server_of(kind)
        url = server.url
        database = {"port": str(server.port)}
    elif kind == "sqlite":
        database = {"path": str(tmp_path / "store.db")}
    else:
        database = database_server(kind.partition(" ")[0]).new_database()
    counter: Any = COUNTERS[kind](kind, database)
    with closing(counter):
        if isinstance(counter, SQL):
            counter.store.prepare()
        assert_write_is_stale(url, name, lambda token: counter.update(token, lambda old: old + 1))


def test_the_fence_of_postgresql_locks_rejects_the_token(server_of: ServerOf, name: str) -> None:
    psycopg = pytest.importorskip("psycopg", reason="psycopg is not installed")
    url = server_of("postgresql").url

    def write(token: fencedlock.FencingToken) -> None:
        with psycopg.connect(url) as db:
            PostgreSQLLockFence().check(db, token)

    assert_write_is_stale(url, name, write)


def test_the_fence_in_memory_rejects_the_token(name: str) -> None:
    assert_write_is_stale("memory://", name, MonotonicFence().check)


@pytest.mark.skipif(sys.platform == "win32", reason="FileFence is not for Windows")
def test_the_fence_of_a_file_rejects_the_token(name: str, tmp_path: Path) -> None:
    assert_write_is_stale("memory://", name, FileFence(tmp_path / "report").check)
