"""A short test of each topology. The release checks repeat it on each minor version of redis-py.

The servers are set up with plain commands, because the methods of redis-py differ between versions.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.sentinel

import fencedlock
from fencedlock._cli.main import main
from fencedlock.fencing.redis import RedisFence
from tests.support.actors import Actor
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer, free_port, start_server, wait_for
from tests.support.tls_servers import TLSServers

LOOPBACK = "127.0.0.1"


class Setups:
    """Starts the servers of a topology. Each method returns what a user passes to ``connect``."""

    def __init__(self, own_server: Callable[..., Any], folder: Path, stack: ExitStack) -> None:
        self._own_server = own_server
        self._folder = folder
        self._stack = stack
        self._tls = TLSServers(own_server, folder, stack)

    def single(self) -> list[Any]:
        server = self._own_server()
        clients = [server.client(), server.client(protocol=3, decode_responses=True)]
        return [server.url, f"unix://{server.socket}", *map(self._stack.enter_context, clients)]

    def tls(self) -> list[Any]:
        url = self._tls.redis().url
        unverified = f"{url.partition('?')[0]}?ssl_cert_reqs=none"
        return [url, unverified, self._stack.enter_context(redis.Redis.from_url(url))]

    def sentinel(self) -> list[Any]:
        port = self._start_sentinel(self._own_server())
        managers = [
            redis.sentinel.Sentinel([(LOOPBACK, port)], sentinel_kwargs=settings)
            for settings in ({}, {"protocol": 3, "decode_responses": True})
        ]
        masters = [manager.master_for("locks") for manager in managers]
        return [f"redis+sentinel://{LOOPBACK}:{port}/locks/0", *masters]

    def sentinel_with_tls(self) -> list[Any]:
        url = self._tls.sentinel().url
        return [url, f"{url.partition('?')[0]}?ssl_cert_reqs=none&sentinel_ssl_cert_reqs=none"]

    def cluster(self) -> list[Any]:
        server = self._own_server("cluster")
        return [server.url, self._stack.enter_context(server.client())]

    def quorum(self) -> list[Any]:
        return [self._own_server("quorum").url]

    def _start_sentinel(self, master: RedisServer) -> int:
        port = free_port()
        path = self._folder / "sentinel.conf"
        monitor = f"sentinel monitor locks {LOOPBACK} {master.port} 1"
        path.write_text(f"port {port}\nbind {LOOPBACK}\n{monitor}\n")
        process = start_server([master.binary, str(path), "--sentinel"], path.with_suffix(".log"))
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        with redis.Redis(port=port) as raw:
            wait_for(lambda: bool(raw.ping()), "the sentinel does not start")
        return port


@pytest.fixture
def setups(own_server: Callable[..., Any], tmp_path: Path) -> Iterator[Setups]:
    with ExitStack() as stack:
        yield Setups(own_server, tmp_path, stack)


def hand_off(holder: Actor, waiter: Actor, name: str) -> None:
    first = holder.make("FairLock", name)
    second = waiter.make("FairLock", name)
    assert holder.do(first.acquire, timeout=30)
    token = holder.get(first, "token")
    waiting = waiter.queue(name, second.acquire, timeout=50)
    holder.do(first.renew)
    holder.do(first.release)
    assert waiting.result(60)
    assert waiter.get(second, "token") > token
    waiter.do(second.release)


@pytest.mark.parametrize(
    "topology", ["single", "tls", "sentinel", "sentinel_with_tls", "cluster", "quorum"]
)
def test_threads_tasks_and_the_doctor_work(
    topology: str,
    setups: Setups,
    actor_of_kind: Callable[[str, Any], Actor],
    capsys: pytest.CaptureFixture[str],
) -> None:
    targets = getattr(setups, topology)()
    for number, target in enumerate(targets):
        thread = actor_of_kind("thread", target)
        task = actor_of_kind("task", target)
        hand_off(thread, task, f"to-task/{number}")
        hand_off(task, thread, f"to-thread/{number}")
    main(["doctor", "--url", targets[0]])
    lines = capsys.readouterr().out.splitlines()
    assert [line for line in lines if "after its release" in line], lines
    assert [line for line in lines if line.startswith(("error", "skipped"))] == []
    assert [line for line in lines if "can't be used" in line] == []


@pytest.fixture
def actor_of_kind(setups: Setups, connect: Connect) -> Iterator[Callable[[str, Any], Actor]]:
    """Makes threads and tasks, which end before the servers of ``setups`` do."""
    with ExitStack() as stack:

        def make(kind: str, target: Any) -> Actor:
            actor = Actor(kind, connect(target, ttl=120, socket_timeout=30))
            stack.callback(actor.close)
            return actor

        yield make


@pytest.mark.parametrize("kind", [None, "cluster"])
def test_the_fence_refuses_a_stale_token(kind: str | None, own_server: Callable[..., Any]) -> None:
    fence = RedisFence()
    with own_server(kind).client() as raw:
        fence.set(raw, fencedlock.FencingToken("x", 2), "{x}:value", "new")
        with pytest.raises(fencedlock.StaleTokenError):
            fence.set(raw, fencedlock.FencingToken("x", 1), "{x}:value", "old")
        assert raw.get("{x}:value") == b"new"


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("redis://nobody:wrong@{address}/0", "check the user name and the password"),
        ("redis://{address}/99", "no database with this number"),
        ("redis+cluster://{address}", "not a node of a Redis Cluster"),
        ("redis+sentinel://{address}/locks/0", "it is not a sentinel"),
    ],
)
def test_a_wrong_url_gets_advice(
    url: str, words: str, server: RedisServer, connect: Connect
) -> None:
    client = connect(url.format(address=f"{LOOPBACK}:{server.port}"), socket_timeout=30)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=words):
        fencedlock.Lock("x", client=client).acquire(timeout=30)
