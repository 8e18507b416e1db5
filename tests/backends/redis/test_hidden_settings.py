"""What a server does not show counts as unsafe, and a healthy server causes no refusal."""

import re

import pytest
import redis

import fencedlock
from fencedlock._backends.redis.durability.info import Info
from fencedlock.fencing.redis import RedisFence
from tests.backends.redis.redis_helpers import KEY, restart, user
from tests.support.servers import KEEPS_DATA, REDIS_KINDS, wait_for_replicas
from tests.support.waiting import eventually

KINDS = pytest.mark.parametrize("kind", REDIS_KINDS)


@pytest.fixture
def showing(proxy):
    """Returns the URL of a server whose replies have a text in place of a pattern."""

    def make(server, pattern, text):
        front = proxy(server)

        def rewrite(reply):
            # The length of a reply stays as it is.
            changed = re.sub(pattern, lambda found: text.ljust(len(found[0]), b"\n"), reply)
            return None if changed == reply else changed

        front.reply_rule = rewrite
        return front.url

    return make


@KINDS
@pytest.mark.parametrize("hidden", ["INFO", "maxmemory"])
def test_a_held_lock_has_no_ttl_unless_eviction_is_ruled_out(
    kind, hidden, own_server, showing, connect
):
    server = own_server(kind, maxmemory_policy="volatile-lru")
    url = user(server, "-info") if hidden == "INFO" else showing(server, rb"maxmemory:0", b"")
    with server.client() as raw:
        with fencedlock.RLock("x", client=connect(server.url)):
            assert raw.ttl(KEY) > 0
        with fencedlock.RLock("x", client=connect(url)):
            assert raw.ttl(KEY) == -1
        assert raw.ttl(KEY) > 0


@KINDS
def test_a_policy_with_an_unknown_name_is_refused(kind, own_server, showing, connect):
    server = own_server(kind, maxmemory="8mb")
    url = showing(server, rb"policy:noeviction", b"policy:eviction")
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="policy is eviction"):
        fencedlock.RLock("x", client=connect(url)).acquire()


@KINDS
@pytest.mark.parametrize("hidden", ["INFO", "offset"])
def test_a_grant_waits_for_a_replica_that_is_not_shown(kind, hidden, own_server, showing, actor_of):
    master, replica = own_server(kind, repl_diskless_sync="no"), own_server(kind)
    with replica.client() as raw:
        raw.replicaof("127.0.0.1", str(master.port))
    wait_for_replicas(master)
    placeholder = rb",offset=\d+,lag=\d+", b",offset=0,lag=0"
    actor = actor_of(user(master, "-info") if hidden == "INFO" else showing(master, *placeholder))
    assert actor.take("lock", "first")
    replica.freeze()
    with pytest.raises(fencedlock.BackendUnavailableError, match="has not confirmed the grant"):
        actor.take("lock", "x", timeout=0.3)


@KINDS
def test_a_holder_without_info_reclaims_its_lock(kind, own_server, connect, caplog):
    server = own_server(kind)
    server.kill()
    (server.folder / "users.conf").write_text("user limited on >secret ~* &* +@all -info\n")
    server.settings["include"] = str(server.folder / "users.conf")
    server.start()
    url = server.url.replace("//", "//limited:secret@")
    with fencedlock.RLock("x", client=connect(url, ttl=600)):
        restart(server)
        eventually(lambda: "was reclaimed" in caplog.text)


@KINDS
def test_the_token_of_a_fence_expires_only_where_it_cannot_be_evicted(kind, own_server):
    server, fence = own_server(kind, maxmemory_policy="volatile-lru"), RedisFence()

    def ttl_after_write(client, number):
        fence.set(client, fencedlock.FencingToken("x", number), "data", "value")
        return client.ttl(fence.key("x"))

    with server.client() as raw, redis.Redis.from_url(user(server, "-info")) as blind:
        assert ttl_after_write(raw, 1) > 0
        assert ttl_after_write(blind, 2) == -1
        assert ttl_after_write(raw, 3) > 0
        raw.config_set("maxmemory", "8mb")
        assert ttl_after_write(raw, 4) == -1
        raw.config_set("maxmemory-policy", "allkeys-lru")
        with pytest.raises(fencedlock.BackendMisconfiguredError, match="is allkeys-lru: set"):
            ttl_after_write(raw, 5)


def test_a_clock_from_before_the_start_gives_no_uptime():
    info = Info(b"uptime_in_seconds:-3600\r\nserver_time_usec:1700000000000000\r\n")
    assert (info.uptime_seconds, info.started_us) == (None, 0)


@KINDS
def test_a_server_that_loads_its_log_causes_no_pause(kind, own_server, proxy, connect, caplog):
    server = own_server(kind, **KEEPS_DATA)
    front = proxy(server)
    lock = fencedlock.RLock("x", client=connect(front.url, ttl=600))
    with lock:
        restart(server)
    loading = [b"loading:1", b"aof_enabled:0"]

    def rewrite(reply):
        for field in list(loading):
            if field[:-1] in reply:
                loading.remove(field)
                reply = re.sub(rb"\n%b\d" % field[:-1], b"\n" + field, reply)
        return reply

    front.reply_rule = rewrite
    restart(server)
    assert lock.acquire(timeout=30)
    assert not loading
    assert "has restarted" not in caplog.text


@KINDS
def test_locks_are_listed_without_a_script_that_has_no_keys(kind, own_server, proxy, connect):
    front = proxy(own_server(kind))
    keyless = re.compile(rb"EVALSHA\r\n\$40\r\n\w+\r\n\$1\r\n0\r\n")
    front.rule = lambda request: b"-ERR needs a key\r\n" if keyless.search(request) else None
    client = connect(front.url)
    with fencedlock.RLock("x", client=client):
        assert [info.name for info in client.locks()] == ["x"]
