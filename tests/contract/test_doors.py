"""Each way to ask for a hold gives the same answer to the same caller.

``docs/concepts/ownership.rst`` names the intended differences, which ``expected`` repeats.
"""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

import fencedlock
import fencedlock.asyncio as tasks
from fencedlock import NotOwnedError
from fencedlock.testing import lose
from tests.support.clients import client_in_memory  # noqa: F401
from tests.support.covered_work import here
from tests.support.programs import ROOT

KINDS = {
    "RLock": lambda api, name, client: api.RLock(name, client=client),
    "FairLock": lambda api, name, client: api.FairLock(name, client=client),
    "read": lambda api, name, client: api.RWLock(name, client=client).read,
    "write": lambda api, name, client: api.RWLock(name, client=client).write,
    "Lock": lambda api, name, client: api.Lock(name, client=client),
    "permit": lambda api, name, client: api.Semaphore(name, 2, client=client).permit(),
}
OWNS_ITS_HOLD = ("Lock", "permit", "term")
each_api = pytest.mark.parametrize("api", [fencedlock, tasks], ids=["blocking", "asyncio"])


def knock(lock):
    """Return what each door gives the caller: a token, or None."""
    together = (tasks if "asyncio" in repr(lock) else fencedlock).MultiLock([lock])
    doors = {
        "token": lambda: lock.token,
        "ensure_held": lambda: lock.ensure_held() or lock.token,
        "remaining": lambda: lock.remaining() and lock.token,
        "assert_held(lock)": lambda: fencedlock.assert_held(lock),
        "MultiLock.tokens": lambda: together.tokens[0],
        "MultiLock.ensure_held": lambda: together.ensure_held() or lock.token,
        "assert_held(MultiLock)": lambda: fencedlock.assert_held(together)[0],
        "assert_held(name)": lambda: fencedlock.assert_held(lock.name),
        "requires(name)": fencedlock.requires(lock.name)(lambda: fencedlock.assert_held(lock.name)),
    }
    answers = {}
    for door, ask in doors.items():
        try:
            answers[door] = ask()
        except NotOwnedError:
            answers[door] = None
    return answers | {"lost": lock.lost.is_set()}


def expected(answers, kind, caller, token):
    def answer(door):
        if door == "lost":
            return caller == "stale"
        was_handed_over = caller == "unrelated" and kind in OWNS_ITS_HOLD and "name" not in door
        return token if caller == "covered" or was_handed_over else None

    return {door: answer(door) for door in answers}


@asynccontextmanager
async def holding(lock, style):
    is_async = "asyncio" in repr(lock)
    if style == "with" and is_async:
        async with lock:
            yield lock.token
    elif style == "with":
        with lock:
            yield lock.token
    else:
        await lock.acquire() if is_async else lock.acquire()
        yield lock.token
        await lock.release() if is_async else lock.release()


@pytest.fixture
def ways():
    """The ways to pass the context on, and a pool's job that gets none."""
    with ThreadPoolExecutor(1) as pool:
        yield {
            "itself": here,
            "child task": lambda *call: asyncio.create_task(here(*call)),
            "to_thread": asyncio.to_thread,
            "run_in_executor": lambda *call: asyncio.get_running_loop().run_in_executor(
                pool, *call
            ),
            "pool with the context": lambda *call: asyncio.wrap_future(
                pool.submit(contextvars.copy_context().run, *call)
            ),
            "pool without it": lambda *call: asyncio.wrap_future(pool.submit(*call)),
        }


async def check_each_way(ways, lock, kind, caller, token):
    for way, call in ways.items():
        answers = await call(knock, lock)
        role = "unrelated" if way == "pool without it" else caller
        assert answers == expected(answers, kind, role, token), (way, caller)


@each_api
@pytest.mark.parametrize(
    ("kind", "style"),
    [*((kind, "with") for kind in KINDS), ("Lock", "acquire"), ("RLock", "acquire")],
)
def test_all_doors_agree_for_each_caller(kind, style, api, ways, client, name):
    lock = KINDS[kind](api, name, client)

    async def main():
        token = asyncio.Future()

        async def later(caller):
            await check_each_way(ways, lock, kind, caller, await token)

        before = asyncio.create_task(later("unrelated"))
        async with holding(lock, style) as first:
            await check_each_way(ways, lock, kind, "covered", first)
            stale = asyncio.create_task(later("stale"))
        between = asyncio.create_task(later("unrelated"))
        async with holding(lock, style) as second:
            token.set_result(second)
            await asyncio.gather(before, stale, between)
            await check_each_way(ways, lock, kind, "covered", second)

    asyncio.run(main())


def test_the_doors_of_a_term_agree(ways, client, name):
    async def main():
        async with await tasks.Election(name, client=client).campaign() as term:
            await check_each_way(ways, term, "term", "covered", term.token)

    asyncio.run(main())


