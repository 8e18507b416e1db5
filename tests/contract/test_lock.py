"""Lock belongs to its handle: any thread may release it, and two handles exclude each other."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import pickle
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._api.handle import handle_of
from fencedlock._runtime.owners import current_owner
from tests.support.contenders import Contender
from tests.support.interrupts import exit_of_statement
from tests.support.servers import LockServer
from tests.support.waiting import collect_garbage, eventually


def in_thread(action: Callable[[], object]) -> None:
    """Do this in another thread, and wait for it."""
    errors: list[BaseException] = []

    def run() -> None:
        try:
            action()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    for error in errors:
        raise error


def test_another_thread_may_release(client: fencedlock.Client, other: Contender, name: str) -> None:
    lock = client.Lock(name)
    assert lock.acquire()
    token = lock.token
    assert other.ask("acquire", name, False) is False
    in_thread(lock.ensure_held)
    in_thread(lock.release)
    assert other.ask("acquire", name) is True
    assert other.ask("token", name) > token
    with pytest.raises(fencedlock.NotOwnedError, match="release unlocked lock"):
        lock.release()


def test_handles_exclude_each_other_in_one_thread(client: fencedlock.Client, name: str) -> None:
    one, two = client.Lock(name), client.Lock(name)
    with one:
        assert not two.acquire(False)
        assert not one.acquire(timeout=0.05)
        with pytest.raises(fencedlock.NotOwnedError, match="another lock object of this process"):
            two.release()
    with two:
        assert two.locked()
        assert one.locked()


def test_it_excludes_the_reentrant_locks_of_its_name(
    client: fencedlock.Client, other: Contender, name: str
) -> None:
    with client.Lock(name):
        assert not client.RLock(name).acquire(False)
        assert other.ask("acquire", name, False) is False
    with client.RLock(name):
        assert not client.Lock(name).acquire(False)


def test_a_second_acquire_waits_until_somebody_releases(
    client: fencedlock.Client, name: str
) -> None:
    lock = client.Lock(name)
    lock.acquire()
    first = lock.token
    waiter = threading.Thread(target=lock.acquire)
    waiter.start()
    eventually(lambda: lock.info().waiters)
    lock.release()
    waiter.join()
    assert lock.token > first
    lock.release()


def test_it_ends_with_its_handle(
    client: fencedlock.Client, other: Contender, backend: LockServer, name: str
) -> None:
    kept = client.Lock(name)
    lock = client.Lock(name)
    lock.acquire()
    with pytest.warns(ResourceWarning, match="was garbage-collected"):
        del lock
        collect_garbage()
    assert other.ask("acquire", name, timeout=30) is True
    other.ask("release", name)
    del kept
    assert backend.leftovers(name) == set()


def test_a_lost_hold_may_be_removed_while_its_handle_is_collected(
    client: fencedlock.Client, name: str
) -> None:
    lock = client.Lock(name)
    holds: dict[int, Any] = handle_of(lock).settings.entry.holds

    class RemovedWhenRead:
        """Does at the worst moment what the heartbeat does at any moment."""

        def is_active(self) -> bool:
            holds.popitem()
            return False

    holds.update({1: RemovedWhenRead(), 2: RemovedWhenRead()})
    del lock
    collect_garbage()
    assert not holds


def test_a_copy_is_the_same_handle_and_a_pickle_is_another(
    client: fencedlock.Client, name: str
) -> None:
    lock = client.Lock(name)
    assert copy.copy(lock) is copy.deepcopy(lock) is lock
    other = pickle.loads(pickle.dumps(lock))
    with lock:
        assert not other.acquire(False)


def test_a_lost_hold_does_not_end_that_of_the_next_thread(
    client: fencedlock.Client, name: str
) -> None:
    lock, inside, leave = client.Lock(name), threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            inside.set()
            leave.wait()

    first = threading.Thread(target=pytest.raises, args=(fencedlock.LockLostError, hold))
    first.start()
    inside.wait()
    lost = lock.lost
    client.force_release(name)
    with pytest.raises(fencedlock.LockLostError):
        lock.renew()
    assert lost.is_set()
    lock.acquire()  # another thread's now
    leave.set()
    first.join()
    lock.ensure_held()
    assert client.inspect(name).token == int(lock.token)
    lock.release()


def test_a_condition_works_on_it(client: fencedlock.Client, name: str) -> None:
    condition, heard = threading.Condition(cast("Any", client.Lock(name))), []

    def listen() -> None:
        with condition:
            heard.append(condition.wait(30))

    listener = threading.Thread(target=listen)
    listener.start()
    eventually(lambda: condition._waiters)  # type: ignore[attr-defined]
    with condition:
        condition.notify()
    listener.join()
    assert heard == [True]


def test_a_thread_whose_hold_was_forgotten_does_not_release_that_of_another(
    client: fencedlock.Client, backend: LockServer, other: Contender, name: str
) -> None:
    """The server has lost its data, and no renewal has told the first thread yet."""
    lock, left = client.Lock(name), threading.Event()
    with pytest.raises(fencedlock.LockLostError), lock:
        backend.wipe(name)
        entered = threading.Event()

        def enter() -> None:
            with lock:
                entered.set()
                left.wait(20)
                assert other.ask("acquire", name, False) is False

        thread = threading.Thread(target=enter)
        thread.start()
        assert entered.wait(20)
    left.set()
    thread.join()


def test_an_exit_that_was_looked_up_in_vain_ends_no_later_hold(
    client: fencedlock.Client, name: str
) -> None:
    """Such a look-up comes before each statement, also before one that can't get the lock."""
    lock = client.RLock(name)
    assert exit_of_statement(lock) is not None
    in_vain = current_owner().entering
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock)
        assert in_vain is not None
        assert in_vain.hold is None
        lock.ensure_held()


