"""MySQLFence on a three-node Galera cluster."""

import getpass
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pymysql
import pytest

from fencedlock import FencingToken, StaleTokenError
from tests.fencing.stores import Database, Store
from tests.support.databases import MariaDBServer
from tests.support.servers import free_port
from tests.support.waiting import eventually

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)
ADD = "UPDATE accounts SET balance = balance + 1 WHERE id = 'a'"


@pytest.fixture
def galera() -> Iterator[list[Database]]:
    """The connection settings for the same database on each of three Galera nodes."""
    provider = Path("/usr/lib/galera/libgalera_smm.so")
    if not (provider.exists() and shutil.which("rsync")):
        pytest.skip("the system has no Galera: install galera-4, rsync and lsof")
    user = getpass.getuser() if os.geteuid() else "mysql"  # rsync transfers fail as root.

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


def test_rechecking_a_token_conflicts_with_a_check_on_another_node(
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
    old.check(OLD)  # This node can't see the open transaction on the other node.
    old.run(ADD)
    old.commit()
    with pytest.raises(pymysql.OperationalError, match="1213"):
        new.commit()
    new.update(NEW, lambda _: None)
    with pytest.raises(StaleTokenError):
        third.check(OLD)
    assert third.read() == 3
