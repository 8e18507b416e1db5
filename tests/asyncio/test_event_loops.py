"""asyncio locks with multiple, blocked or closed event loops, and with uvloop and eager tasks."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock.asyncio import FairLock, Lock, RLock
from tests.support.async_waiting import eventually, waiting
from tests.support.programs import ROOT
from tests.support.servers import LockServer
from tests.support.waiting import eventually as eventually_here

TTL_SECONDS = 1.0


def test_a_lock_can_be_reused_in_successive_event_loops(
    client: fencedlock.Client, name: str
) -> None:
    locks = [cls(f"{name}/{cls.__name__}", client=client) for cls in (Lock, RLock, FairLock)]

    async def main() -> list[int]:
        tokens = []
        for lock in locks:
            async with lock as token:
                tokens.append(int(token))
        return tokens

    runs = [asyncio.run(main()) for _ in range(3)]
    assert runs == sorted(runs)
    assert client._state.sessions == {}


def test_loops_in_two_threads_exclude_each_other(client: fencedlock.Client, name: str) -> None:
    lock, inside, most = FairLock(name, client=client), 0, 0

    async def visit() -> None:
        nonlocal inside, most
        for _ in range(10):
            async with lock:
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(0)
                inside -= 1

    async def crowd() -> None:
        await asyncio.gather(*(visit() for _ in range(5)))

    threads = [threading.Thread(target=lambda: asyncio.run(crowd())) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (inside, most) == (0, 1)


def test_a_lock_stays_held_after_its_event_loop_ends(client: fencedlock.Client, name: str) -> None:
    lock = Lock(name, client=client)

    async def take() -> fencedlock.FencingToken:
        assert await lock.acquire()
        return lock.token

    async def give_back() -> None:
        await lock.release()

    token = asyncio.run(take())
    assert lock.token == token
    assert client.inspect(name).token_number == int(token)
    asyncio.run(give_back())
    assert not client.inspect(name).locked
    asyncio.run(take())
    lock.release()  # no loop runs, so a background thread sends the release
    eventually_here(lambda: not client.inspect(name).locked)


def test_a_blocked_loop_keeps_its_locks(
    client: fencedlock.Client, connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    short = connect(backend.url, ttl=TTL_SECONDS)

    async def main() -> None:
        async with RLock(name, client=short) as token:
            time.sleep(3 * TTL_SECONDS)  # noqa: ASYNC251 - it blocks the loop
            assert (
                await asyncio.to_thread(fencedlock.RLock(name, client=client).acquire, False)
                is False
            )
            assert client.inspect(name).token_number == int(token)

    asyncio.run(main())
    assert not client.inspect(name).locked


def test_the_waiters_of_a_blocked_loop_are_skipped(
    client: fencedlock.Client, connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    """The skipped waiters get the lock later, as if their connection had been cut."""
    short = connect(backend.url, ttl=TTL_SECONDS)
    blocked, go_on = threading.Event(), threading.Event()
    got: list[str] = []

    async def wait() -> None:
        lock = FairLock(name, client=short)
        task = asyncio.create_task(take(lock))
        await waiting(lock, 1)
        blocked.set()
        go_on.wait()
        await task

    async def take(lock: FairLock) -> None:
        async with lock:
            got.append("blocked")

    with fencedlock.FairLock(name, client=client) as _:
        loop = threading.Thread(target=lambda: asyncio.run(wait()))
        loop.start()
        blocked.wait()
        other = threading.Thread(
            target=lambda: _visit(fencedlock.FairLock(name, client=client), got)
        )
        other.start()
        eventually_here(lambda: len(client.inspect(name).waiters) in (1, 2))
        begun = time.monotonic()
    other.join()
    waited = time.monotonic() - begun
    assert got == ["other"]
    # The blocked waiter's grant expires one waiter TTL after its last keepalive.
    assert waited < 20
    print(
        f"the next waiter had the lock after {waited:.2f} s, with a waiter TTL of {TTL_SECONDS} s"
    )
    go_on.set()
    loop.join()
    assert got == ["other", "blocked"]


def _visit(lock: fencedlock.FairLock, got: list[str]) -> None:
    with lock:
        got.append("other")


def test_a_loop_closed_without_shutdown_leaks_no_session_or_keys(
    client: fencedlock.Client, backend: LockServer, name: str
) -> None:
    loop = asyncio.new_event_loop()
    lock = Lock(name, client=client)
    loop.run_until_complete(lock.acquire())
    waiter = loop.create_task(_visit_by_task(FairLock(name, client=client)))
    loop.run_until_complete(waiting(lock, 1))
    waiter.cancel()
    loop.run_until_complete(asyncio.wait((waiter,)))
    loop.close()
    ended = weakref.ref(loop)
    del loop, waiter

    async def main() -> None:
        await lock.release()
        async with Lock(name, client=client):
            pass

    asyncio.run(main())
    assert len(client._state.sessions) == 0
    gc.collect()
    eventually_here(lambda: (gc.collect() and False) or ended() is None)
    eventually_here(lambda: backend.leftovers(name) <= {":withdrawn"})


def test_client_close_closes_the_connections_of_a_stopped_loop(
    connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    client = connect(backend.url, ttl=10)
    loop = asyncio.new_event_loop()
    lock = FairLock(name, client=client)
    loop.run_until_complete(loop.create_task(_visit_by_task(lock)))
    assert client._state.sessions
    client.close()
    assert not client._state.sessions
    listeners = {"fencedlock-subscriber", "fencedlock-inbox"}
    eventually_here(lambda: not any(thread.name in listeners for thread in threading.enumerate()))
    loop.close()


async def _visit_by_task(lock: Any) -> None:
    async with lock:
        pass


def test_a_loop_may_run_in_one_thread_after_another(client: fencedlock.Client, name: str) -> None:
    loop = asyncio.new_event_loop()
    lock = FairLock(name, client=client)
    held: Any = Lock(name, client=client)

    async def wait() -> None:
        await held.acquire()
        waiter = asyncio.create_task(_visit_by_task(lock))
        await waiting(lock, 1)
        held.release()
        await asyncio.wait_for(waiter, 20)

    for _ in range(3):
        thread = threading.Thread(target=lambda: loop.run_until_complete(wait()))
        thread.start()
        thread.join()
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()
    assert not client._state.sessions


def test_on_lost_is_called_although_the_loop_is_closed(
    connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    client = connect(backend.url, ttl=1)
    told: list[str] = []
    lock = RLock(name, client=client, on_lost=lambda _, reason: told.append(reason))

    async def take() -> None:
        await lock.acquire()

    asyncio.run(take())
    eventually_here(
        lambda: [each.partition(" (")[0] for each in told] == ["its task ended without a release"]
    )


@pytest.mark.parametrize("kind", ["uvloop", "eager tasks"])
def test_locks_work_with_uvloop_and_eager_tasks(
    kind: str, client: fencedlock.Client, name: str
) -> None:
    if kind == "uvloop":
        uvloop = pytest.importorskip("uvloop", reason="uvloop is not installed")
        make: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    else:

        def make() -> asyncio.AbstractEventLoop:
            loop = asyncio.new_event_loop()
            loop.set_task_factory(asyncio.eager_task_factory)
            return loop

    async def visit(order: list[int], number: int) -> None:
        async with FairLock(name, client=client):
            order.append(number)

    async def main() -> None:
        for _ in range(3):
            order: list[int] = []
            async with Lock(name, client=client):
                visits = [asyncio.ensure_future(visit(order, number)) for number in range(10)]
                await waiting(Lock(name, client=client), 10)
            await asyncio.gather(*visits)
            assert order == list(range(10))
            rlock = RLock(name, client=client)
            task = asyncio.ensure_future(rlock.acquire())
            await asyncio.sleep(0)
            if not task.cancel():  # the server responded before the task had to suspend
                await rlock.release()
            await asyncio.wait((task,))
            lock = Lock(name, client=client)
            assert await lock.acquire(timeout=5)
            await lock.release()

    with asyncio.Runner(loop_factory=make) as runner:
        runner.run(main())


PROGRAM = """
import asyncio, os, signal, sys
import fencedlock
from fencedlock.asyncio import FairLock, Lock, RLock

