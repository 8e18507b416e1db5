"""An endpoint that yields holds the lock of ``fenced()`` until its response has ended."""

import asyncio
import functools
import gc
from contextlib import suppress

import fastapi
import pytest
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from fastapi.sse import EventSourceResponse

import fencedlock
import fencedlock.asyncio
from fencedlock.contrib.fastapi import fenced
from tests.contract.test_covered_code import client  # noqa: F401
from tests.support.waiting import collect_garbage, eventually, is_free

# ruff: noqa: F811 - the fixture is imported

RESPONSES = {
    "lines": {},
    "events": {"response_class": EventSourceResponse},
    "raw": {"response_class": StreamingResponse},
}


@pytest.fixture(params=[f"{kind} {spec}" for kind in RESPONSES for spec in ("2.3", "2.4")])
def serve(request):
    """Serves one request. Before version 2.4 of ASGI, Starlette streams in a child task."""
    kind, spec = request.param.split()

    async def serve(endpoint, *, hangs_up):
        app = fastapi.FastAPI()
        app.get("/", **RESPONSES[kind])(endpoint)
        has_left = asyncio.Event()

        async def receive():
            await has_left.wait()
            return {"type": "http.disconnect"}

        async def send(message):
            if has_left.is_set() and spec == "2.4":
                raise OSError
            if hangs_up and message.get("body"):
                has_left.set()

        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
        await app(scope | {"asgi": {"spec_version": spec}}, receive, send)

    return lambda endpoint, hangs_up=False: asyncio.run(serve(endpoint, hangs_up=hangs_up))


@pytest.fixture(params=["async def", "def", "decorated", "partial"])
def endpoint_of(request, client, name):
    """Makes an endpoint that calls ``step`` with its token and background tasks for each item."""
    lock = fenced(name, client=client)

    def make(step, items=3):
        async def awaiting(later: fastapi.BackgroundTasks, token=lock):
            for _ in range(items):
                step(token, later)
                yield "word"

        def blocking(later: fastapi.BackgroundTasks, token=lock):
            for _ in range(items):
                step(token, later)
                yield "word"

        @functools.wraps(awaiting)
        def decorated(**arguments):
            return awaiting(**arguments)

        shapes = {"async def": awaiting, "def": blocking, "decorated": decorated}
        return shapes.get(request.param, functools.partial(decorated))

    return make


def test_each_step_runs_under_the_lock(serve, endpoint_of, client, name):
    seen = []
    serve(endpoint_of(lambda token, _: seen.append(fencedlock.assert_held(name) == token)))
    assert seen == [True] * 3
    assert is_free(client, name)


def test_an_error_releases_the_lock(serve, endpoint_of, client, name):
    with pytest.RaisesGroup(ZeroDivisionError, allow_unwrapped=True, flatten_subgroups=True):
        serve(endpoint_of(lambda *_: 1 / 0))
    eventually(lambda: is_free(client, name))


def test_no_step_runs_without_the_lock_after_a_hang_up(serve, endpoint_of, client, name):
    was_held = []

    def step(_token, later):
        was_held.append(client.inspect(name).locked)
        if not later.tasks[1:]:
            later.add_task(asyncio.sleep, 0.02)

    with suppress(Exception):  # Starlette raises ClientDisconnect for some of these.
        serve(endpoint_of(step, items=10**9), hangs_up=True)
    assert set(was_held) == {True}
    eventually(lambda: is_free(client, name))


def test_background_tasks_run_after_the_release(serve, endpoint_of, client, name):
    tokens = []
    job = fencedlock.exclusive(name, client=client)(
        lambda: tokens.append(fencedlock.assert_held(name))
    )
    serve(endpoint_of(lambda token, later: (tokens.append(token), later.add_task(job)), items=1))
    assert tokens[0] < tokens[1]


def test_background_tasks_run_after_the_release_of_two_locks(serve, client, name):
    held = []

    first, second = (fenced(f"{name}/{each}", client=client) for each in "ab")

    async def endpoint(later: fastapi.BackgroundTasks, a=first, b=second):
        later.add_task(lambda: held.append(list(client.locks())))
        yield "word"

    serve(endpoint)
    assert held == [[]]


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("shape", ["async def", "def"])
def test_the_endpoint_never_waits_for_itself(shape, timeout, serve, client, name):
    lock = fenced(name, client=client)
    outcomes = []

    async def awaiting(token=lock):
        try:
            async with fencedlock.asyncio.RLock(name, client=client).within(timeout) as inner:
                outcomes.append(inner == token)
        except fencedlock.WouldDeadlockError:
            outcomes.append(True)
        yield "word"

    def blocking(token=lock):
        with pytest.raises(fencedlock.WouldDeadlockError, match=r"fenced\(\) holds it"):
            with fencedlock.RLock(name, client=client).within(timeout):
                pass
        outcomes.append(True)
        yield "word"

    serve(awaiting if shape == "async def" else blocking)
    assert outcomes == [True]


def test_a_helper_in_a_worker_thread_does_not_wait_for_its_endpoint(serve, client, name):
    refusals = []

    async def endpoint(_token=fenced(name, client=client)):  # noqa: B008
        lock = fencedlock.RLock(name, client=client)
        with pytest.raises(fencedlock.WouldDeadlockError) as caught:
            await run_in_threadpool(lock.acquire, timeout=5)
        refusals.append(caught.value.lock)
        yield "word"

    serve(endpoint)
    assert refusals == [name]


def test_a_task_that_the_endpoint_starts_waits_for_its_turn(serve, client, name):
    lock = fenced(name, client=client)
    waiters = []

    async def endpoint(token=lock):
        task = asyncio.create_task(fencedlock.asyncio.Lock(name, client=client).acquire())
        waiters.extend(await asyncio.to_thread(eventually, lambda: client.inspect(name).waiters))
        task.cancel()
        yield "word"

    serve(endpoint)
    assert len(waiters) == 1


@pytest.mark.parametrize("shape", ["async def", "def"])
@pytest.mark.parametrize("collects_in", ["task", "thread"])
def test_cleanup_after_a_hang_up_never_gets_a_later_token(shape, collects_in, serve, client, name):
    lock = fenced(name, client=client)
    of_cleanup, of_successor = [], []

    def clean_up():
        try:
            of_cleanup.append(fencedlock.assert_held(name))
        except fencedlock.NotOwnedError:
            of_cleanup.append(None)

    async def awaiting(token=lock):
        try:
            while True:
                yield "word"
        finally:
            clean_up()

    def blocking(token=lock):
        try:
            while True:
                yield "word"
        finally:
            clean_up()

    async def successor(token=lock):
        if collects_in == "task":
            collect_garbage()
        else:
            await run_in_threadpool(collect_garbage)
        of_successor.append(fencedlock.assert_held(name))
        yield "word"

    gc.disable()
    try:
        with suppress(Exception):  # Starlette raises ClientDisconnect for some of these.
            serve(awaiting if shape == "async def" else blocking, hangs_up=True)
        serve(successor)
    finally:
        gc.enable()
    assert len(of_cleanup) == len(of_successor) == 1
    assert of_cleanup != of_successor
