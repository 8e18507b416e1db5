"""PostgreSQLFence behind PgBouncer in transaction pooling mode."""

import getpass
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from fencedlock import FencingToken
from tests.fencing.stores import STORES, Store
from tests.support.servers import start_server
from tests.support.waiting import eventually

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)


@pytest.mark.slow
@pytest.mark.parametrize("store_name", ["psycopg", "psycopg-async", "asyncpg"])
def test_check_leaves_no_prepared_statements_behind_pgbouncer(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    program = shutil.which("pgbouncer") or pytest.skip("the system has no pgbouncer: install it")
    database = open_store(store_name).database
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fl")))
        (folder / "ini").write_text(
            f"[databases]\n* = host={database['host']} user=postgres\n[pgbouncer]\nauth_type=any\n"
            f"unix_socket_dir={folder}\nlisten_port=5432\npool_mode=transaction\ndefault_pool_size=1\n"
        )
        user = None if os.geteuid() else "nobody"
        shutil.chown(folder, user or getpass.getuser())
        process = start_server([program, f"{folder}/ini"], folder / "log", user=user)
        stack.enter_context(process)
        stack.callback(process.kill)
        eventually(lambda: "process up" in (folder / "log").read_text())
        for token in (OLD, NEW):
            store = STORES[store_name]({**database, "host": str(folder)})
            stack.callback(store.close)
            for _ in range(8):
                store.begin()
                store.check(token)
                store.commit()
        looking = open_store("psycopg", {**database, "host": str(folder)})
        assert looking.run("SELECT name FROM pg_prepared_statements") == []
