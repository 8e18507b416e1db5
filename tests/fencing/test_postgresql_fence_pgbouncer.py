"""PostgreSQLFence behind PgBouncer in transaction pooling mode."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest

from fencedlock import FencingToken
from tests.fencing.stores import STORES, Store
from tests.support.pgbouncer import unix_pgbouncer

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)


@pytest.mark.parametrize("store_name", ["psycopg", "psycopg-async", "asyncpg"])
def test_check_leaves_no_prepared_statements_behind_pgbouncer(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    database = open_store(store_name).database
    with ExitStack() as stack:
        folder = stack.enter_context(unix_pgbouncer(database["host"]))
        for token in (OLD, NEW):
            store = STORES[store_name]({**database, "host": folder})
            stack.callback(store.close)
            for _ in range(8):
                store.begin()
                store.check(token)
                store.commit()
        looking = open_store("psycopg", {**database, "host": folder})
        assert looking.run("SELECT name FROM pg_prepared_statements") == []
