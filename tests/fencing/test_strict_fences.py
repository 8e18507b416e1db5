"""A SQL fence with ``strict=True`` detects reads that precede the check."""

from collections.abc import Callable
from typing import Any

import pytest

from fencedlock import ConfigurationError, FencingToken
from fencedlock.fencing.mysql import MySQLFence
from tests.fencing.stores import Store, stores_of

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)


@pytest.mark.parametrize("tables", ["accounts", "fences", "accounts, fences"])
@pytest.mark.parametrize("store_name", stores_of("mysql", "postgresql"))
def test_a_strict_fence_rejects_a_read_before_the_check(
    store_name: str, tables: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.fence = type(store.fence)(strict=True)
    store.begin()
    for _ in range(2):
        store.check(OLD)
        store.read()
    store.commit()
    store.begin()
    store.run(f"SELECT * FROM {tables}")
    with pytest.raises(ConfigurationError, match=f"used {tables} before the check"):
        store.check(NEW)
    store.rollback()


def test_a_strict_fence_refuses_to_check_if_mysql_does_not_list_its_reads(
    open_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other workers use the same server, so the test hides the rows instead of disabling them."""
    store = open_store("pymysql")
    store.fence = MySQLFence(strict=True)
    from pymysql.cursors import Cursor

    execute: Any = Cursor.execute

    def hide_metadata_locks(cursor: Any, query: str, args: object = None) -> object:
        return execute(cursor, query.replace("= CONNECTION_ID()", "= -1"), args)

    monkeypatch.setattr(Cursor, "execute", hide_metadata_locks)
    store.read()
    with pytest.raises(ConfigurationError, match=r"needs performance_schema\.metadata_locks"):
        store.check(NEW)


@pytest.mark.parametrize("has_schema", [False, True])
def test_a_fence_table_in_another_mysql_database_does_not_count_as_a_check(
    has_schema: bool, open_store: Callable[..., Store]
) -> None:
    store = open_store("pymysql")
    elsewhere = open_store("pymysql").database["database"] + ".fences"
    own, other = (elsewhere, "fences") if has_schema else ("fences", elsewhere)
    store.fence = MySQLFence(own, strict=True)
    store.check(OLD)
    store.check(OLD)
    store.commit()
    store.run(f"DELETE FROM {other}")
    with pytest.raises(ConfigurationError, match="used fences before the check"):
        store.check(NEW)


@pytest.mark.parametrize(
    ("store_name", "settings"),
    [
        ("mysql-connector", {"raw": True}),
        ("mysql-connector", {"raw": True, "use_pure": True}),
        ("mysql-connector", {"use_unicode": False}),
        ("mysql-connector", {"raise_on_warnings": True}),
        ("pymysql", {"use_unicode": False}),
        ("mysqlclient", {"use_unicode": False}),
    ],
    ids=str,
)
def test_a_strict_fence_works_with_the_settings_of_mysql_drivers(
    store_name: str, settings: dict[str, bool], open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name, {**open_store(store_name).database, **settings})
    store.fence = MySQLFence(strict=True)
    store.create()
    store.check(OLD)
    store.check(OLD)
    store.commit()
    assert store.prune(older_than=3600) == 0
    store.read()
    with pytest.raises(ConfigurationError, match="used accounts before the check"):
        store.check(NEW)
