"""A finalizer gets no token from the task that the garbage collector happens to interrupt."""

import asyncio
import gc
import subprocess
import sys
from functools import partial

import pytest

import fencedlock
import fencedlock.asyncio
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.waiting import collect_garbage, eventually


def in_finalizer(function):
    """Return what the function returns to a finalizer, or None after a NotOwnedError."""
    results = []

    class Cycle:
        def __del__(self):
            try:
                results.append(function())
            except fencedlock.NotOwnedError:
                results.append(None)

    garbage = Cycle()
    garbage.itself = garbage
    del garbage
    collect_garbage()
    eventually(lambda: results)  # Another thread may have found the cycle first.
    return results[0]


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("by_name", [False, True])
def test_a_finalizer_gets_no_token_from_a_task(in_thread, by_name, client, name):
    lock = fencedlock.asyncio.RLock(name, client=client)

    def ask():
        return fencedlock.assert_held(name) if by_name else lock.token

    def work():
        return ask(), in_finalizer(ask), ask()

    async def main():
        async with lock as token:
            assert (await asyncio.to_thread(work) if in_thread else work()) == (token, None, token)

    asyncio.run(main())


def test_a_finalizer_gets_the_token_of_a_lock_object_that_it_was_handed(client, name):
    lock = fencedlock.asyncio.Lock(name, client=client)

    async def main():
        async with lock as token:
            assert in_finalizer(lambda: lock.token) == token

    asyncio.run(main())


def test_a_finalizer_gets_the_token_of_its_own_task(client, name):
    lock = fencedlock.asyncio.RLock(name, client=client)

    async def clean_up():
        async with lock as token:
            return fencedlock.assert_held(name) == lock.token == token

    assert in_finalizer(lambda: asyncio.run(clean_up()))


@pytest.mark.parametrize("decorator", [fencedlock.exclusive, partial(fencedlock.limited, value=1)])
def test_a_finalizer_that_reenters_a_lock_gets_its_token(decorator, client, name):
    locked = decorator(name, client=client)
    inner = locked(lambda: fencedlock.assert_held(name))

    @locked
    async def main():
        assert in_finalizer(inner) == fencedlock.assert_held(name)
        assert in_finalizer(lambda: fencedlock.assert_held(name)) is None

    asyncio.run(main())


def test_a_finalizer_that_reads_a_decorated_generator_reenters_too(client, name):
    @fencedlock.exclusive(name, client=client)
    def stream():
        yield fencedlock.assert_held(name)

    async def main():
        async with fencedlock.asyncio.RLock(name, client=client) as token:
            assert in_finalizer(lambda: list(stream())) == [token]

    asyncio.run(main())


async def abandon_stream(name, decorate, outcome):
    """Leave a started generator to the collector. Its cleanup sets the result of ``outcome``."""

    @decorate
    async def stream():
        try:
            yield fencedlock.assert_held(name)
        finally:
            collect_garbage()  # A further collection must not remove the mark.
            try:
                outcome.set_result(fencedlock.assert_held(name))
            except fencedlock.NotOwnedError:
                outcome.set_result(None)

    garbage = [stream()]
    garbage.append(garbage)
    return await anext(garbage[0])


@pytest.fixture
def no_automatic_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("kind", [fencedlock.asyncio.RLock, fencedlock.asyncio.Lock])
def test_an_abandoned_async_generator_gets_no_later_token(kind, client, name):
    async def main():
        outcome = asyncio.Future()
        async with kind(name, client=client):
            await abandon_stream(name, lambda function: function, outcome)
        async with kind(name, client=client):
            collect_garbage()
            assert await outcome is None

    asyncio.run(main())


@pytest.mark.usefixtures("no_automatic_collection")
def test_an_abandoned_decorated_generator_keeps_its_own_token(client, name):
    async def main():
        outcome = asyncio.Future()
        token = await abandon_stream(name, fencedlock.exclusive(name, client=client), outcome)
        collect_garbage()
        assert await outcome == token

    asyncio.run(main())


def test_the_hook_is_silent_under_gevent():
    pytest.importorskip("gevent")
    code = "from gevent import monkey; monkey.patch_all(); from fencedlock.asyncio import Lock"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    assert result.stderr == b""


def test_a_collection_runs_no_python_code_of_ours():
    """The collector would drop the exception of a signal handler that ran in such code."""
    files = []
    sys.setprofile(lambda frame, _event, _argument: files.append(frame.f_code.co_filename))
    try:
        collect_garbage()
    finally:
        sys.setprofile(None)
    assert __file__ in files
    assert not [file for file in files if file.endswith(("finalizers.py", "clock.py"))]
