"""Ways past a check: a deadlock that undoes it, a read before it, a pooler, and a cluster."""

from __future__ import annotations

import getpass
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pymysql
import pytest

from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from tests.fencing.stores import STORES, Database, Store
from tests.support.databases import MariaDBServer
from tests.support.servers import free_port, start_server
from tests.support.waiting import eventually

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)
ADD = "UPDATE accounts SET balance = balance + 1 WHERE id = 'a'"


def stores_of(*kinds: str) -> list[str]:
    return [name for name, store in STORES.items() if store.database_kind in kinds]


def deadlock(store: Store, other: Store, then: Callable[[], object] | None = None) -> None:
    rows = ", ".join(f"({number}, 0)" for number in range(1, 51))
    other.run(f"INSERT INTO history VALUES {rows}")  # so it is not the victim
    store.run(ADD)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(other.run, ADD)
        with pytest.raises(Exception, match="1213"):
            then() if then else store.run("SELECT * FROM history FOR UPDATE")
    other.rollback()


def conflict_with_the_snapshot(store: Store, other: Store) -> None:
    store.read()
    other.run("UPDATE accounts SET credit = 1")
    other.commit()
    with pytest.raises(Exception, match="1020"):
        store.run(ADD)


@pytest.mark.parametrize("undo", [deadlock, conflict_with_the_snapshot])
@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_nothing_is_written_after_an_error_has_undone_the_check(
    store_name: str, undo: Callable[[Store, Store], None], open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    if undo is not deadlock:
        if not store.run("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"):
            pytest.skip("this server has no innodb_snapshot_isolation")
        store.run("SET innodb_snapshot_isolation = ON")
        store.run("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")  # not Django's default
    store.begin()
    store.check(OLD)
    undo(store, open_store("pymysql", store.database))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.run(ADD)
    store.rollback()
    assert store.read() == 0
    store.update(OLD, lambda _: None)
    assert store.read() == 1


@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_a_connection_works_after_its_commit_was_refused(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.begin()
    store.check(OLD)
    deadlock(store, open_store("pymysql", store.database))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.commit()
    if not store_name.startswith("django"):  # whose block has ended
        store.rollback()
    assert store.read() == 0


@pytest.mark.parametrize("store_name", stores_of("mysql"))
def test_each_check_that_was_undone_has_to_pass_again(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store, second = open_store(store_name), FencingToken("b", 5)
    other = open_store("pymysql", store.database)
    store.begin()
    store.check(OLD)
    other.check(second)
    deadlock(store, other, lambda: store.check(second))
    for token in (second, OLD):
        with pytest.raises(ConfigurationError, match="whole transaction again"):
            store.run(ADD)
        store.check(token)
    store.run(ADD)
    store.commit()
    assert store.read() == 1


@pytest.mark.parametrize("store_name", ["pymysql", "mysqlclient"])
def test_nor_after_an_error_in_a_later_result(
    store_name: str, open_store: Callable[..., Any]
) -> None:
    store = open_store(store_name)
    store.run("CREATE PROCEDURE p() BEGIN SELECT 1; DELETE FROM history; END")
    store.check(OLD)
    with store.connection.cursor() as cursor:
        other = open_store("pymysql", store.database)
        deadlock(store, other, lambda: (cursor.execute("CALL p()"), cursor.nextset()))
    with pytest.raises(ConfigurationError, match="whole transaction again"):
        store.run(ADD)
    store.run("/* a tracer's comment */ ROLLBACK")
    store.run(ADD)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("store_name", ["pymysql", "mysqlclient", "mysql-connector"])
def test_nor_after_a_reconnection(store_name: str, open_store: Callable[..., Any]) -> None:
    store = open_store(store_name)
    store.check(OLD)
    open_store("pymysql", store.database).run(f"KILL {store.run('SELECT CONNECTION_ID()')[0][0]}")
    store.connection.ping(True)
    with pytest.raises(ConfigurationError, match="reconnection"):
        store.run(ADD)


@pytest.mark.parametrize("store_name", stores_of("mysql", "postgresql"))
def test_a_strict_fence_sees_a_read_before_the_check(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.fence = type(store.fence)(strict=True)
    store.begin()
    for _ in range(2):
        store.check(OLD)
        store.read()
    store.commit()
    store.begin()
    store.run("SELECT * FROM accounts")
    with pytest.raises(ConfigurationError, match="used accounts before the check"):
        store.check(NEW)
    store.rollback()


@pytest.mark.slow
@pytest.mark.parametrize("store_name", ["psycopg", "psycopg-async", "asyncpg"])
def test_behind_pgbouncer(store_name: str, open_store: Callable[..., Store]) -> None:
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


@pytest.fixture
def galera() -> Iterator[list[Database]]:
    """One database, at each of three nodes."""
    provider = Path("/usr/lib/galera/libgalera_smm.so")
    if not (provider.exists() and shutil.which("rsync")):
        pytest.skip("the system has no Galera: install galera-4, rsync and lsof")
    user = getpass.getuser() if os.geteuid() else "mysql"  # rsync does not copy for root

    def is_synced(node: MariaDBServer) -> bool:
        with suppress(pymysql.Error), pymysql.connect(unix_socket=node.socket, user="root") as raw:
            return bool(raw.cursor().execute("SHOW STATUS WHERE Value = 'Synced'"))
        return False

    nodes, peer = [], ""
    with ExitStack() as stack:
        for _ in range(3):
            folder, port = (
                stack.enter_context(tempfile.TemporaryDirectory(prefix="fl")),
                free_port(),
            )
            shutil.chown(folder, user)
            node = MariaDBServer(
                Path(folder),
                *("--binlog-format=ROW", "--wsrep-on=ON", f"--wsrep-provider={provider}"),
                f"--wsrep-node-address=127.0.0.1:{port}",
                f"--wsrep-cluster-address=gcomm://{peer}",
                f"--wsrep-sst-receive-address=127.0.0.1:{free_port()}",
                f"--wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{port};"
                f"ist.recv_addr=127.0.0.1:{free_port()};gcache.size=16M",
                user=user,
            )
            stack.callback(node.stop)
            eventually(partial(is_synced, node))
            nodes.append(node)
            peer = peer or f"127.0.0.1:{port}"
        database = nodes[0].new_database()
        yield [{**database, "unix_socket": node.socket} for node in nodes]


@pytest.mark.slow
def test_on_galera_a_second_check_collides_too(
    galera: list[Database], open_store: Callable[..., Store]
) -> None:
    old = open_store("pymysql", galera[0])
    old.prepare()
    old.update(OLD, lambda _: None)
    others = [open_store("pymysql", {**each, "database": "mysql"}) for each in galera[1:]]
    for store in others:
        store.run("SET wsrep_sync_wait = 7")
        store.run("SELECT COUNT(*) FROM db")
        store.run(f"USE {galera[0]['database']}")
        store.commit()
    new, third = others
    new.check(NEW)
    assert new.read() == 1
    old.check(OLD)  # its node knows nothing of the open transaction of the other one
    old.run(ADD)
    old.commit()
    with pytest.raises(pymysql.OperationalError, match="1213"):
        new.commit()
    new.update(NEW, lambda _: None)
    with pytest.raises(StaleTokenError):
        third.check(OLD)
    assert third.read() == 3
