"""A signal handler or a finalizer can acquire a lock at any point of a call on the same lock.

The leases are longer than any timeout here, so a handler that waits for the call which it has
interrupted makes a test fail.
"""

import gc
import itertools
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from typing import Any

import pytest

import fencedlock
from fencedlock import Client
from fencedlock._core.claims import Claim
from fencedlock._platform.threads import is_service_thread
from fencedlock._runtime.callers import owners
from fencedlock._runtime.drivers.thread_driver import ThreadAcquisition
from fencedlock._runtime.state import local_queues
from fencedlock._runtime.upkeep.lifecycle import CLOSE_SECONDS
from tests.runtime import helpers
from tests.runtime.helpers import CLOSES, suppressed
from tests.support.contenders import visit
from tests.support.fixture_types import Connect
from tests.support.interrupts import Handler
from tests.support.servers import LockServer
from tests.support.waiting import eventually, is_free

server = helpers.server  # runs a test once on each family of servers

TTL_SECONDS = 300
PATIENCE_SECONDS = 60

EVERY_PLACE = bool(os.environ.get("FENCEDLOCK_EVERY_PLACE"))
STEPS = {"memory": 1, "valkey": 1}
"""The stride between the interruption points that are tried. Other backends have hundreds.

Set ``FENCEDLOCK_EVERY_PLACE=1`` to try them all.
"""
OTHER_STEP = 11


