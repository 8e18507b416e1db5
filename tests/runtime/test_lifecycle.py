"""All ways other than release() to end a hold or a wait, and what each leaves on the server."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._api.handle import Handle, handle_of
from fencedlock._core.claims import Claim, Hold
from fencedlock._platform.clock import Deadline
from fencedlock._runtime.lifecycle import CLOSE_SECONDS
from fencedlock._runtime.scheduler import Scheduler
from tests.support.any_server import SLOW_POSTGRESQL
from tests.support.fixture_types import Connect, NewContender, ServerOf
from tests.support.servers import LockServer
from tests.support.waiting import collect_garbage, eventually

TTL_SECONDS = 0.6
CLOSES = 150


@pytest.fixture(params=["redis", "etcd", SLOW_POSTGRESQL])
def server(request: pytest.FixtureRequest, server_of: ServerOf) -> LockServer:
    """A lock server of each family."""
    return server_of(request.param)


def test_a_thread_that_ends_while_holding_loses_the_lock_after_its_lease(
    server: LockServer, connect: Connect, name: str
) -> None:
    lost: list[tuple[str, str]] = []
    client = connect(
        server.url, ttl=TTL_SECONDS, on_lost=lambda lock, reason: lost.append((lock.name, reason))
    )
    lock = client.RLock(name)
    thread = threading.Thread(target=lock.acquire)
    thread.start()
    thread.join()
    assert lock.locked()
    with client.FairLock(name):
        assert lock.abandoned is True
    reason = "its thread ended without a release (to keep a lock after its thread ends, use Lock)"
    eventually(lambda: lost == [(name, reason)])
    assert server.leftovers(name) == set()


def test_a_thread_outside_threading_that_ends_while_holding_is_noticed_too(
    server: LockServer, connect: Connect, name: str
) -> None:
    import _thread

    client = connect(server.url, ttl=TTL_SECONDS)
    lock = client.RLock(name)
    _thread.start_new_thread(lock.acquire, ())
    eventually(lambda: lock.locked())
    assert lock.acquire(timeout=20) is True
    lock.release()


def test_the_last_handle_of_a_held_lock_releases_it_when_collected(
    server: LockServer, client: fencedlock.Client, name: str
) -> None:
    handle, twin = client.RLock(name), client.FairLock(name)
    handle.acquire()
    del handle
    collect_garbage()
    assert twin._is_owned()  # one handle is left
    with pytest.warns(ResourceWarning, match="was garbage-collected while held"):
        del twin
        collect_garbage()
    eventually(lambda: server.leftovers(name) == set())
    assert not client.RLock(name)._is_owned()


def test_a_handle_is_free_of_cycles(client: fencedlock.Client, name: str) -> None:
    import weakref

    gc.disable()
    try:
        lock = client.RLock(name)
        with lock, lock:
            pass
        dead = weakref.ref(lock)
        del lock
        assert dead() is None
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
def test_requests_to_postgresql_leave_no_cycles_and_no_sessions(
    server: Any, connect: Connect, proxy: Callable[..., Any], name: str
) -> None:
    wire = proxy(server)
    application = f"test{os.getpid()}"
    client = connect(f"{wire.url}&application_name={application}", socket_timeout=1)
    unreachable = connect("postgresql://127.0.0.1:1")
    sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name = %s"

    def use() -> None:
        with client.Lock(name):
            assert not client.Lock(name).acquire(timeout=0.05)
        wire.cut()
        client.ping()
        with contextlib.suppress(fencedlock.BackendUnavailableError):
            unreachable.ping()

    use()  # what happens only once
    collect_garbage()
    gc.disable()
    try:
        use()
        assert server.sql(sessions, [application])
        client.close()
        eventually(lambda: not server.sql(sessions, [application]))
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        modules = {str(type(each).__module__) for each in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert [each for each in modules if each.startswith(("fencedlock", "psycopg"))] == []


SCRIPT = """
import sys, threading, fencedlock
client = fencedlock.connect(sys.argv[1], ttl=30)
held, awaited = client.RLock(sys.argv[2]), client.FairLock(sys.argv[3])
held.acquire()
threading.Thread(target=awaited.acquire, daemon=True).start()
print("ready", flush=True)
sys.stdin.readline()
if sys.argv[4] == "raise":
    raise SystemExit(3)
