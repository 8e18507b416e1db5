"""Under default settings, a grant counts only once the replicas that are online have it."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import fencedlock
from fencedlock._backends.redis import backend
from fencedlock._backends.redis.durability import confirmation, replicas, survey
from fencedlock._backends.redis.durability.info import Info
from fencedlock._backends.redis.transport import connections
from fencedlock._backends.redis.transport.commands import pack
from fencedlock._base.handle import handle_of
from fencedlock._core.responses import Renewed
from tests.backends.redis.redis_helpers import master_of_slot, user, without
from tests.support.actors import CONFLICTING_ROLE, Actor
from tests.support.proxy import HOLD
from tests.support.servers import REDIS_KINDS, replicate_in_cluster, wait_for, wait_for_replicas
from tests.support.waiting import eventually

GOING_ON = "has left or is silent: going on with"


def withheld():
    return pytest.raises(fencedlock.BackendUnavailableError, match="has not confirmed the grant")


@pytest.fixture
def follow(own_server, proxy):
    """Adds a replica to a master. Returns the replica and the link between them."""

    def add(master, kind=None):
        link, replica = proxy(master), own_server(kind)
        with master.node_client() as raw:
            raw.config_set("repl-diskless-sync", "no")
            count = raw.info("replication")["connected_slaves"]
        with replica.client() as raw:
            raw.replicaof("127.0.0.1", str(link.port))
        wait_for_replicas(master, count + 1)
        return replica, link

    return add


def promote(replica):
    with replica.client() as raw:
        raw.replicaof("NO", "ONE")


def waits_at(server):
    with server.node_client() as raw:
        return raw.info("commandstats").get("cmdstat_wait", {}).get("calls", 0)


@pytest.mark.parametrize("role", ["lock", "permit", "writer"])
@pytest.mark.parametrize("kind", REDIS_KINDS)
def test_a_promoted_replica_knows_every_grant(kind, role, own_server, follow, actor_of):
    master = own_server(kind)
    replica, link = follow(master, kind)
    holder = actor_of(master.url, ttl=600)
    assert holder.take(role, "before")
    link.forget()
    with withheld():
        holder.take(role, "after", timeout=0.3)
    master.kill()
    promote(replica)
    rival = actor_of(replica.url)
    assert rival.take(CONFLICTING_ROLE[role], "before", timeout=0) is None
    assert rival.take(role, "after")


def test_only_replicas_that_are_online_and_acknowledge_count():
    states = ["online,offset=1,lag=-1", "online,offset=2,lag=9", "online,offset=3,lag=10"]
    states += ["wait_bgsave,offset=0,lag=0"]
    reply = "".join(f"slave{n}:ip=::1,port=1,state={each}\r\n" for n, each in enumerate(states))
    assert Info(reply.encode()).replica_offsets == [1, 2]


def test_a_hand_off_waits_for_the_replica_too(own_server, follow, actor_of):
    master = own_server()
    replica, _ = follow(master)
    holder, waiter = actor_of(master.url), actor_of(master.url)
    held = holder.take("lock", "x")
    lock = waiter.make("FairLock", "x")
    waiting = waiter.queue("x", lock.acquire)
    replica.freeze()
    holder.do(held.release)
    with pytest.raises(TimeoutError):
        waiting.result(1)
    replica.thaw()
    assert waiting.result(60)


def test_a_withheld_grant_is_withdrawn_when_its_caller_gives_up(own_server, follow, actor_of):
    master = own_server()
    replica, _ = follow(master)
    actor = actor_of(master.url, ttl=600, socket_timeout=2)
    replica.freeze()
    with withheld():
        actor.do(actor.make("RLock", "x").acquire, blocking=False)
    eventually(lambda: not actor.client.inspect("x").locked)


def test_a_replica_that_has_left_fails_no_call(own_server, follow, actor_of, caplog):
    master = own_server()
    replica, _ = follow(master)
    actor = actor_of(master.url)
    assert actor.take("lock", "first")
    replica.kill()
    began = time.monotonic()
    assert actor.do(actor.make("RLock", "x").acquire, blocking=False)
    assert time.monotonic() - began > 1, "a replica that is being promoted leaves too"
    assert caplog.text.count(GOING_ON) == 1
    before = waits_at(master)
    assert actor.take("lock", "y")
    assert waits_at(master) == before


def test_a_silent_replica_delays_grants_for_a_time_and_costs_no_lock(
    own_server, follow, actor_of, monkeypatch, caplog
):
    monkeypatch.setattr(replicas, "SILENT_SECONDS", 6)
    master = own_server()
    (silent, _), (healthy, _) = follow(master), follow(master)
    actor = actor_of(master.url)
    held = [actor.take("lock", f"held/{number}", ttl=6) for number in range(3)]
    began = time.monotonic()  # A renewal can begin to wait before freeze() has returned.
    silent.freeze()
    assert actor.take("lock", "x")
    assert time.monotonic() - began > 6
    assert f"{GOING_ON} 1" in caplog.text
    assert all(actor.do(lock.remaining) > 0 for lock in held)
    healthy.freeze()
    with withheld():
        actor.take("lock", "y", timeout=0.3)


def test_threads_that_wait_for_a_replica_fail_no_other_call(
    own_server, follow, connect, monkeypatch
):
    monkeypatch.setattr(connections, "MAX_CONNECTIONS", 2)
    master = own_server()
    replica, _ = follow(master)
    client = connect(master.url, ttl=600, socket_timeout=120)

    def use(name):
        with fencedlock.RLock(name, client=client):
            pass

    use("first")
    replica.freeze()
    with withheld():
        fencedlock.RLock("silent", client=client).acquire(timeout=1)
    with ThreadPoolExecutor() as threads, master.client() as raw:
        try:
            for name in "abcd":
                threads.submit(use, name)
            eventually(lambda: raw.info()["blocked_clients"] >= 2)
            with withheld():
                fencedlock.RLock("x", client=client).acquire(timeout=4)
        finally:
            replica.thaw()


def test_a_replica_that_joins_later_counts(own_server, follow, actor_of, monkeypatch):
    for module in (backend, survey):
        monkeypatch.setattr(module, "SURVEY_SECONDS", 0.1)
    master = own_server()
    actor = actor_of(master.url)
    assert actor.take("lock", "held", ttl=3)
    replica, _ = follow(master)
    eventually(lambda: actor.client._state.backend.durability._latest.replicas.needed)
    replica.freeze()
    with withheld():
        actor.take("lock", "x", timeout=0.3)


@pytest.mark.parametrize("operation", ["renew", "detach", "keep", "attach"])
def test_a_changed_lease_waits_for_the_replica_but_does_not_fail(
    operation, own_server, follow, actor_of, monkeypatch
):
    monkeypatch.setattr(replicas, "SILENT_SECONDS", 2)
    master = own_server()
    replica, _ = follow(master)
    actor = actor_of(master.url)
    lock = actor.take("lock", "x")
    secret = actor.do(lock.detach) if operation == "attach" else None
    replica.freeze()
    began = time.monotonic()
    actor.do(
        {
            "renew": lock.renew,
            "detach": lock.detach,
            "keep": lambda: lock.release(keep=60),
            "attach": lambda: lock.attach(secret),
        }[operation]
    )
    assert time.monotonic() - began > 4 * confirmation.WAIT_FRACTION
    assert actor.client.inspect("x").locked


def test_a_late_renewal_needs_the_replica(own_server, follow, connect):
    """A master that comes back after an outage may have been replaced."""
    master = own_server()
    replica, _ = follow(master)
    client = connect(master.url, ttl=600, socket_timeout=1)
    locks = [fencedlock.RLock(name, client=client) for name in ("timely", "late")]
    for lock in locks:
        lock.acquire()
    holds = [handle_of(lock).own_hold() for lock in locks]
    holds[1].deadline -= 450
    assert list(map(type, client._state.backend.renew(holds, 60))) == [Renewed, Renewed]
    replica.freeze()
    responses = client._state.backend.renew(holds, 2)
    assert list(map(type, responses)) == [Renewed, fencedlock.BackendUnavailableError]


@pytest.mark.parametrize("operation", ["acquire", "attach", "keep"])
def test_a_deposed_master_does_not_have_the_last_word(
    operation, own_server, follow, proxy, actor_of, connect
):
    old = own_server()
    new, _ = follow(old)
    front = proxy(old)
    actor = actor_of(front.url, ttl=600)
    lock = actor.take("lock", "x") if operation == "keep" else actor.make("RLock", "x")
    actor.do(actor.take("lock", "first").release)
    promote(new)
    front.switch(new.port)
    rival = fencedlock.RLock("x", client=connect(new.url))
    if operation == "keep":
        actor.do(lock.release, keep=60)
        assert rival.info().acquisition_id == "kept"
        return
    rival.acquire()
    if operation == "attach":
        actor.do(lock.attach, rival.detach())
        assert actor.do(lock.owned)
    else:
        assert not actor.do(lock.acquire, blocking=False)


def test_a_wait_on_a_new_connection_does_not_confirm_an_earlier_grant(
    own_server, follow, proxy, connect
):
    master = own_server()
    _, link = follow(master)
    front = proxy(master)
    with closing(Actor("task", connect(front.url))) as actor:
        assert actor.take("lock", "first")
        link.forget()
        front.rule = lambda request: HOLD if b"WAIT" in request else None
        acquiring = actor.begin(actor.make("RLock", "x").acquire, timeout=3)
        front.wait_for(lambda: front.held)
        front.rule = lambda request: None
        front.cut()
        with withheld():
            acquiring.result(60)


@pytest.mark.parametrize("lack", ["durable=false", "INFO", "WAIT", "-info", "-wait"])
def test_nothing_waits_without_the_setting_or_the_commands(lack, own_server, follow, actor_of):
    master = without(lack, own_server()) if lack == "WAIT" else own_server()
    replica = own_server()
    with replica.client() as raw:
        raw.replicaof("127.0.0.1", str(master.port))
        wait_for(lambda: raw.info()["master_link_status"] == "up", "the replica does not connect")
    url = user(master, lack) if lack.startswith("-") else master.url
    if lack == "INFO":  # as behind a proxy that knows few commands
        _, front = follow(master)
        front.rule = lambda request: b"-ERR unknown\r\n" if request == pack("INFO") else None
        url = front.url
    replica.freeze()
    actor = actor_of(f"{url}?{lack}" if "=" in lack else url)
    assert actor.do(actor.make("RLock", "x").acquire, blocking=False)


def test_a_client_object_takes_the_setting_as_an_argument(own_server, follow, connect):
    master = own_server()
    replica, _ = follow(master)
    replica.freeze()
    with master.client() as raw:
        with withheld():
            fencedlock.RLock("x", client=connect(raw)).acquire(timeout=0.3)
        assert fencedlock.RLock("y", client=connect(raw, durable=False)).acquire(False)


def test_a_failover_that_the_client_does_not_hear_loses_no_lock(own_server, actor_of):
    service = own_server("sentinel").service
    old = service.master
    wait_for_replicas(old, 2)
    wait_for(service.can_fail_over, "the sentinels do not see the replicas")
    holder = actor_of(service.url_for_new_user("+@all resetchannels"), ttl=600)
    names = []
    assert holder.take("lock", "first")
    service.fail_over()
    while service.master is old or len(names) < 10:
        names.append(f"job/{len(names)}")
        assert holder.take("lock", names[-1])
    rival = actor_of(service.wait_for_another(old).url)
    assert [name for name in names if not rival.client.inspect(name).locked] == []


def test_a_master_of_a_cluster_waits_for_its_replica(own_server, actor_of):
    cluster = own_server("cluster")
    master = master_of_slot(cluster)
    replica = own_server(cluster_enabled="yes")
    for node in (*cluster.nodes, replica):
        with node.node_client() as raw:
            raw.config_set("cluster-node-timeout", 600_000)
            raw.config_set("repl-diskless-sync", "no")
    replicate_in_cluster(replica, master)
    wait_for_replicas(master)
    actor = actor_of(cluster.url)
    actor.do(actor.take("lock", "x").release)
    replica.freeze()
    with withheld():
        actor.take("lock", "x", timeout=0.3)
    replica.thaw()
    assert actor.take("lock", "x")
