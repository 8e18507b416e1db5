"""Redis error responses: transient errors are retried, and permanent errors raise at once."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import redis

import fencedlock
from fencedlock._backends.redis.transport.errors import Meaning, meaning_of
from fencedlock._base.handle import handle_of
from tests.support.fixture_types import Connect, NewContender, NewProxy
from tests.support.proxy import Proxy
from tests.support.servers import REDIS_KINDS, RedisServer, free_port
from tests.support.waiting import eventually

PASSES = {
    "LOADING": "LOADING Redis is loading the dataset in memory",
    "BUSY": (
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    ),
    "MASTERDOWN": (
        "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'."
    ),
    "CLUSTERDOWN": "CLUSTERDOWN Hash slot not served",
    "TRYAGAIN": "TRYAGAIN Multiple keys request during rehashing of slot",
    "NOREPLICAS": "NOREPLICAS Not enough good replicas to write.",
    "MISCONF": (
        "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist "
        "to disk."
    ),
    "READONLY": "READONLY You can't write against a read only replica.",
    "maxclients": "ERR max number of clients reached",
    "cluster down in a script": (
        "ERR Script attempted to execute a write command while the cluster is down and readonly"
    ),
    "key gone in a script": "ERR Script attempted to access a non local key in a cluster node",
}
STAYS = {
    "database": "ERR DB index is out of range",
    "MOVED": "MOVED 7798 127.0.0.1:42721",
    "ASK": "ASK 7798 127.0.0.1:42721",
    "CROSSSLOT": "CROSSSLOT Keys in request don't hash to the same slot",
    "NOAUTH": "NOAUTH Authentication required.",
    "WRONGPASS": "WRONGPASS invalid username-password pair or user is disabled.",
    "NOPERM": "NOPERM User locker has no permissions to run the 'evalsha' command",
    "NOPERM of keys": "NOPERM No permissions to access a key",
    "in a script": (
        "ERR ACL failure in script: User locker has no permissions to run the 'hset' command"
    ),
    "in a script of 6.2": (
        "ERR Error running script (call to f_1): The user executing the script can't run this "
        "command or subcommand"
    ),
    "DENIED": (
        "DENIED Redis is running in protected mode because protected mode is enabled and no "
        "password is set for the default user."
    ),
}
REFUSED = {
    "OOM": "OOM command not allowed when used memory > 'maxmemory'.",
    "WRONGTYPE": "WRONGTYPE Operation against a key holding the wrong kind of value",
    "unknown": "ERR unknown command 'EVALSHA', with args beginning with:",
}


def _in_script(words: str) -> list[str]:
    """Return the forms in which servers send this error message.

    These are the forms for a plain command, for a command in a script before Redis 7.0, and for a
    command in a script since Redis 7.0.
    """
    if words.startswith(
        (
            "ERR ",
            "MOVED",
            "ASK",
            "CROSSSLOT",
            "NOAUTH",
            "WRONGPASS",
            "DENIED",
            "LOADING",
            "BUSY",
            "CLUSTERDOWN",
            "TRYAGAIN",
        )
    ):
        return [words]  # commands in scripts do not get this error
    return [
        words,
        (
            "ERR Error running script (call to f_1b936e3fe509bcbc9cd0664897bbe8fd0cac101b): "
            f"@user_script:12: @user_script: 12: -{words}"
        ),
        f"{words} script: 1b936e3fe509bcbc9cd0664897bbe8fd0cac101b, on @user_script:12.",
    ]


@pytest.mark.parametrize("package", ["redis", "valkey"])
@pytest.mark.parametrize(
    ("words", "meaning"),
    [
        *(
            (words, Meaning.MOVED_AWAY if code == "READONLY" else Meaning.TRANSIENT)
            for code, said in PASSES.items()
            for words in _in_script(said)
        ),
        *((words, Meaning.MISCONFIGURED) for said in STAYS.values() for words in _in_script(said)),
        *((words, Meaning.REFUSED) for said in REFUSED.values() for words in _in_script(said)),
    ],
)
def test_errors_parsed_by_either_package_are_classified_correctly(
    package: str, words: str, meaning: Meaning
) -> None:
    parser = import_module(f"{package}._parsers.base").BaseParser
    assert meaning_of(parser.parse_error(words))[0] is meaning


def test_an_error_code_in_a_lock_name_does_not_affect_classification() -> None:
    words = (
        "ERR unknown command 'EVALSHA', with args beginning with: "
        "'f' '5' 'fencedlock:{READONLY }' 'fencedlock:{x -MOVED 1}'"
    )
    assert meaning_of(redis.ResponseError(words))[0] is Meaning.REFUSED


@pytest.mark.parametrize("product", ["Redis is running", "Running"])
def test_protected_mode_is_not_taken_for_a_wrong_password(product: str) -> None:
    words = f"DENIED {product} in protected mode because no password is set for the default user."
    assert "protected mode" in meaning_of(redis.ResponseError(words)).advice


@pytest.mark.parametrize("name", ["unauthenticated", "Authentication required", "x -READONLY y"])
def test_an_outage_is_recognized_whatever_the_address_is_called(
    name: str, own_server: Callable[..., Any], connect: Connect, short_folder: Path
) -> None:
    server = own_server()
    path = short_folder / name
    path.symlink_to(server.socket)
    client = connect(f"unix://{quote(str(path))}")
    client.ping()
    server.kill()
    with pytest.raises(fencedlock.BackendUnavailableError, match="did not respond"):
        client.ping()


def test_the_name_of_a_user_does_not_change_the_advice() -> None:
    words = "User unauthenticated has no permissions to run the 'evalsha' command"
    assert "lacks permissions" in meaning_of(redis.exceptions.NoPermissionError(words)).advice


@pytest.mark.parametrize(
    ("setting", "error"),
    [({"redis_connect_func": lambda: None}, "TypeError"), ({"client_name": [1]}, "DataError")],
)
def test_a_failed_call_of_the_client_package_does_not_blame_the_server(
    setting: dict[str, Any], error: str, server: RedisServer, connect: Connect
) -> None:
    client = connect(server.client(**setting))
    with pytest.raises(fencedlock.BackendError, match=f"redis-py.*{error}") as caught:
        client.ping()
    assert "Redis server" not in str(caught.value)


@pytest.fixture
def wire(server: RedisServer, proxy: NewProxy) -> Proxy:
    return proxy(server)


class _Says:
    """Responds to a number of script calls with an error, and forwards later calls."""

    def __init__(self, wire: Proxy, words: str, times: int) -> None:
        self.left = times
        self._wire = wire
        self._answer = f"-{words}\r\n".encode()
        wire.rule = self._rule

    def _rule(self, request: bytes) -> bytes | None:
        if self.left and self._wire.is_operation(request):
            self.left -= 1
            return self._answer
        return None


@pytest.mark.parametrize("words", PASSES.values(), ids=list(PASSES))
def test_a_transient_error_is_retried(
    words: str, connect: Connect, client: fencedlock.Client, wire: Proxy, name: str
) -> None:
    lock = fencedlock.RLock(name, client=connect(wire.url, ttl=3))
    for acquire in (lambda: lock.acquire(timeout=10), lock.acquire):
        saying = _Says(wire, words, 3)
        assert acquire()
        assert not saying.left
        assert client.inspect(name).token_number == int(lock.token)
        saying = _Says(wire, words, 3)
        assert lock.acquire()
        eventually(lambda: client.inspect(name).depth == 2)  # a renewal stores the depth
        assert not saying.left
        saying = _Says(wire, words, 4)
        lock.renew()
        assert not saying.left
        _Says(wire, words, 3)
        lock.release()
        eventually(lambda: client.inspect(name).depth == 1)
        saying = _Says(wire, words, 3)
        handle_of(lock).client._state.scheduler.add(handle_of(lock).own_hold(), 0.0)
        eventually(lambda saying=saying: not saying.left and lock.remaining() > 2.5)  # type: ignore[misc]
        _Says(wire, words, 1)
        lock.release()
        eventually(lambda: not client.inspect(name).locked)
        with pytest.raises(RuntimeError):
            lock.release()
    _Says(wire, words, 1000)
    expected = "temporarily unavailable|timed out|did not respond to earlier requests"
    if "READONLY" in words:
        # The same reply to a request in the background closes all connections, also the caller's.
        expected += "|did not respond"
    for call in (lambda: lock.acquire(False), lambda: lock.acquire(timeout=0.3)):
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError, match=expected):
            call()
        assert time.monotonic() - begun < 1.5
    wire.rule = lambda request: None


@pytest.mark.parametrize("words", [*STAYS.values(), *REFUSED.values()], ids=[*STAYS, *REFUSED])
def test_a_permanent_error_raises_at_once(
    words: str, connect: Connect, wire: Proxy, name: str
) -> None:
    lock = fencedlock.RLock(name, client=connect(wire.url, ttl=10))
    with lock:
        pass
    _Says(wire, words, 1000)
    kind = (
        fencedlock.BackendMisconfiguredError if words in STAYS.values() else fencedlock.BackendError
    )
    for call in (lambda: lock.acquire(timeout=10), lock.acquire, lambda: lock.acquire(False)):
        begun = time.monotonic()
        with pytest.raises(kind) as caught:
            call()
        assert not isinstance(caught.value, fencedlock.BackendUnavailableError)
        assert name in str(caught.value)
        assert time.monotonic() - begun < 1.5
        assert not lock._is_owned()
    wire.rule = lambda request: None
    with lock:
        assert lock.info().depth == 1


class _Situations:
    """Ways to make a real server temporarily unavailable, and to make it available again."""

    def __init__(self, kind: str, own_server: Callable[..., Any]) -> None:
        self._kind = kind
        self._own_server = own_server
        self.ends = contextlib.ExitStack()

    def _server(self, **settings: str) -> tuple[RedisServer, redis.Redis]:
        server = self._own_server(self._kind, **settings)
        return server, self.ends.enter_context(server.client())

    def read_only(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server()
        raw.replicaof("127.0.0.1", str(free_port()))
        return server, lambda: raw.replicaof("NO", "ONE")

    def master_down(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server(replica_serve_stale_data="no")
        raw.replicaof("127.0.0.1", str(free_port()))
        return server, lambda: raw.replicaof("NO", "ONE")

    def too_few_replicas(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server(min_replicas_to_write="1")
        if raw.info("server")["redis_version"].startswith("6."):
            pytest.skip("Redis 6 does not apply min-replicas-to-write to scripts")
        return server, lambda: raw.config_set("min-replicas-to-write", 0)

    def no_disk(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server()
        raw.config_set("save", "3600 1")
        (server.folder / "dump.rdb").mkdir()  # so that the server can't save its file there
        raw.bgsave()
        eventually(lambda: raw.info("persistence")["rdb_last_bgsave_status"] == "err")
        return server, lambda: raw.config_set("stop-writes-on-bgsave-error", "no")

    def too_many_clients(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server()
        raw.ping()
        eventually(lambda: len(raw.client_list()) == 1)
        raw.config_set("maxclients", 1)
        return server, lambda: raw.config_set("maxclients", 1000)

    def cluster_down(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server(cluster_enabled="yes")
        return server, lambda: raw.execute_command("CLUSTER", "ADDSLOTS", *range(16384))

    def busy(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server(lua_time_limit="10")
        other = self.ends.enter_context(server.client(socket_timeout=60))
        thread = threading.Thread(target=_outcome, args=(other.eval, "while true do end", 0))
        thread.start()
        self.ends.callback(thread.join)
        eventually(lambda: isinstance(_outcome(raw.ping), redis.ResponseError))

        def kill() -> None:
            eventually(lambda: _outcome(raw.script_kill) is True)

        return server, kill

    def loading(self) -> tuple[RedisServer, Callable[[], object]]:
        server, raw = self._server()
        # The server responds once for every 2 MB, and a handshake needs several responses.
        raw.mset({f"key {number}": os.urandom(50_000) for number in range(600)})
        raw.save()
        server.kill()
        server.settings["key-load-delay"] = "4000"  # in microseconds
        start = threading.Thread(target=server.start)
        start.start()

        def is_listening() -> bool:
            with socket.socket() as sock:
                return sock.connect_ex(("127.0.0.1", server.port)) == 0

        eventually(is_listening)
        return server, start.join


def _outcome(call: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of the call, or the Redis error that it raises."""
    try:
        return call(*arguments)
    except redis.RedisError as error:
        return error