signal.signal(signal.SIGINT, signal.default_int_handler)  # it is ignored in background jobs
client = fencedlock.connect(sys.argv[1], ttl=2)
name, how = sys.argv[2], sys.argv[3]
free = RLock(f"{name}/free", client=client)

async def wait():
    async with FairLock(name, client=client):  # some get it before they are cancelled
        pass

async def main():
    held = Lock(name, client=client)
    async with held, free:
        waiters = [asyncio.create_task(wait()) for _ in range(3)]
        while len((await held.info()).waiters) != 3:
            await asyncio.sleep(0.001)
        if how == "error":
            raise SystemExit(3)
        if how == "interrupt":
            signal.raise_signal(signal.SIGINT)
        if how == "kill":
            os.kill(os.getpid(), 9)
        if how == "stop":
            asyncio.get_running_loop().stop()
        await asyncio.sleep(60)

if how == "stop":
    loop = asyncio.new_event_loop()
    task = loop.create_task(main())
    loop.run_forever()
    tasks = asyncio.all_tasks(loop)
    for each in tasks:
        each.cancel()
    loop.run_until_complete(asyncio.wait(tasks))
    loop.close()
else:
    asyncio.run(main())
"""


@pytest.mark.parametrize("how", ["error", "interrupt", "stop", "kill"])
def test_locks_become_free_however_an_asyncio_program_exits(
    how: str, client: fencedlock.Client, backend: LockServer, name: str
) -> None:
    ended = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", PROGRAM, backend.url, name, how],
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        check=False,
    )
    codes = {"error": 3, "interrupt": -signal.SIGINT, "stop": 0, "kill": -9}
    if sys.platform == "win32":
        codes |= {"interrupt": 0xC000013A, "kill": 9}  # the first is STATUS_CONTROL_C_EXIT
    assert ended.returncode in (codes[how], 1 if how == "interrupt" else codes[how]), ended.stderr
    for words in (
        "Task was destroyed",
        "Event loop is closed",
        "ResourceWarning",
        "never retrieved",
        "never awaited",
    ):
        assert words not in ended.stderr
    if how == "kill":
        with fencedlock.RLock(name, client=client).within(30):
            pass
    else:
        assert not client.inspect(name).locked
        assert backend.leftovers(name) <= {":withdrawn"}


def test_a_forked_child_inherits_no_holds_or_loop_sessions(
    client: fencedlock.Client, backend: LockServer, name: str
) -> None:
    code = f"""