@pytest.fixture(params=["memory", "valkey", "quorum", "etcd35", "postgresql"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def _interrupted_calls() -> str:
    frames = [frame for frame in traceback.extract_stack() if "fencedlock/_" in frame.filename]
    return " > ".join(f"{frame.name}:{frame.lineno}" for frame in frames)


class Stage:
    """A client whose main thread is interrupted, and a second client that observes the lock."""

    def __init__(self, client: Client, other: Client, name: str, step: int) -> None:
        self.client = client
        self.other = other
        self.name = name
        self.step = step
        self.pool = ThreadPoolExecutor(4)
        self.errors: list[BaseException] = []
        self._handler = Handler(0, list)

    def assert_closed_to_others(self) -> None:
        """Check on the server that the lock is held. No handler interrupts this check."""
        handler = self._handler
        if handler.came or threading.current_thread() is not threading.main_thread():
            assert self.other.inspect(self.name).locked
            return
        handler.came = True
        assert self.other.inspect(self.name).locked
        handler.came = False

    def at_each_place(
        self,
        act: Callable[[], object],
        handle: Callable[[], object],
        prepare: Callable[[], object] = lambda: None,
    ) -> None:
        def handle_and_record() -> None:
            try:
                handle()
            except BaseException as error:  # the interrupted call might swallow it
                error.add_note(_interrupted_calls())
                self.errors.append(error)

        for number in itertools.count(1, self.step):
            prepare()
            handler = self._handler = Handler(number, handle_and_record)
            try:
                handler.run(act)
                if self.errors:
                    raise self.errors[0]
                eventually(lambda: is_free(self.other, self.name))
            except BaseException as error:
                error.add_note(f"place {number}: {handler.where}")
                raise
            if not handler.came:
                break
        assert number > 20
        eventually(lambda: not self.client._state.claims)
        assert not self.client._state.queues._by_key


@pytest.fixture
def stage(backend: LockServer, server_kind: str, connect: Connect, name: str) -> Iterator[Stage]:
    client, other = (connect(backend.url, ttl=TTL_SECONDS) for _ in range(2))
    step = 1 if EVERY_PLACE else STEPS.get(server_kind, OTHER_STEP)
    made = Stage(client, other, name, step)
    with made.pool:
        yield made
        client.close()


@pytest.mark.parametrize("kind", ["RLock", "FairLock"])
@pytest.mark.parametrize("depth", [1, 2])
def test_a_handler_acquires_an_uncontended_lock_without_waiting(
    kind: str, depth: int, stage: Stage
) -> None:
    lock = getattr(fencedlock, kind)(stage.name, client=stage.client)
    visit(lock)
    tokens: list[int] = []

    def act(levels: int = depth) -> None:
        with lock as token:
            tokens.append(int(token))
            if levels > 1:
                act(levels - 1)
            stage.assert_closed_to_others()
            lock.ensure_held()

    def handle() -> None:
        with lock.within(0) as token:
            tokens.append(int(token))
            stage.assert_closed_to_others()

    stage.at_each_place(act, handle)
    assert tokens == sorted(tokens)


def test_a_nonblocking_acquire_succeeds_despite_a_handler(stage: Stage) -> None:
    lock = fencedlock.RLock(stage.name, client=stage.client)

    def act() -> None:
        with lock.within(0):
            stage.assert_closed_to_others()

    act()
    stage.at_each_place(act, act)


@pytest.mark.parametrize("kind", ["RLock", "FairLock"])
@pytest.mark.expensive(cases=2)
def test_a_handler_waits_only_for_the_other_holder(kind: str, stage: Stage) -> None:
    lock = getattr(fencedlock, kind)(stage.name, client=stage.client)
    theirs = fencedlock.Lock(stage.name, client=stage.other)
    releases: list[Future[None]] = []

    def release_for_a_waiter() -> None:
        eventually(lambda: stage.other.inspect(stage.name).waiters)
        theirs.release()

    def prepare() -> None:
        for release in releases:
            release.result()
        theirs.acquire()
        releases[:] = [stage.pool.submit(release_for_a_waiter)]

    def act() -> None:
        with lock.within(PATIENCE_SECONDS):
            stage.assert_closed_to_others()

    prepare()
    act()
    stage.at_each_place(act, act, prepare)


@pytest.mark.parametrize(
    ("server_kind", "has_member"), [("memory", True), ("valkey", True), ("valkey", False)]
)
def test_a_handler_during_a_hand_off_preserves_mutual_exclusion(
    has_member: bool, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first of two threads may wait at the server. The release passes the lock to the next."""
    monkeypatch.setattr(local_queues, "BATCH_REQUEST_SECONDS", 600)
    lock = fencedlock.RLock(stage.name, client=stage.client)
    inside = threading.RLock()
    tokens: list[int] = []
    rivals: list[Future[None]] = []

    def work() -> None:
        with lock.within(PATIENCE_SECONDS) as token:
            assert inside.acquire(blocking=False)
            tokens.append(int(token))
            stage.assert_closed_to_others()
            inside.release()

    def prepare() -> None:
        while rivals:
            rivals.pop().result()
        lock.acquire()
        for batch_seconds in (0 if has_member else 600, 600):
            monkeypatch.setattr(local_queues, "BATCH_SECONDS", batch_seconds)
            rivals.append(stage.pool.submit(work))
            eventually(lambda: len(lock.info().waiters) == len(rivals))

    stage.at_each_place(lock.release, work, prepare)
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("server_kind", ["memory", "valkey"])
@pytest.mark.parametrize("kind", ["Lock", "permit", "read and write"])
def test_non_reentrant_locks_are_never_held_twice(kind: str, stage: Stage) -> None:
    """The handler finds these locks busy while the main thread holds them."""
    first: Any
    second: Any
    if kind == "Lock":
        first = second = fencedlock.Lock(stage.name, client=stage.client)
    elif kind == "permit":
        first = second = fencedlock.BoundedSemaphore(stage.name, 1, client=stage.client)
    else:
        both = fencedlock.RWLock(stage.name, client=stage.client)
        first, second = both.read, both.write
    is_inside = False
    successes = []

    def act() -> None:
        nonlocal is_inside
        with first:
            is_inside = True
            stage.assert_closed_to_others()
            is_inside = False

    def handle() -> None:
        try:
            is_acquired = second.acquire(blocking=False)
        except fencedlock.WouldDeadlockError:  # a reader asks to write
            return
        if is_acquired:
            successes.append(True)
            assert not is_inside
            second.release()

    act()
    stage.at_each_place(act, handle)
    assert len(successes) > 20


@pytest.mark.parametrize("server_kind", ["memory", "valkey"])
def test_a_lock_that_the_handler_keeps_is_not_granted_again(stage: Stage) -> None:
    ours, handlers = (
        fencedlock.Lock(stage.name, client=stage.client),
        fencedlock.Lock(stage.name, client=stage.client),
    )

    for number in itertools.count(1):
        handler = Handler(number, lambda: handlers.acquire(blocking=False))
        handler.run(lambda: ours.acquire(blocking=False))
        (holder,) = [lock for lock in (ours, handlers) if lock.owned()]
        assert stage.other.inspect(stage.name).token_number == int(holder.token), handler.where
        holder.release()
        assert is_free(stage.other, stage.name), handler.where
        if not handler.came:
            break
    assert number > 20


@pytest.mark.parametrize("server_kind", ["memory", "valkey"])
def test_release_with_keep_blocks_other_clients_despite_a_handler(stage: Stage) -> None:
    for number in itertools.count(1):
        lock = fencedlock.RLock(f"{stage.name}/{number}", client=stage.client)

        def try_it(lock: fencedlock.RLock = lock) -> None:
            if lock.acquire(blocking=False):
                lock.release()

        lock.acquire()
        handler = Handler(number, try_it)
        handler.run(lambda: lock.release(keep=TTL_SECONDS))  # noqa: B023
        assert not fencedlock.RLock(lock.name, client=stage.other).acquire(blocking=False), (
            handler.where
        )
        if not handler.came:
            break
    assert number > 10


@pytest.mark.parametrize("server_kind", ["memory", "valkey"])
def test_a_handler_does_not_hide_a_loss_from_the_release(stage: Stage) -> None:
    lock = fencedlock.RLock(stage.name, client=stage.client)

    def handle() -> None:
        with suppress(fencedlock.LockLostError):
            visit(lock)

    for number in itertools.count(1):
        lock.acquire()
        stage.other.force_release(stage.name)
        visit(fencedlock.RLock(stage.name, client=stage.other))
        handler = Handler(number, handle)
        with pytest.raises(fencedlock.LockLostError):
            handler.run(lock.release)
        if not handler.came:
            break
    assert number > 10


# --- handlers that run while other threads wait


def _interrupt_first_sleep(monkeypatch: pytest.MonkeyPatch, handle: Callable[[], object]) -> None:
    """Call ``handle`` once, when the main thread has queued at the server and is about to sleep."""
    sleep = ThreadAcquisition.sleep
    pending = [handle]

    async def interrupted(self: Any, claim: Any, seconds: float, *, at_server: bool) -> None:
        if at_server and pending and threading.current_thread() is threading.main_thread():
            pending.pop()()
        await sleep(self, claim, seconds, at_server=at_server)

    monkeypatch.setattr(ThreadAcquisition, "sleep", interrupted)


@pytest.mark.parametrize("server_kind", ["valkey"])
def test_a_handler_waits_at_the_server_and_not_behind_other_threads(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those threads may depend on the interrupted call, for example on its connection."""
    lock, theirs = (
        fencedlock.RLock(stage.name, client=stage.client),
        fencedlock.Lock(stage.name, client=stage.other),
    )

    def waiters_at_server() -> int:
        return len(stage.other.inspect(stage.name).waiters)

    def release_for_the_handler() -> None:
        main = str(threading.main_thread().native_id)
        state = stage.client._state

        def handler_has_queued() -> bool:
            claims = [each for each in state.registered_claims() if each.id not in interrupted]
            return any(each.has_queued and each.owner.holder.endswith(main) for each in claims)

        try:
            eventually(handler_has_queued, 20)
        finally:
            theirs.release()

    def handle() -> None:
        interrupted.update(stage.client._state.claims)
        stage.pool.submit(visit, lock)
        eventually(lambda: waiters_at_server() == 2)
        released = stage.pool.submit(release_for_the_handler)
        visit(lock)
        released.result()

    interrupted: set[str] = set()
    theirs.acquire()
    _interrupt_first_sleep(monkeypatch, handle)
    visit(lock)
    assert interrupted


@pytest.mark.parametrize("server_kind", ["valkey"])
def test_a_handler_that_interrupts_an_inspection_leaves_the_backlog(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The threads ahead of the handler may need the connection of the interrupted request."""
    lock, theirs = (
        fencedlock.RLock(stage.name, client=stage.client),
        fencedlock.Lock(stage.name, client=stage.other),
    )
    backend: Any = stage.client._state.backend
    execute = backend.connections.execute

    def await_waiters(count: int) -> None:
        eventually(lambda: len(stage.other.inspect(stage.name).waiters) == count, 20)

    def release_for_the_handler() -> None:
        try:
            await_waiters(3)
        finally:
            theirs.release()

    def interrupted(*arguments: object, **options: object) -> object:
        if threading.current_thread() is threading.main_thread():
            monkeypatch.setattr(backend.connections, "execute", execute)
            visit(lock)
        return execute(*arguments, **options)

    theirs.acquire()
    for count in (1, 2):  # the first thread needs no local queue, and the second fills it
        stage.pool.submit(visit, lock)
        await_waiters(count)
    released = stage.pool.submit(release_for_the_handler)
    monkeypatch.setattr(backend.connections, "execute", interrupted)
    lock.info()
    released.result()


@pytest.mark.parametrize("server_kind", ["valkey"])
def test_a_member_that_is_stuck_in_a_handler_does_not_block_the_backlog(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock, theirs = (
        fencedlock.RLock(stage.name, ttl=2, client=stage.client),
        fencedlock.Lock(stage.name, client=stage.other),
    )
    joined = []

    def join_a_worker() -> None:
        worker = stage.pool.submit(visit, fencedlock.RLock(stage.name, client=stage.client))
        eventually(lambda: stage.client._state.queues.backlog_of(stage.name) or worker.done())
        theirs.release()
        joined.append(worker.result(PATIENCE_SECONDS))

    with fencedlock.Lock(f"{stage.name}/busy", client=stage.other) as busy:
        # No claim skips its queue if the name has had rivals, and the client has another claim.
        entry = stage.client._state.entry(stage.name)
        entry._has_had_rivals = True
        stage.pool.submit(visit, fencedlock.RLock(busy.lock, client=stage.client))
        eventually(lambda: stage.other.inspect(busy.lock).waiters)
        theirs.acquire()
        _interrupt_first_sleep(monkeypatch, join_a_worker)
        with suppress(fencedlock.LockLostError):  # the lease is short
            visit(lock)
    assert joined


# --- finalizers


def test_a_finalizer_can_acquire_while_the_thread_owner_is_created(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    make = owners.ThreadOwner.__init__
    tokens = []

    def interrupted(self: Any, life: Any) -> None:
        monkeypatch.undo()
        tokens.append(visit(lock))
        make(self, life)

    with fencedlock.connect("memory://") as client, ThreadPoolExecutor(1) as pool:
        lock = fencedlock.RLock("first use", client=client)
        monkeypatch.setattr(owners.ThreadOwner, "__init__", interrupted)
        tokens.append(pool.submit(visit, lock).result())
    assert len(tokens) == 2


class Finalized:
    """An object in a reference cycle, whose finalizer enters a context manager."""

    def __init__(self, lock: AbstractContextManager[object], outcomes: list[object]) -> None:
        self._lock = lock
        self._outcomes = outcomes
        self._cycle = self

    def __del__(self) -> None:
        try:
            with self._lock:
                self._outcomes.append("entered")
        except fencedlock.FencedLockError as error:
            self._outcomes.append(error)


@pytest.mark.parametrize("is_busy", [False, True], ids=["free", "busy"])
def test_a_finalizer_in_the_heartbeat_does_not_wait(is_busy: bool, stage: Stage) -> None:
    outcomes: list[object] = []
    lock = fencedlock.RLock(stage.name, client=stage.client)
    scheduler = stage.client._state.scheduler
    theirs = fencedlock.RLock(stage.name, client=stage.other)
    if is_busy:
        theirs.acquire()

    def collect(_timeout_seconds: float) -> None:
        Finalized(lock, outcomes)
        gc.collect()

    gc.disable()  # another thread must not be the one that collects
    try:
        scheduler.clean_up("a collection", collect, lambda: float("inf"))
        (outcome,) = eventually(lambda: outcomes)
    finally:
        gc.enable()
    if is_busy:
        assert type(outcome) is fencedlock.WouldDeadlockError
        assert "finalizer" in str(outcome)
        theirs.release()
    else:
        assert outcome == "entered"
    eventually(lambda: is_free(stage.other, stage.name))


@pytest.mark.parametrize("server_kind", ["valkey"])
def test_an_on_lost_callback_can_wait_for_a_lock(stage: Stage) -> None:
    seen: list[bool] = []
    busy = fencedlock.Lock(f"{stage.name}/busy", client=stage.other)

    def on_lost(*_: object) -> None:
        with fencedlock.RLock(busy.name, client=stage.client):
            seen.append(is_service_thread())

    lock = fencedlock.RLock(stage.name, on_lost=on_lost, client=stage.client)
    with busy, pytest.raises(fencedlock.LockLostError), lock:
        stage.other.force_release(stage.name)
        with pytest.raises(fencedlock.LockLostError):
            lock.renew()
        eventually(lambda: busy.info().waiters)
    assert eventually(lambda: seen) == [False]


# --- handlers that interrupt a call for a different lock


# The etcd case with close() is left out: gRPC may block for the whole close timeout of 5 s.
@pytest.mark.parametrize(
    ("server", "closes"),
    [
        ("redis", False),
        ("redis", True),
        ("etcd", False),
        ("postgresql", False),
        ("postgresql", True),
    ],
    indirect=["server"],
)
def test_a_handler_does_not_deadlock_with_a_clients_first_call(
    closes: bool, server: LockServer, connect: Connect, name: str
) -> None:
    """The handler must not wait for a thread that needs a mutex held by the interrupted call."""
    slow: list[float] = []

    def handle(*_: object) -> None:
        begun = time.monotonic()
        suppressed(client.close if closes else use)  # the client may be closed already
        slow.append(time.monotonic() - begun)

    def use() -> None:
        with fencedlock.RLock(f"{name}/handler", client=client):
            pass

    before = signal.signal(signal.SIGALRM, handle)
    try:
        for number in range(CLOSES):
            client = connect(server.url, ttl=20)
            lock = fencedlock.RLock(name, client=client)
            signal.setitimer(signal.ITIMER_REAL, 0.00003 + number * 2e-5)
            suppressed(lock.acquire)
            signal.setitimer(signal.ITIMER_REAL, 0)
            suppressed(lock.release)
            client.close()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert slow
    assert max(slow) < CLOSE_SECONDS, "a deadlock ends only with the time limit"


@pytest.mark.parametrize("busy_seconds", [0, 3])
def test_a_handler_can_acquire_while_its_thread_holds_the_client_mutex(
    busy_seconds: float,
    server: LockServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The handler interrupts code that has taken the mutex of the client.

    The listener thread and the heartbeat thread both need this mutex.
    """
    client, other = connect(server.url, ttl=2), connect(server.url)
    theirs, in_handler = (
        fencedlock.Lock(name, client=other),
        fencedlock.Lock(f"{name}/handler", client=other),
    )
    waiting, handled = Claim.waiting, list[str]()

    def handle() -> None:
        theirs.release()
        time.sleep(0.2)  # the client is notified of this release
        threading.Timer(busy_seconds, in_handler.release).start()
        with fencedlock.RLock(in_handler.name, client=client):
            handled.append("done")

    def interrupted(claim: Claim, answer: Any) -> None:
        if not handled:
            handled.append("began")
            handle()
        waiting(claim, answer)

    theirs.acquire()
    in_handler.acquire()
    kept, lock = (
        fencedlock.RLock(f"{name}/kept", client=client),
        fencedlock.RLock(name, client=client),
    )
    with kept:
        monkeypatch.setattr(Claim, "waiting", interrupted)
        assert lock.acquire(timeout=20)
        kept.ensure_held()
    lock.release()
    assert handled == ["began", "done"]
