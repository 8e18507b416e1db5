"""A release or a withdrawal takes effect without a response, even if its script is not loaded."""

import asyncio

import pytest

import fencedlock
import fencedlock.asyncio
from tests.backends.redis.redis_helpers import master_of_slot, url_of
from tests.support.proxy import HOLD
from tests.support.waiting import eventually

CLASSES = {"Lock": (), "Semaphore": (1,)}


def count_missing(server):
    with server.node_client() as raw:
        return raw.info("errorstats").get("errorstat_NOSCRIPT", {"count": 0})["count"]


@pytest.mark.parametrize("cls", CLASSES)
def test_a_cancelled_acquisition_is_withdrawn_while_no_response_arrives(
    cls, own_server, proxy, connect
):
    server = own_server()
    link = proxy(server)
    near = connect(server.url)
    lock = getattr(fencedlock.asyncio, cls)("x", *CLASSES[cls], client=connect(link.url, ttl=600))

    async def cancel():
        async with lock:
            pass
        link.reply_rule = lambda reply: HOLD
        acquiring = asyncio.ensure_future(lock.acquire())
        await asyncio.to_thread(eventually, lambda: near.inspect("x").locked)
        acquiring.cancel()
        await asyncio.to_thread(eventually, lambda: not near.inspect("x").locked, 20)
        link.reply_rule = lambda reply: None
        link.cut()

    asyncio.run(cancel())


@pytest.mark.parametrize("count", [1, 3], ids=["single", "quorum"])
def test_a_lock_is_released_while_no_response_arrives(count, own_server, proxy, connect, actor_of):
    servers = [own_server() for _ in range(count)]
    links = [proxy(server) for server in servers]
    near = connect(url_of(servers) if count > 1 else servers[0].url)
    actor = actor_of(url_of(links) if count > 1 else links[0].url, ttl=600)
    lock = actor.make("Lock", "x")
    assert actor.do(lock.acquire)
    for link in links:
        link.rule = lambda request, link=link: hold_replies_from_release(link, request)
    releasing = actor.begin(lock.release)
    eventually(lambda: not near.inspect("x").locked, 20)
    for link in links:
        link.rule = link.reply_rule = lambda _: None
        link.deliver_replies()
    releasing.result(60)


def hold_replies_from_release(link, request):
    if link.is_call(request, "release"):
        link.reply_rule = lambda reply: HOLD


@pytest.mark.parametrize("end", ["release", "withdrawal", "forced release"])
@pytest.mark.parametrize("kind", [None, "cluster"])
def test_the_first_call_that_ends_a_claim_needs_no_second_round_trip(
    kind, end, own_server, connect, actor_of
):
    servers = own_server(kind)
    server = master_of_slot(servers) if kind else servers
    actor = actor_of(servers.url, ttl=600)
    lock = actor.make("Lock", "x")
    assert actor.do(lock.acquire)
    token = actor.get(lock, "token")
    actor.client.inspect("x")
    before = count_missing(server)
    if end == "release":
        actor.do(lock.release)
    elif end == "withdrawal":
        assert actor.do(actor.make("Lock", "x").acquire, timeout=0.1) is False
        eventually(lambda: not actor.client.inspect("x").waiters)
    else:
        assert actor.client._state.backend.bind_lock("x").force_release(int(token), 60)
    assert count_missing(server) == before


def test_the_text_of_a_script_is_sent_again_only_after_a_failure(own_server, proxy, connect):
    server = own_server()
    link = proxy(server)
    client = connect(link.url)

    def count_texts_of_releases():
        link.requests.clear()
        for _ in range(3):
            with fencedlock.Lock("x", client=client):
                pass
        releases = [request for request in link.requests if link.is_call(request, "release")]
        return len([request for request in releases if b"EVALSHA" not in request])

    assert count_texts_of_releases() == 1
    assert count_texts_of_releases() == 0
    link.cut()
    assert count_texts_of_releases() == 1