@pytest.mark.parametrize("inherits", ["0", "1"])
def test_the_table_holds_whether_or_not_threads_inherit_their_context(inherits):
    words = f"-X thread_inherit_context={inherits} -m pytest -q -k doors_agree {__file__}"
    subprocess.run([sys.executable, *words.split()], cwd=ROOT, check=True)


def test_work_stays_stale_after_it_has_used_many_other_locks(client, name):
    lock = fencedlock.Lock(name, client=client)
    with lock:
        stale = contextvars.copy_context()

    def use_others():
        others = [fencedlock.Lock(f"{name}/{number}", client=client) for number in range(200)]
        for other in others:
            other.acquire()
        for other in others:
            other.release()
        lock.ensure_held()

    with lock, ThreadPoolExecutor(1) as pool:
        with pytest.raises(NotOwnedError, match="started under an earlier hold"):
            pool.submit(stale.run, use_others).result()


def test_work_that_starts_after_a_release_out_of_order_can_be_handed_the_lock(client, name):
    lock, other = (fencedlock.Lock(f"{name}/{each}", client=client) for each in "ab")
    lock.acquire()
    with other:
        lock.release()
    later = contextvars.copy_context()
    with lock as token, ThreadPoolExecutor(1) as pool:
        assert pool.submit(later.run, lambda: lock.token).result() == token


@pytest.mark.parametrize("kind", KINDS)
def test_work_is_stale_in_the_thread_that_has_acquired_the_successor(kind, client, name):
    lock = KINDS[kind](fencedlock, name, client)
    with lock:
        callback = contextvars.copy_context()
    with lock:
        answers = callback.run(knock, lock)
    assert answers == expected(answers, kind, "stale", None)


def test_work_is_stale_after_it_has_released_the_hold_that_it_was_handed(client, name):
    lock = fencedlock.Lock(name, client=client)
    with ThreadPoolExecutor(1) as pool:
        work = contextvars.Context()
        work.run(lock.acquire)
        pool.submit(work.run, lock.release).result()
        with lock:
            answers = pool.submit(work.run, knock, lock).result()
    assert answers == expected(answers, "Lock", "stale", None)


def test_work_stays_stale_after_its_own_hold_has_ended_out_of_order(client, name):
    lock = fencedlock.Lock(name, client=client)
    other = fencedlock.Lock(f"{name}/other", client=client)
    with lock:
        work = contextvars.copy_context()
    for step in lock.acquire, other.acquire, lock.release, other.release:
        work.run(step)
    with lock:
        answers = work.run(knock, lock)
    assert answers == expected(answers, "Lock", "stale", None)


def test_work_that_starts_after_the_wait_of_a_condition_can_be_handed_the_lock(client, name):
    lock = fencedlock.Lock(name, client=client)
    condition = threading.Condition(lock)
    with condition:
        condition.wait(0.01)
    work = contextvars.copy_context()
    with lock as token, ThreadPoolExecutor(1) as pool:
        assert pool.submit(work.run, lambda: lock.token).result() == token


def test_two_threads_can_hand_a_lock_back_and_forth(client, name):
    lock = fencedlock.Lock(name, client=client)
    with ThreadPoolExecutor(1) as other:
        for _ in range(2):
            lock.acquire()
            other.submit(lambda: (lock.ensure_held(), lock.release(), lock.acquire())).result()
            assert lock.token.value == client.inspect(name).token_number
            lock.release()


def test_covered_code_learns_of_a_loss_but_can_not_release(client, name):
    lock = fencedlock.RLock(name, client=client, raise_on_release_error=False)
    with lock, ThreadPoolExecutor(1) as pool:
        covered = contextvars.copy_context()
        with pytest.raises(NotOwnedError):
            pool.submit(covered.run, lock.release).result()
        lose(lock)
        with pytest.raises(fencedlock.LockLostError):
            pool.submit(covered.run, lock.ensure_held).result()


def test_a_task_that_is_older_than_its_threads_hold_is_told_what_to_do(client, name):
    """This is what anyio's pytest plugin does if a module has an async fixture."""
    lock = fencedlock.RLock(name, client=client)
    with asyncio.Runner() as runner:
        runner.run(here(int))
        with lock, pytest.raises(NotOwnedError, match="a pytest fixture, pass the token"):
            runner.run(here(lambda: lock.token))


def test_assert_held_takes_a_primitive_for_its_name_and_refuses_other_objects(client, name):
    semaphore = fencedlock.Semaphore(name, 2, client=client)
    with semaphore.permit() as permit:
        assert fencedlock.assert_held(semaphore) == permit.token
        with pytest.raises(fencedlock.ConfigurationError, match="takes a lock or its name"):
            fencedlock.assert_held(permit.token)