SITUATIONS = [name for name in vars(_Situations) if not name.startswith("_")]


@pytest.mark.parametrize("server_kind", REDIS_KINDS)
@pytest.mark.parametrize("situation", SITUATIONS)
def test_acquire_waits_for_a_temporarily_unavailable_server(
    situation: str,
    server_kind: str,
    own_server: Callable[..., Any],
    connect: Connect,
    contender: NewContender,
) -> None:
    situations = _Situations(server_kind, own_server)
    with situations.ends:
        server, end = getattr(situations, situation)()
        scheme = "redis+cluster:" if situation == "cluster_down" else "redis:"
        client = connect(server.url.replace("redis:", scheme), ttl=10, outage_timeout=20)
        waiter = contender("thread", client)
        waiter.tell("acquire", "x")
        eventually(lambda: client._state.outage.since)
        assert not waiter.answered()
        end()
        assert waiter.answer() is True
        assert client.inspect("x").locked
        waiter.ask("release", "x")


def test_a_plain_url_for_a_cluster_node_suggests_the_cluster_scheme(
    own_server: Callable[..., Any], connect: Connect
) -> None:
    one, other = (own_server(cluster_enabled="yes") for _ in range(2))
    with one.client() as raw, other.client() as peer:
        raw.execute_command("CLUSTER", "ADDSLOTS", *range(8192))
        peer.execute_command("CLUSTER", "ADDSLOTS", *range(8192, 16384))
        raw.execute_command("CLUSTER", "MEET", "127.0.0.1", other.port)
        eventually(
            lambda: all(
                "state:ok" in str(node.execute_command("CLUSTER", "INFO")) for node in (raw, peer)
            ),
            60,
        )
        names = {
            raw.execute_command("CLUSTER", "KEYSLOT", f"n{number}") < 8192: f"n{number}"
            for number in range(50)
        }
    client = connect(one.url, ttl=5)
    begun = time.monotonic()
    for name in names.values():
        with pytest.raises(fencedlock.BackendMisconfiguredError, match=r"use redis\+cluster://"):
            fencedlock.FairLock(name, client=client).acquire()
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="a Redis Cluster"):
        fencedlock.RLock("x", client=connect(f"redis://127.0.0.1:{one.port}/1")).acquire()
    assert time.monotonic() - begun < 2
