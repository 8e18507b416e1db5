"""Callers leave the holders a head start on a server that may have forgotten their locks."""

import time

import pytest

import fencedlock
from fencedlock._backends.redis.durability import survey
from tests.backends.redis.redis_helpers import master_of_slot, nodes_of, restart
from tests.support.servers import KEEPS_DATA, RedisServer, free_port
from tests.support.waiting import eventually, reaches

FOREVER = 600


def seconds_of(call):
    began = time.monotonic()
    assert call()
    return time.monotonic() - began


@pytest.fixture
def endless_head_start(monkeypatch):
    monkeypatch.setattr(survey, "HEAD_START_SECONDS", FOREVER)


@pytest.mark.usefixtures("endless_head_start")
@pytest.mark.parametrize("kind", ["valkey", "sentinel", "cluster"])
def test_a_new_client_that_has_met_an_outage_leaves_a_head_start(kind, own_server, connect):
    server = own_server(kind)
    if kind == "sentinel":
        server.service.configure("down-after-milliseconds", 600_000)
    nodes = nodes_of(server)
    for node in nodes:
        RedisServer.kill(node)
    client = connect(server.url, ttl=5 * FOREVER)
    assert not reaches(client)
    for node in nodes:
        RedisServer.start(node)
    with fencedlock.connect(server.url) as other:  # The client itself sees no CLUSTERDOWN.
        eventually(lambda: is_served(other))
    assert seconds_of(lambda: fencedlock.Lock("x", client=client).acquire(timeout=4)) >= 3.4


def is_served(client):
    try:
        return not client.inspect("x").locked
    except fencedlock.BackendUnavailableError:
        return False


@pytest.mark.usefixtures("endless_head_start")
def test_the_head_start_follows_the_time_in_which_a_cluster_is_down(own_server, connect):
    cluster = own_server("cluster", **KEEPS_DATA)
    node = master_of_slot(cluster)
    client = connect(cluster.url, ttl=5 * FOREVER)
    lock = fencedlock.Lock("x", client=client)
    assert is_served(client)
    with node.node_client() as raw:
        slot = raw.execute_command("CLUSTER", "KEYSLOT", "x")
        raw.execute_command("CLUSTER", "DELSLOTS", slot)
        with pytest.raises(fencedlock.BackendUnavailableError, match="cluster is down"):
            lock.acquire(blocking=False)
        raw.execute_command("CLUSTER", "ADDSLOTS", slot)
    eventually(lambda: is_served(client))
    assert seconds_of(lambda: lock.acquire(timeout=4)) >= 3.4


@pytest.mark.usefixtures("endless_head_start")
def test_an_outage_of_the_network_causes_no_head_start(own_server, proxy, connect, monkeypatch):
    server = own_server()
    link = proxy(server)
    client = connect(link.url, ttl=5 * FOREVER)
    with monkeypatch.context() as patch:  # No server gets old enough for an endless head start.
        patch.setattr(survey, "_seconds_of_service", lambda _info: FOREVER)
        client.ping()
    link.switch(free_port())
    link.cut()
    assert not reaches(client)
    link.switch(server.port)
    assert fencedlock.Lock("x", client=client).acquire()


@pytest.mark.usefixtures("endless_head_start")
def test_a_caller_leaves_as_much_of_the_head_start_as_its_timeout_allows(own_server, connect):
    lock = fencedlock.Lock("x", client=connect(own_server().url, ttl=5 * FOREVER))
    assert seconds_of(lambda: lock.acquire(timeout=2)) >= 1.4


def test_a_skipping_call_that_is_no_job_leaves_the_head_start(own_server, connect):
    began = time.monotonic()
    job = fencedlock.exclusive("x", busy="skip", client=connect(own_server().url))(lambda: "ran")
    assert job() == "ran"
    assert time.monotonic() - began > 2


def test_the_head_start_on_a_new_node_begins_when_the_node_serves(own_server, connect):
    cluster = own_server("cluster")
    began = time.monotonic()
    restart(master_of_slot(cluster))
    with fencedlock.connect(cluster.url) as other:
        eventually(lambda: is_served(other))
    assert fencedlock.Lock("x", client=connect(cluster.url)).acquire()
    assert time.monotonic() - began > 4


def test_a_new_client_leaves_a_new_server_to_the_holders_for_two_seconds(own_server, connect):
    began = time.monotonic()
    server = own_server()
    assert fencedlock.Lock("x", client=connect(server.url)).acquire()
    assert time.monotonic() - began > 2


@pytest.mark.parametrize("caller", ["try", "quarantine=0", "embedded"])
def test_some_callers_do_not_wait_for_a_new_server(caller, own_server, connect, monkeypatch):
    monkeypatch.setattr(survey, "HEAD_START_SECONDS", 1000)
    url = own_server("embedded" if caller == "embedded" else None).url
    client = connect(url, ttl=5000, **({"quarantine": 0} if caller == "quarantine=0" else {}))
    assert fencedlock.Lock("x", client=client).acquire(blocking=caller != "try")
