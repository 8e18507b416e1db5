"""A finalizer gets no token from the task that the garbage collector happens to interrupt."""

import asyncio
import gc
import sys

import pytest

import fencedlock
import fencedlock.asyncio
from tests.contract.test_covered_code import client  # noqa: F401

# ruff: noqa: F811 - the fixture is imported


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
    while not results:  # Another thread may be collecting.
        gc.collect()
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


def test_a_collection_runs_no_python_code_of_ours():
    """The collector would drop the exception of a signal handler that ran in such code."""
    files = []
    sys.setprofile(lambda frame, _event, _argument: files.append(frame.f_code.co_filename))
    try:
        gc.collect()
    finally:
        sys.setprofile(None)
    assert __file__ in files
    assert not [file for file in files if file.endswith(("finalizers.py", "clock.py"))]
