"""A stream that an endpoint yields or returns holds the lock of ``fenced()`` until it is closed."""

import asyncio
import functools
import gc
import inspect
import io
import sqlite3
from contextlib import closing, suppress

import fastapi
import pytest
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from fastapi.sse import EventSourceResponse

import fencedlock
import fencedlock.asyncio
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.sqlite import SQLiteFence
from fencedlock.testing import lose
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.waiting import collect_garbage, eventually, is_free

RESPONSES = {
    "lines": {},
    "events": {"response_class": EventSourceResponse},
    "raw": {"response_class": StreamingResponse},
}


async def serve_one(app, spec, *, hangs_up=False):
    """Serve one request. Before version 2.4 of ASGI, Starlette streams in a child task."""
    has_left = asyncio.Event()
    sent = []

    async def receive():
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if has_left.is_set() and spec == "2.4":
            raise OSError
        sent.append(message)
        if hangs_up and message.get("body"):
            has_left.set()
        await asyncio.sleep(0)

    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    await app(scope | {"asgi": {"spec_version": spec}}, receive, send)
    return sent


def returning(generator_function):
    """Return an endpoint with the same parameters, which returns the stream."""

    def endpoint(**arguments):
        return StreamingResponse(generator_function(**arguments))

    endpoint.__signature__ = inspect.signature(generator_function)
    return endpoint


@pytest.fixture(params=["2.3", "2.4"])
def spec(request):
    return request.param


@pytest.fixture(params=[*RESPONSES, "returned"])
def serve(request, spec):
    """Serves one request to an endpoint that yields, or to one that returns the same stream."""

    def serve(endpoint, *, hangs_up=False):
        app = fastapi.FastAPI()
        if request.param == "returned":
            app.get("/")(returning(endpoint))
        else:
            app.get("/", **RESPONSES[request.param])(endpoint)
        return asyncio.run(serve_one(app, spec, hangs_up=hangs_up))

    return serve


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
        if not later.tasks:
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


@pytest.mark.parametrize("shape", ["async def", "def"])
def test_cleanup_after_a_hang_up_runs_under_the_lock(shape, serve, client, name):
    lock = fenced(name, client=client)
    was_held = []

    def blocking(token=lock):
        try:
            while True:
                yield "word"
        finally:
            was_held.append(client.inspect(name).locked and fencedlock.assert_held(name) == token)

    async def awaiting(token=lock):
        with closing(blocking(token)) as words:
            for word in words:
                yield word

    gc.disable()
    try:
        with suppress(Exception):  # Starlette raises ClientDisconnect for some of these.
            serve(awaiting if shape == "async def" else blocking, hangs_up=True)
    finally:
        gc.enable()
    assert was_held == [True]
    eventually(lambda: is_free(client, name))


def app_of(endpoint):
    app = fastapi.FastAPI()
    app.add_middleware(LockErrorMiddleware)
    app.get("/")(endpoint)
    return app


@pytest.mark.parametrize("content", ["json", "list", "buffer"])
def test_a_complete_response_is_sent_after_the_release(content, client, name):
    """This fails if FastAPI renames the variable from which ``fenced()`` gets the response."""
    lock = fenced(name, client=client)
    was_locked = []
    responses = {
        "json": {"word": 1},
        "list": StreamingResponse(["word"]),
        "buffer": StreamingResponse(io.BytesIO(b"word")),
    }
    app = app_of(lambda token=lock: responses[content])

    async def watching(scope, receive, send):
        async def watch(message):
            was_locked.append(client.inspect(name).locked)
            await send(message)

        await app(scope, receive, watch)

    asyncio.run(serve_one(watching, "2.4"))
    assert set(was_locked) == {False}


def test_an_unknown_response_keeps_the_lock_to_its_end(client, name, monkeypatch):
    module = "fencedlock.contrib._fastapi_streams"
    monkeypatch.setattr(f"{module}._response_about_to_be_sent", lambda: None)
    lock = fenced(name, client=client)

    def endpoint(token=lock):
        return StreamingResponse(str(client.inspect(name).locked) for _ in range(1))

    assert asyncio.run(serve_one(app_of(endpoint), "2.4"))[1]["body"] == b"True"
    assert is_free(client, name)


def test_events_that_have_begun_keep_the_lock_if_a_dependency_fails(spec, client, name):
    """FastAPI starts the task for server-sent events before it ends such a dependency."""
    lock = fenced(name, client=client)
    has_begun = asyncio.Event()
    was_held = []

    async def failing(_token=lock):
        yield
        await has_begun.wait()
        raise ZeroDivisionError

    dependency = fastapi.Depends(failing, scope="function")

    async def endpoint(_failing=dependency):
        try:
            has_begun.set()
            await asyncio.Event().wait()
            yield "word"
        finally:
            was_held.append(client.inspect(name).locked)

    app = fastapi.FastAPI()
    app.get("/", response_class=EventSourceResponse)(endpoint)
    with pytest.RaisesGroup(ZeroDivisionError, allow_unwrapped=True):
        asyncio.run(serve_one(app, spec))
    assert was_held == [True]
    assert is_free(client, name)


def test_a_lock_that_is_already_lost_gives_409_and_no_stream(spec, client, name):
    lock = fenced(name, client=client)

    def endpoint(token=lock):
        lose(name)
        return StreamingResponse(pytest.fail("the stream has run") for _ in range(1))

    assert asyncio.run(serve_one(app_of(endpoint), spec))[0]["status"] == 409


def test_the_background_tasks_of_a_returned_stream_find_their_dependencies_open(spec, client, name):
    lock = fenced(name, client=client)
    events = []

    def resource():
        yield
        events.append("closed")

    later_dependency = fastapi.Depends(resource)

    def endpoint(later: fastapi.BackgroundTasks, token=lock, _resource=later_dependency):
        later.add_task(lambda: events.append(f"task, locked: {client.inspect(name).locked}"))
        return StreamingResponse(word for word in ["word"])

    asyncio.run(serve_one(app_of(endpoint), spec))
    assert events == ["task, locked: False", "closed"]


def test_a_loss_after_the_streams_commit_does_not_cancel_its_background_tasks(spec, client, name):
    lock = fenced(name, client=client)
    fence = SQLiteFence()
    receipts = []

    def endpoint(later: fastapi.BackgroundTasks, token=lock):
        with closing(sqlite3.connect(":memory:", autocommit=True)) as db:
            fence.create(db)
            with fence.transaction(db, token):
                later.add_task(receipts.append, "sent")
        lose(name)
        yield "paid"

    asyncio.run(serve_one(app_of(endpoint), spec))
    assert receipts == ["sent"]


def test_max_hold_frees_the_lock_of_a_stream_that_nobody_reads(server, connect, name):
    client = connect(server.url)
    lock = fenced(name, client=client, max_hold=1)

    async def endpoint(token=lock):
        yield "word"

    async def reading_nothing(scope, receive, _send):
        async def wait(_message):
            await asyncio.to_thread(eventually, lambda: not client.inspect(name).locked)

        await app_of(endpoint)(scope, receive, wait)

    with pytest.raises(fencedlock.LockLostError, match="max_hold"):
        asyncio.run(serve_one(reading_nothing, "2.4"))
    with pytest.raises(fencedlock.ConfigurationError, match="max_hold"):
        fenced(name, max_hold=-1)
