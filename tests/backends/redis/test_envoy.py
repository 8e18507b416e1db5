"""A server behind Envoy's Redis filter is refused. The proxy replays a response of Envoy 1.40."""

import asyncio

import pytest
import redis

import fencedlock
import fencedlock.asyncio
from fencedlock import BackendMisconfiguredError
from fencedlock._cli.main import main
from tests.support.fixture_types import Connect, NewProxy, NewRedis
from tests.support.proxy import Proxy
from tests.support.servers import RedisServer

REFUSAL = "TIME is malformed.*Envoy.*plain TCP"


def like_envoy(link: Proxy) -> Proxy:
    """The second item has all microseconds since 1970, and not those of the current second."""
    response = b"*2\r\n$10\r\n1798734583\r\n$16\r\n1798734583035952\r\n"
    link.rule = lambda request: response if request == b"*1\r\n$4\r\nTIME\r\n" else None
    return link


def acquire(way: str, client: fencedlock.Client, name: str) -> None:
    async def in_task() -> None:
        async with fencedlock.asyncio.Lock(name, client=client):
            pass

    if way == "task":
        asyncio.run(in_task())
    else:
        with fencedlock.Lock(name, client=client):
            pass


@pytest.mark.parametrize("way", ["thread", "task"])
@pytest.mark.parametrize("target", ["url", "client"])
def test_no_lock_is_requested_through_envoy(
    way: str, target: str, server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    link = like_envoy(proxy(server))
    client = connect(link.url if target == "url" else redis.Redis(port=link.port))
    for _ in range(2):
        with pytest.raises(BackendMisconfiguredError, match=REFUSAL):
            acquire(way, client, name)
    client.close()
    assert not [request for request in link.requests if link.is_operation(request)]


def test_envoy_is_refused_after_a_reconnection(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    link = proxy(server)
    client = connect(link.url)
    # A lock would start the heartbeat and a second connection, whose handshake can outlast the cut.
    client.ping()
    like_envoy(link).cut()
    with pytest.raises(BackendMisconfiguredError, match=REFUSAL):
        acquire("thread", client, name)


def test_envoy_is_refused_after_a_reconnection_of_an_event_loop(
    server: RedisServer, proxy: NewProxy, connect: Connect, name: str
) -> None:
    link = proxy(server)
    lock = fencedlock.asyncio.Lock(name, client=connect(link.url))

    async def use() -> None:
        async with lock:
            pass
        like_envoy(link).cut()
        with pytest.raises(BackendMisconfiguredError, match=REFUSAL):
            await lock.acquire()

    asyncio.run(use())


def test_a_quorum_does_not_count_a_server_behind_envoy(
    own_server: NewRedis, proxy: NewProxy, connect: Connect, capsys: pytest.CaptureFixture[str]
) -> None:
    links = [proxy(own_server()) for _ in range(3)]
    hosts = ",".join(f"127.0.0.1:{link.port}" for link in links)
    url = f"redis+quorum://{hosts}?quarantine=0"
    like_envoy(links[0])
    acquire("thread", connect(url), "x")
    assert not [request for request in links[0].requests if Proxy.is_operation(request)]
    assert main(["doctor", "--url", url]) == 1
    (error,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("error"))
    assert "Envoy" in error
    assert "Lua" not in error
    like_envoy(links[1])
    with pytest.raises(BackendMisconfiguredError, match=REFUSAL):
        acquire("thread", connect(url), "x")


def test_the_doctor_names_envoy(
    server: RedisServer, proxy: NewProxy, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["doctor", "--url", like_envoy(proxy(server)).url]) == 2
    assert "Envoy" in capsys.readouterr().err
