"""``transaction()`` rejects a token whose hold this process has released, and no valid token."""

import asyncio
import copy
import dataclasses
import os
import pickle
import selectors
import threading
import weakref
from contextlib import closing

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._core.capabilities import Feature
from fencedlock.fencing._checks import holds_with
from fencedlock.testing import hold_elsewhere, lose
from tests.support.commits import commits
from tests.support.waiting import collect_garbage, eventually

KINDS = {
    "RLock": fencedlock.RLock,
    "FairLock": fencedlock.FairLock,
    "Lock": fencedlock.Lock,
    "MultiLock": lambda *args, **options: fencedlock.MultiLock([fencedlock.Lock(*args, **options)]),
    "reader": lambda *args, **options: fencedlock.RWLock(*args, **options).read,
    "writer": lambda *args, **options: fencedlock.RWLock(*args, **options).write,
    "semaphore": lambda name, **options: fencedlock.Semaphore(name, 2, **options),
}


@pytest.mark.needs(Feature.SHARED_LOCKS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_token_is_stale_after_its_release(kind, client, name):
    lock = KINDS[kind](name, client=client)
    with lock as entered:
        token = getattr(entered, "token", entered)
        assert commits(token)
    assert not commits(token, inside=lambda: pytest.fail("the block has run"))


def test_a_later_hold_does_not_revive_a_token(client, name):
    lock = fencedlock.RLock(name, client=client, raise_on_release_error=False)
    with lock as released:
        pass
    with lock as lost:
        assert not commits(released)
        lose(name)
    assert not commits(lost)


def test_the_token_of_a_thread_that_has_ended_without_a_release_is_stale(client, name):
    lock = fencedlock.RLock(name, client=client, ttl=2)
    tokens = []
    thread = threading.Thread(target=lambda: lock.acquire() and tokens.append(lock.token))
    thread.start()
    thread.join()
    eventually(lambda: not lock.locked() and not holds_with(tokens[0]))
    assert not commits(tokens[0])


def test_a_token_is_valid_while_its_hold_lasts(client, name):
    lock = fencedlock.RLock(name, client=client)
    with lock:
        with lock as reentered:
            pass
        assert commits(reentered)
    with hold_elsewhere(name, client=client) as token:
        assert commits(token)
    lock.acquire()
    assert commits(lock.token, inside=lock.release)


@pytest.mark.needs(Feature.DETACH)
def test_a_detached_token_stays_valid(client, name):
    with (lock := fencedlock.Lock(name, client=client)) as token:
        secret = lock.detach()
    with lock.attaching(secret):
        pass
    assert commits(token)


@pytest.mark.needs(Feature.SHARED_LOCKS)
def test_the_token_of_overlapping_readers_is_valid_until_the_last_has_left(client, name):
    read = fencedlock.RWLock(name, client=client).read
    has_entered, may_leave = threading.Event(), threading.Event()

    def read_too():
        with read:
            has_entered.set()
            may_leave.wait(60)

    thread = threading.Thread(target=read_too)
    with read as token:
        thread.start()
        assert has_entered.wait(60)
    was_valid = commits(token)
    may_leave.set()
    thread.join()
    assert (was_valid, commits(token)) == (True, False)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system can't fork")
def test_a_forked_child_does_not_make_the_token_of_its_parent_stale(client, name):
    """A task's hold survives in the child, which can therefore release its copy."""
    lock = fencedlock.asyncio.RLock(name, client=client, raise_on_release_error=False)
    may_leave = asyncio.Event()

    async def hold(entered):
        async with lock as token:
            entered.set_result(token)
            await may_leave.wait()

    # The two processes would share the registrations of the default selector.
    with closing(asyncio.SelectorEventLoop(selectors.PollSelector())) as loop:
        entered = loop.create_future()
        holder = loop.create_task(hold(entered))
        token = loop.run_until_complete(entered)
        may_leave.set()
        if not (child := os.fork()):
            status = 1
            try:
                loop.run_until_complete(holder)
                status = 0 if commits(token) else 1
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        loop.run_until_complete(holder)
    assert not commits(token)


def test_a_token_is_still_a_plain_value_that_keeps_no_client_alive(backend, name):
    with fencedlock.connect(backend.url) as client, fencedlock.Lock(name, client=client) as token:
        state = weakref.ref(client._state)
    del client
    eventually(lambda: collect_garbage() or state() is None)
    plain = fencedlock.FencingToken(name, int(token))
    assert (token, hash(token), repr(token)) == (plain, hash(plain), repr(plain))
    assert pickle.dumps(token) == pickle.dumps(plain)
    assert dataclasses.asdict(token) == {"lock": name, "value": int(token)}
    assert commits(copy.deepcopy(token))  # Only the fence can judge a copy.