"""


@pytest.mark.parametrize("end", ["return", "raise"])
def test_an_interpreter_that_exits_releases_everything(
    server: LockServer, client: fencedlock.Client, name: str, end: str
) -> None:
    awaited = f"{name}/awaited"
    with client.FairLock(awaited):
        command = [sys.executable, "-W", "error", "-c", SCRIPT, server.url, name, awaited, end]
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            assert client.inspect(name).locked
            eventually(lambda: client.inspect(awaited).waiters)
            _, errors = process.communicate("go\n", timeout=20)
        assert "Traceback" not in errors, errors
        assert server.leftovers(name) == set()
        assert client.inspect(awaited).waiters == ()


def test_a_child_of_multiprocessing_releases_everything_when_it_ends(
    server: LockServer, client: fencedlock.Client, name: str
) -> None:
    lock = client.RLock(name)
    with pytest.MonkeyPatch.context():
        child = multiprocessing.get_context("fork").Process(target=lock.acquire)
        child.start()
        child.join(20)
    assert child.exitcode == 0
    assert server.leftovers(name) == set()


def test_a_forked_child_holds_nothing_and_can_lock(
    server: LockServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    observer, cancellation = connect(server.url), fencedlock.Cancellation()

    def wait() -> None:
        with pytest.raises(fencedlock.AcquireCancelledError):
            held.acquire(cancel=cancellation)

    held, free = client.RLock(name), client.FairLock(f"{name}/free")
    with held as token, free:
        free.release()
        waiting = threading.Thread(target=wait)
        waiting.start()
        eventually(lambda: observer.inspect(name).waiters)  # at the server, not only in the backlog
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                status = _in_child(held, free)
            finally:
                os._exit(status)
        cancellation.cancel()
        waiting.join()
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert held.token == token
        held.ensure_held()
        assert client.inspect(name).token == int(token)
        free.acquire()
    assert server.leftovers(name) == set()


def _in_child(held: fencedlock.RLock, free: fencedlock.RLock) -> int:
    try:
        held.ensure_held()
    except fencedlock.NotOwnedError:
        pass
    else:
        return 2
    if held.acquire(False):
        return 3
    if not free.acquire(timeout=10):
        return 4
    free.release()
    return 0


def test_ctrl_c_while_waiting_leaves_nothing_behind(
    server: LockServer,
    client: fencedlock.Client,
    contender: NewContender,
    ctrl_c: Callable[[], None],
    name: str,
) -> None:
    other = contender("process", client)
    other.ask("acquire", name)
    lock = client.FairLock(name)

    def interrupt() -> None:
        # It waits once the answer has come: a request that is cut short is remembered for long.
        claims = client._state.claims
        eventually(lambda: any(claim.issued is not None for claim in list(claims.values())))
        ctrl_c()

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    thread.join()
    assert client.inspect(name).waiters == ()
    assert not lock._is_owned()
    other.ask("release", name)
    eventually(lambda: server.leftovers(name) == set())


def test_cancel_ends_a_wait_at_once(
    server: LockServer, client: fencedlock.Client, contender: NewContender, name: str
) -> None:
    other = contender("process", client)
    other.ask("acquire", name)
    cancellation = fencedlock.Cancellation()
    lock = client.FairLock(name)
    cancelled_at: list[float] = []

    def cancel() -> None:
        eventually(lambda: client.inspect(name).waiters)
        cancelled_at.append(time.monotonic())
        cancellation.cancel()

    thread = threading.Thread(target=cancel)
    thread.start()
    with pytest.raises(fencedlock.AcquireCancelledError) as caught:
        lock.acquire(cancel=cancellation)
    assert time.monotonic() - cancelled_at[0] < 3
    assert caught.value.lock == name
    thread.join()
    assert client.inspect(name).waiters == ()
    with pytest.raises(fencedlock.AcquireCancelledError):
        lock.acquire(cancel=cancellation)  # the Cancellation stays cancelled
    other.ask("release", name)
    assert lock.acquire(cancel=fencedlock.Cancellation()) is True
    lock.release()
    assert server.leftovers(name) == set()


def test_close_releases_holds_and_ends_waiting(
    server: LockServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    leaving = connect(server.url)
    held, awaited = leaving.RLock(name), leaving.FairLock(f"{name}/awaited")
    held.acquire()
    outcome: list[BaseException] = []

    def wait() -> None:
        try:
            awaited.acquire()
        except fencedlock.AcquireCancelledError as error:
            outcome.append(error)

    with client.RLock(awaited.name):
        thread = threading.Thread(target=wait)
        thread.start()
        eventually(lambda: client.inspect(awaited.name).waiters)
        leaving.close()
        thread.join(10)
        assert outcome
        assert client.inspect(awaited.name).waiters == ()
    assert server.leftovers(name) == set()
    leaving.close()
    with pytest.raises(fencedlock.NotOwnedError):
        held.release()
    for use in (held.acquire, held.info, lambda: leaving.RLock("x"), lambda: list(leaving.locks())):
        with pytest.raises(fencedlock.ConfigurationError, match="closed"):
            use()
    assert not [
        thread
        for thread in threading.enumerate()
        if thread.name.startswith("fencedlock") and thread in _threads_of(leaving)
    ]


def _threads_of(client: fencedlock.Client) -> list[threading.Thread | None]:
    return [client._state.scheduler._worker._thread]


@pytest.mark.parametrize("when", ["acquire", "begin"])
def test_closing_ends_an_acquisition_whose_grant_is_on_its_way(
    when: str,
    server: LockServer,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The grant has just been received, or has just been registered as a hold."""
    leaving = connect(server.url)
    leaving._state.listen(5)
    lock = leaving.RLock(name)
    bound = type(leaving._state.entry(name).bound)
    where = bound if when == "acquire" else Scheduler
    original, withdraw, believed = getattr(where, when), bound.withdraw, list[Any]()

    def overtaken(*arguments: Any, **options: Any) -> object:
        answer = original(*arguments, **options)
        leaving.close()
        return answer

    def withdrawing(*arguments: Any) -> None:
        believed.extend(each for each in leaving._state.scheduler.holds() if each.is_active())
        withdraw(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(bound, "withdraw", withdrawing)
        patch.setattr(where, when, overtaken)
        with pytest.raises(fencedlock.AcquireCancelledError, match="closed"):
            lock.acquire()
    assert not believed, "who closes has ended the claim while the hold was believed in"
    assert not lock._is_owned()
    with client.RLock(name):
        pass


class _InterruptedOnce(dict[Any, Any]):
    """A dict in which Ctrl-C comes just after the first entry was taken out."""

    interrupted = False

    def pop(self, *arguments: Any) -> Any:
        popped = super().pop(*arguments)
        if not self.interrupted:
            self.interrupted = True
            raise KeyboardInterrupt
        return popped


def test_ctrl_c_in_a_renewal_leaves_no_hold_without_its_renewals(
    client: fencedlock.Client, name: str
) -> None:
    """A renewal also plans the renewals of earlier holds, of this thread and of others."""
    locks = [client.RLock(f"{name}/{number}") for number in range(2)]
    heartbeat = client._state.scheduler
    with heartbeat._mutex:  # so that the heartbeat's thread has moved none of them yet
        for lock in locks:
            lock.acquire()
        newcomers = _InterruptedOnce(heartbeat._due_times._newcomers)
        heartbeat._due_times._newcomers = newcomers
        with pytest.raises(KeyboardInterrupt):
            locks[0].renew()
        assert {hold.bound.name for hold in heartbeat.holds()} == {lock.name for lock in locks}
    for lock in locks:
        lock.release()
    assert heartbeat.holds() == []


def test_ctrl_c_in_the_middle_of_a_release_lets_nobody_believe_in_the_lock(
    server: LockServer,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lock, stranger = client.RLock(name), connect(server.url).RLock(name)
    bound = client._state.entry(name).bound
    lock.acquire()
    release = type(bound).release

    def interrupted(*arguments: Any, **options: Any) -> object:
        monkeypatch.setattr(type(bound), "release", release)
        raise KeyboardInterrupt

    monkeypatch.setattr(type(bound), "release", interrupted)
    with pytest.raises(KeyboardInterrupt):
        lock.release()
    assert not lock._is_owned()
    assert stranger.acquire(timeout=5)  # the background has released it
    assert lock.acquire(False) is False
    stranger.release()
    with lock:
        lock.ensure_held()


def test_ctrl_c_on_the_way_into_a_nested_body_releases_only_one_level(
    client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = client.RLock(name)
    reported: list[Any] = []
    with lock:
        with monkeypatch.context() as patch:
            patch.setattr(Hold, "fencing_token", property(_interrupt))
            patch.setattr(client._state.scheduler, "dropped", reported.append)
            with pytest.raises(KeyboardInterrupt), lock:
                pass
        assert lock.depth == 1
        # With a hold, the heartbeat would release the outer level too.
        assert [each.hold for each in reported] == [None]


def test_ctrl_c_on_the_way_into_the_body_releases(
    client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = client.RLock(name)
    with monkeypatch.context() as patch:
        patch.setattr(Handle, "enter_thread", _interrupt)
        with pytest.raises(KeyboardInterrupt), lock:
            pass
    assert not lock._is_owned()
    assert not lock.locked()


def _interrupt(*_: object, **__: object) -> None:
    raise KeyboardInterrupt


def test_a_client_that_is_dropped_ends_its_threads(server: LockServer, name: str) -> None:
    dropped = fencedlock.connect(server.url)
    with dropped.RLock(name):
        heartbeat = dropped._state.scheduler
        assert heartbeat.started
    del dropped
    collect_garbage()
    heartbeat.wait(Deadline(10))
    assert heartbeat._worker.ended.is_set()


def test_locks_that_come_by_pickle_share_one_client(server: LockServer, name: str) -> None:
    client = fencedlock.connect(server.url, ttl=9)
    packed = pickle.dumps(client.RLock(name))
    client.close()
    copies = [pickle.loads(packed) for _ in range(5)]
    assert len({id(handle_of(copy).client) for copy in copies}) == 1
    again = handle_of(copies[0]).client
    del copies
    collect_garbage()
    assert handle_of(pickle.loads(packed)).client is again
    again.close()


def test_a_forced_release_names_its_token(client: fencedlock.Client, name: str) -> None:
    with client.RLock(name) as token:
        bound = client._state.backend.bind_lock(name)
        assert bound.force_release(int(token) - 1, 5) is False
        assert client.inspect(name).token == int(token)


class _LocksWhenCollected:
    def __init__(self, lock: fencedlock.RLock) -> None:
        self.lock = lock

    def __del__(self) -> None:
        if self.lock.acquire(timeout=5):
            self.lock.release()


def test_a_destructor_that_locks_may_run_in_the_middle_of_anything(
    client: fencedlock.Client, name: str
) -> None:
    lock = client.RLock(f"{name}/destructor")
    table = client._state
    with table.mutex, table.scheduler._mutex:
        doomed = _LocksWhenCollected(lock)
        del doomed
    assert not lock._is_owned()


def test_closing_while_a_grant_becomes_a_hold_leaves_nothing(
    server: LockServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(server.url)
    monkeypatch.setattr(client._state.scheduler, "begin", lambda *_: client.close())
    with pytest.raises(fencedlock.AcquireCancelledError):
        client.RLock(name).acquire()
    assert not connect(server.url).inspect(name).locked


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["thread", "task"])
def test_closing_beside_the_first_request_leaves_nothing(
    kind: str, server: LockServer, connect: Connect, name: str
) -> None:
    """A new client does not know the server's time, so it may have to ask twice."""
    other, random_ = connect(server.url), random.Random(1)

    def one(number: int) -> None:
        client = connect(server.url, ttl=20)
        lock = client.RLock(f"{name}/{number}")
        thread = threading.Thread(target=suppressed, args=(lock.acquire,))
        thread.start()
        time.sleep(random_.uniform(0, 0.004))
        client.close()
        thread.join(10)
        assert not thread.is_alive()

    async def task(number: int) -> None:
        client = connect(server.url, ttl=20)
        lock = fencedlock.asyncio.RLock(f"{name}/{number}", client=client)
        waiting = asyncio.create_task(lock.acquire())
        await asyncio.sleep(random_.uniform(0.001, 0.005))
        await client.aclose()
        done, _ = await asyncio.wait((waiting,), timeout=10)
        assert done
        waiting.exception()

    async def tasks() -> None:
        for number in range(CLOSES):
            await task(number)

    if kind == "task":
        asyncio.run(tasks())
    else:
        for number in range(CLOSES):
            one(number)
    assert [info.name for info in other.locks(f"{name}/")] == []


def suppressed(action: Callable[[], object]) -> None:
    with contextlib.suppress(fencedlock.FencedLockError):
        action()


# gRPC keeps a mutex of its own, so closing a client of etcd there may take its 5 s.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "closes"),
    [
        ("redis", False),
        ("redis", True),
        ("etcd", False),
        pytest.param("postgresql", False, marks=pytest.mark.slow),
        pytest.param("postgresql", True, marks=pytest.mark.slow),
    ],
    indirect=["server"],
)
def test_a_handler_uses_a_client_whose_first_call_is_under_way(
    closes: bool, server: LockServer, connect: Connect, name: str
) -> None:
    """No thread for which the handler waits may wait for what the interrupted call holds."""
    slow: list[float] = []

    def handle(*_: object) -> None:
        begun = time.monotonic()
        suppressed(client.close if closes else use)  # the client may be closed already
        slow.append(time.monotonic() - begun)

    def use() -> None:
        with client.RLock(f"{name}/handler"):
            pass

    before = signal.signal(signal.SIGALRM, handle)
    try:
        for number in range(CLOSES):
            client = connect(server.url, ttl=20)
            lock = client.RLock(name)
            signal.setitimer(signal.ITIMER_REAL, 0.00003 + number * 2e-5)
            suppressed(lock.acquire)
            signal.setitimer(signal.ITIMER_REAL, 0)
            client.close()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert slow
    assert max(slow) < CLOSE_SECONDS, "a deadlock ends only with the time limit"


@pytest.mark.parametrize("busy_seconds", [0, 3])
def test_a_handler_uses_a_lock_while_its_thread_is_about_to_wait(
    busy_seconds: float,
    server: LockServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The handler interrupts code that has taken the mutex of the client.

    The thread that hears of releases needs this mutex, and so does the one that renews leases.
    """
    client, other = connect(server.url, ttl=2), connect(server.url)
    theirs, in_handler = other.Lock(name), other.Lock(f"{name}/handler")
    waiting, handled = Claim.waiting, list[str]()

    def handle() -> None:
        theirs.release()
        time.sleep(0.2)  # the client hears of this release
        threading.Timer(busy_seconds, in_handler.release).start()
        with client.RLock(in_handler.name):
            handled.append("done")

    def interrupted(claim: Claim, answer: Any) -> None:
        if not handled:
            handled.append("began")
            handle()
        waiting(claim, answer)

    theirs.acquire()
    in_handler.acquire()
    kept, lock = client.RLock(f"{name}/kept"), client.RLock(name)
    with kept:
        monkeypatch.setattr(Claim, "waiting", interrupted)
        assert lock.acquire(timeout=20)
        kept.ensure_held()
    lock.release()
    assert handled == ["began", "done"]


def test_who_works_under_a_lock_learns_that_its_client_was_closed(
    server: LockServer, connect: Connect, name: str
) -> None:
    told: list[str] = []
    client = connect(server.url, ttl=20, on_lost=lambda lock, reason: told.append(reason))

    async def main() -> None:
        entered = asyncio.Event()

        async def body() -> None:
            async with fencedlock.asyncio.RLock(name, client=client).cancelling():
                entered.set()
                await asyncio.sleep(60)

        task = asyncio.create_task(body())
        await entered.wait()
        await client.aclose()
        with pytest.raises(fencedlock.LockLostError, match="its client was closed"):
            await task

    asyncio.run(main())
    eventually(lambda: told == ["its client was closed"])
