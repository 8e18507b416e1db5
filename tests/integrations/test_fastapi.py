"""Code under ``fenced()`` gets the request's token, and never waits for its own request."""

import asyncio
import contextvars
import functools
from concurrent.futures import ThreadPoolExecutor

import fastapi
import httpx
import pytest
from fastapi.concurrency import run_in_threadpool

import fencedlock
import fencedlock.asyncio
from fencedlock.contrib.fastapi import fenced
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.covered_work import run  # noqa: F401
from tests.support.waiting import eventually, is_free

# ruff: noqa: F811 - the fixtures are imported


async def post(endpoint):
    router = fastapi.APIRouter()
    router.post("/")(endpoint)
    app = fastapi.FastAPI()
    app.include_router(router, prefix="/orders")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        return (await http.post("http://shop/orders/")).json()


def has_waiter(client, name):
    return eventually(lambda: client.inspect(name).waiters)


def test_an_async_endpoint_reenters(run, client, name):
    @fencedlock.exclusive(name, client=client)
    async def ship():
        return fencedlock.assert_held(name)

    lock = fenced(name, client=client)

    async def endpoint(token=lock):
        return await ship() == token

    assert run(post(endpoint)) is True
    assert is_free(client, name)


@pytest.mark.parametrize("kind", [fencedlock.RLock, fencedlock.Lock])
def test_a_def_endpoint_gets_the_token_and_is_told_not_to_wait(kind, run, client, name):
    lock = fenced(name, client=client)

    def endpoint(token=lock):
        assert fencedlock.assert_held(name) == token
        assert not kind(name, client=client).acquire(timeout=0.01)
        kind(name, client=client).acquire()

    with pytest.raises(fencedlock.WouldDeadlockError, match=r"get it from assert_held\(\)"):
        run(post(endpoint))
    eventually(lambda: is_free(client, name))


@pytest.mark.parametrize("shape", ["def", "async def", "decorated async def"])
def test_background_work_waits_for_its_turn(shape, run, client, name):
    ship = fencedlock.exclusive(name, client=client)(lambda: fencedlock.assert_held(name))
    lock = fenced(name, client=client)
    started = []

    def blocking(token=lock):
        started.append(pool.submit(contextvars.copy_context().run, ship))
        return has_waiter(client, name) and int(token)

    async def awaiting(token=lock):
        started.append(asyncio.create_task(run_in_threadpool(ship)))
        return await asyncio.to_thread(has_waiter, client, name) and int(token)

    @functools.wraps(awaiting)
    def decorated(**arguments):
        return awaiting(**arguments)

    async def main():
        endpoint = {"def": blocking, "async def": awaiting, "decorated async def": decorated}[shape]
        token = await post(endpoint)
        assert int(await asyncio.wrap_future(started[0])) > token

    with ThreadPoolExecutor(1) as pool:
        run(main())


def test_an_anyio_that_does_not_wait_for_its_thread_is_refused(monkeypatch):
    monkeypatch.delattr("anyio.lowlevel.EventLoopToken.try_run_sync_soon")
    with pytest.raises(fencedlock.ConfigurationError, match=r"pip install 'anyio>=4\.17'"):
        fenced("orders")


@pytest.mark.parametrize(("given", "shown"), [(None, "/orders/{number}"), ("paying", "paying")])
def test_the_default_label_is_the_pattern_of_the_route(given, shown, client):
    router = fastapi.APIRouter(dependencies=[fenced("route", client=client, label=given)])
    router.get("/{number}")(lambda number: client.inspect("route").label)
    app = fastapi.FastAPI()
    app.include_router(router, prefix="/orders")

    async def get():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
            return (await http.get("http://shop/orders/7")).json()

    assert asyncio.run(get()) == shown


def test_the_reason_for_503_is_logged_once_for_each_outage(new_server, connect, caplog):
    server = new_server()
    lock = fenced("x", client=connect(server.url), timeout=0)

    def is_served():
        return asyncio.run(post(lambda token=lock: "served")) == "served"

    for outages in (1, 2):
        eventually(is_served)
        server.kill()
        assert [is_served(), is_served()] == [False, False]
        reasons = [text for text in caplog.messages if "responds with 503" in text]
        assert len(reasons) == outages
        assert str(server.port) in reasons[-1]
        server.start()