import asyncio, os, sys, warnings
warnings.simplefilter("ignore")
import fencedlock
from fencedlock.asyncio import RLock
client = fencedlock.connect({backend.url!r}, ttl=5)
lock = RLock({name!r}, client=client)

async def main():
    async with lock as token:
        child = os.fork()
        if child == 0:
            os._exit(0 if not lock.owned() and client._state.sessions == {{}} else 1)
        _, status = os.waitpid(child, 0)
        assert status == 0, status
        lock.ensure_held()
        assert (await lock.info()).token_number == int(token)
    async with lock:
        pass

async def in_child():
    async with RLock({name!r}, client=client):
        pass

asyncio.run(main())
child = os.fork()
if child == 0:
    asyncio.run(in_child())
    client.close()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
print("done")
"""
    ended = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        check=False,
    )
    assert ended.stdout == "done\n", ended.stderr


def test_aclose_releases_the_locks_of_busy_tasks(
    client: fencedlock.Client, connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    """This includes acquisitions and releases in progress, and releases that are not awaited."""

    async def work(lock: Any) -> None:
        while True:
            async with lock:
                await asyncio.sleep(0)
            await asyncio.sleep(0)

    async def main(round_number: int) -> list[str]:
        busy = connect(backend.url, ttl=60)
        names = [f"{name}/{round_number}/{number}" for number in range(20)]
        tasks = [asyncio.create_task(work(RLock(each, client=busy))) for each in names]
        released = RLock(f"{name}/{round_number}/released", client=busy)
        await released.acquire()
        await asyncio.sleep(0.02)
        released.release()
        await busy.aclose()
        for done in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(done, fencedlock.FencedLockError)
        return [*names, released.name]

    for round_number in range(5):
        for each in asyncio.run(main(round_number)):
            assert not client.inspect(each).locked


def test_many_event_loops_do_not_starve_lease_renewal(
    connect: Callable[..., Any], backend: LockServer, name: str
) -> None:
    client, loops = connect(backend.url, ttl=2), 40
    everybody = threading.Barrier(loops)
    held: list[bool] = []

    async def hold(number: int) -> None:
        async with RLock(f"{name}/{number}", client=client) as _:
            await asyncio.to_thread(everybody.wait, 60)
            await asyncio.sleep(3)
            held.append(True)

    threads = [
        threading.Thread(target=lambda number=number: asyncio.run(hold(number)))
        for number in range(loops)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(held) == loops


def test_callbacks_run_in_the_loop_of_the_holder(client: fencedlock.Client, name: str) -> None:
    loops: list[object] = []

    async def on_lost(_lock: RLock, _reason: str) -> None:
        loops.append(asyncio.get_running_loop())

    lock = RLock(name, client=client, on_lost=on_lost)

    async def attempt() -> None:
        assert not await lock.acquire(False)

    async def main() -> None:
        await lock.acquire()
        await asyncio.to_thread(lambda: asyncio.run(attempt()))
        await asyncio.to_thread(client.force_release, name)
        with pytest.raises(fencedlock.LockLostError):
            await lock.release()
        await eventually(lambda: asyncio.sleep(0, loops))
        assert loops == [asyncio.get_running_loop()]

    asyncio.run(main())


def test_waiters_of_a_closed_loop_are_removed_from_the_queue(
    client: fencedlock.Client, name: str
) -> None:
    async def leave_a_waiter() -> None:
        abandoned.append(asyncio.create_task(FairLock(name, client=client).acquire()))
        await waiting(holder, 1)

    async def use_another_loop() -> None:
        async with RLock(f"{name}/other", client=client):
            pass

    abandoned: list[asyncio.Task[bool]] = []
    holder, loop = Lock(name, client=client), asyncio.new_event_loop()
    with fencedlock.Lock(name, client=client):
        loop.run_until_complete(leave_a_waiter())
        loop.close()
        asyncio.run(use_another_loop())
        eventually_here(lambda: not client.inspect(name).waiters)
        assert not client._state.claims
    abandoned[0]._log_destroy_pending = False  # type: ignore[attr-defined]


@pytest.mark.parametrize("iterations", [1, 2])
def test_closing_a_loop_during_a_request_causes_no_gc_warning(
    iterations: int, client: fencedlock.Client, name: str
) -> None:
    async def visit(name: str) -> None:
        async with FairLock(name, client=client):
            pass

    def is_collected() -> bool:
        gc.collect()
        return reference() is None

    loop = asyncio.new_event_loop()
    with fencedlock.Lock(name, client=client):
        loop.run_until_complete(visit(f"{name}/other"))
        task = loop.create_task(visit(name))
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        for _ in range(iterations):
            loop.stop()
            loop.run_forever()
        loop.close()
        assert not task.done()
        asyncio.run(visit(f"{name}/other"))
        reference = weakref.ref(task)
        del task
        # pytest reports the warnings and errors of the task's destructor.
        eventually_here(is_collected)


def test_loop_shutdown_with_many_waiters_reports_no_errors(
    client: fencedlock.Client, name: str
) -> None:
    failures: list[Any] = []

    async def wait() -> None:
        async with FairLock(name, client=client):
            await asyncio.sleep(60)

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, what: failures.append(what))
        waiters = [asyncio.create_task(wait()) for _ in range(20)]
        await asyncio.sleep(0.05)
        assert len(waiters) == 20

    asyncio.run(main())
    assert not failures
    eventually_here(lambda: not client.inspect(name).locked)
