"""A lost lock is explained once: what the client has seen, without a guess, and what to do."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import fencedlock
from fencedlock import LockLostError
from tests.backends.postgresql.databases import url_of
from tests.backends.redis.redis_helpers import KEY, master_of_slot
from tests.support.any_server import any_kind_of, restart_empty
from tests.support.fixture_types import Connect, NewProxy, NewRedis, NewServer
from tests.support.servers import replicate_in_cluster, wait_for_replicas
from tests.support.waiting import eventually


@contextmanager
def losing(lock: fencedlock.RLock, cause: str, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Hold the lock until it is lost. The error and the log must both give this cause."""
    lock.acquire()
    yield
    assert lock.lost.wait(60)
    with pytest.raises(LockLostError, match=cause) as caught:
        lock.release()
    (logged,) = eventually(lambda: [each for each in caplog.messages if "was lost: " in each])
    assert logged.partition("was lost: ")[2] in str(caught.value)
    assert "likely" not in logged.lower()


def test_a_loss_in_an_outage_quotes_the_error_of_the_renewal(
    new_server: NewServer, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    server = new_server()
    lock = fencedlock.RLock("job", ttl=3, client=connect(server.url))
    with losing(lock, r"could be renewed; a renewal failed: .*127\.0\.0\.1", caplog):
        server.kill()


@pytest.mark.parametrize("is_noticed", [False, True], ids=["by the release", "in the block"])
def test_a_traceback_explains_a_loss_once(is_noticed: bool, client: Any, name: str) -> None:
    with pytest.raises(LockLostError) as caught, fencedlock.RLock(name, client=client) as _:
        client.force_release(name)
        if is_noticed:
            fencedlock.RLock(name, client=client).renew()
    told = "".join(traceback.format_exception_only(caught.value))
    assert told.count("was lost") == told.count("Review the writes") == 1
    assert "causes" not in told
    assert len(told) < 400


def test_a_loss_in_an_empty_restart_names_the_interruption(
    new_server: NewServer, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    server = new_server()
    client = connect(server.url, durable=server.url.startswith("etcd"))  # no reclaim
    lock = fencedlock.RLock("job", ttl=120, client=client)
    with losing(lock, "shortly before, ", caplog):
        restart_empty(server)


def test_a_loss_names_a_failover_of_sentinel(
    own_server: NewRedis, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    master: Any = own_server("sentinel", repl_diskless_sync_delay="0", replica_read_only="no")
    lock = fencedlock.RLock("x", ttl=600, client=connect(master.url, durable=False))
    with losing(lock, r"shortly before, Sentinel replaced the master in a failover\. ", caplog):
        for replica in master.service.servers[1:]:
            with replica.client() as raw:
                eventually(lambda raw=raw: raw.delete(KEY))  # type: ignore[misc]
        master.freeze()


def test_a_loss_names_a_failover_in_a_cluster(
    own_server: NewRedis, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    cluster: Any = own_server("cluster", repl_diskless_sync_delay="0")
    master: Any = master_of_slot(cluster)
    replica = own_server(cluster_enabled="yes", cluster_node_timeout="2000")
    replicate_in_cluster(replica, master)
    lock = fencedlock.RLock("x", ttl=600, client=connect(cluster.url, durable=False))
    with (
        losing(lock, "shortly before, a master of the cluster was replaced", caplog),
        replica.node_client() as raw,
    ):
        wait_for_replicas(master)
        raw.config_set("replica-read-only", "no")
        raw.flushall()
        master.process.kill()
        raw.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")


def test_a_loss_names_a_master_that_has_become_a_replica(
    own_server: NewRedis, proxy: NewProxy, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = own_server(), own_server()
    address = proxy(old)
    client = connect(address.url, ttl=600, durable=False)
    with losing(fencedlock.RLock("x", client=client), "the server became a replica", caplog):
        with old.client() as raw:
            raw.replicaof("127.0.0.1", "1")
        with pytest.raises(fencedlock.BackendUnavailableError, match="replica"):
            fencedlock.RLock("y", client=client).acquire(blocking=False)
        address.switch(new.port)  # last, or a new connection might never meet the replica


def test_a_loss_names_another_primary_of_postgresql(
    own_server: NewRedis, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    primary: Any = own_server(any_kind_of("postgresql"))
    connect(primary.url).ping()
    standby = primary.standby()
    lock = fencedlock.RLock("x", ttl=600, client=connect(url_of(primary, standby)))
    standby.promote()
    standby.freeze()  # so that the client chooses the old primary
    with losing(lock, "shortly before, another host became the primary", caplog):
        standby.thaw()
        primary.kill()