def test_a_generator_that_is_closed_elsewhere_ends_one_level(
    client: fencedlock.Client, name: str
) -> None:
    lock = client.RLock(name)

    def hold() -> Iterator[None]:
        with lock:
            yield

    with lock:
        generator = hold()
        next(generator)
        in_thread(generator.close)  # type: ignore[attr-defined]
        eventually(lambda: lock.depth == 1)
        with client.RLock(f"{name}/other") as _:
            exit_ = exit_of_statement(client.RLock(f"{name}/dropped"))
            del exit_  # the heartbeat hears of it after all that came before
        lock.renew()
        assert lock.depth == 1


def test_a_task_whose_hold_was_taken_does_not_release_that_of_another(
    client: fencedlock.Client, name: str
) -> None:
    async def main() -> None:
        lock, taken = fencedlock.asyncio.Lock(name, client=client), asyncio.Event()

        async def hold() -> None:
            with pytest.raises(fencedlock.LockLostError):
                async with lock:
                    entered.set()
                    await taken.wait()

        entered = asyncio.Event()
        holder = asyncio.create_task(hold())
        await entered.wait()
        await asyncio.to_thread(client.force_release, name)
        await lock.acquire()
        taken.set()
        await holder
        lock.ensure_held()
        assert (await lock.info()).locked
        await lock.release()

        async with lock:  # which loses it, and gets it again
            await asyncio.to_thread(client.force_release, name)
            with pytest.raises(fencedlock.LockLostError):
                await lock.renew()
            await lock.acquire()
        assert not (await lock.info()).locked

    asyncio.run(main())


def test_who_has_lost_the_lock_does_not_act_for_the_next_holder(
    client: fencedlock.Client, name: str
) -> None:
    """The token of the next hold would pass every fence, and a release would free it."""
    lock, lost, took = client.Lock(name), threading.Event(), threading.Event()
    tokens: list[int] = []

    def first() -> None:
        lock.acquire()
        tokens.append(int(lock.token))
        lost.set()
        took.wait()
        assert int(lock.token) == tokens[0]
        assert lock.lost.is_set()
        with pytest.raises(fencedlock.LockLostError):
            lock.ensure_held()
        with pytest.raises(fencedlock.LockLostError):
            lock.release()

    thread = threading.Thread(target=in_thread, args=(first,))
    thread.start()
    lost.wait()
    client.force_release(name)
    lock.acquire()
    took.set()
    thread.join()
    lock.ensure_held()
    assert int(lock.token) > tokens[0]
    assert client.inspect(name).token == int(lock.token)
    in_thread(lock.release)  # any other thread may release it
    with pytest.raises(fencedlock.NotOwnedError):
        lock.release()


def test_a_statement_ends_its_own_hold_in_a_thread_that_has_lost_another(
    client: fencedlock.Client, name: str
) -> None:
    """A framework enters the statement of a request in one thread, and ends it in another."""
    lock = client.Lock(name)

    def request() -> Iterator[None]:
        with lock:
            yield

    first, second = request(), request()
    with ThreadPoolExecutor(1) as a, ThreadPoolExecutor(1) as b:
        a.submit(next, first).result()
        client.force_release(name)
        b.submit(next, second).result()
        a.submit(next, second, None).result()
        assert not client.inspect(name).locked
        with pytest.raises(fencedlock.LockLostError):
            a.submit(next, first, None).result()
