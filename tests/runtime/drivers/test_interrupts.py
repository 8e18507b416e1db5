"""An exception from a signal handler (an interrupt) is safe at any point of a call.

The exception propagates unchanged, and leaks nothing in the process or on the server.
"""

import gc
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import redis

import fencedlock
from fencedlock import errors
from fencedlock._backends.etcd.keys import FloorHistory, FloorStep
from fencedlock._backends.redis.cluster import redirects
from fencedlock._backends.redis.transport.wire import BoundedSocket
from fencedlock._core.capabilities import Feature
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import raised_by_handler
from tests.support.any_server import shared_server
from tests.support.first_calls import FIRST_CALLS
from tests.support.fixture_types import Connect, NewProxy, NewServer, ServerOf
from tests.support.interrupts import Interrupt, TimeLimit, TimeLimitError
from tests.support.proxy import HOLD
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import eventually, is_free

# A test repeats its call for up to a thousand places, which takes minutes on a busy machine.
pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("unentered_statements")]

MAX_PLACES = 5000
TTL_SECONDS = 20.0


@pytest.fixture(params=["redis", "quorum", "etcd", "postgresql"])
def server(
    request: pytest.FixtureRequest,
    server_of: ServerOf,
    _servers: dict[str, LockServer],
    short_folder: Path,
) -> LockServer:
    """A lock server of each kind that has its own code for sending requests."""
    if request.param == "quorum":
        return shared_server(_servers, short_folder, "quorum")  # type: ignore[no-any-return]
    return server_of(request.param)


@pytest.fixture(autouse=True)
def _no_collections() -> Iterator[None]:
    """Turns off the garbage collector.

    A collection can run a finalizer at any point, and Python ignores exceptions in finalizers.
    """
    gc.collect()
    gc.disable()
    yield
    gc.enable()


class _Stage:
    """A client whose calls are interrupted, and another client that observes the lock."""

    def __init__(self, connect: Connect, server: LockServer, name: str) -> None:
        self.client = connect(server.url, ttl=TTL_SECONDS)
        self.other = connect(server.url, ttl=TTL_SECONDS)
        self.lock = fencedlock.RLock(name, client=self.client)
        self.theirs = fencedlock.RLock(name, client=self.other)
        with self.lock:
            pass  # run the one-time setup
        with self.theirs:
            pass

    def nothing(self) -> None:
        """The lock is free before the call."""

    def hold(self) -> None:
        self.lock.acquire()

    def hold_there(self) -> None:
        self.theirs.acquire()

    def free(self) -> None:
        self.lock.acquire()
        self.lock.release()

    def within(self) -> None:
        with self.lock.within(60):
            pass

    def with_statement(self) -> None:
        with self.lock:
            pass

    def nested(self) -> None:
        with self.lock, self.lock:
            pass

    def detach(self) -> None:
        self.lock.detach(ttl=0.1)

    def renew(self) -> None:
        self.lock.renew(9)

    def wait(self) -> None:
        self.lock.acquire(timeout=0.02)

    def wait_for_condition(self) -> None:
        condition = threading.Condition(self.lock)  # type: ignore[arg-type]
        condition.acquire()
        try:
            condition.wait(0.01)
        finally:
            if self.lock._is_owned():
                self.lock.release()

    def let_go(self) -> None:
        """Release what the caller still owns, as it would release a lock of ``threading``."""
        for lock in (self.lock, self.theirs):
            while lock._is_owned():
                lock.release()

    def is_free(self) -> bool:
        return is_free(self.other, self.lock.name)

    def open_two_connections(self) -> None:
        """Keep a Redis connection free for the next call, even while the heartbeat uses another.

        Interrupts of a call that connects have a test of their own.
        """
        backend: Any = self.client._state.backend
        ping = b"*1\r\n$4\r\nPING\r\n"

        def ask_on_another(_wire: object, packed: bytes) -> object:
            return backend.connections.ask(packed, TTL_SECONDS)

        backend.connections.execute(ping, TTL_SECONDS, now_seconds(), exchange=ask_on_another)

    def works(self) -> bool:
        """Return True if another thread can use the client, and nobody holds its mutex."""
        outcome: list[bool] = []

        def use() -> None:
            with self.client._state.mutex:
                pass
            lock = fencedlock.RLock(f"{self.lock.name}/works", client=self.client)
            outcome.append(lock.acquire(timeout=5))
            lock.release()

        thread = threading.Thread(target=use, daemon=True)
        thread.start()
        thread.join(20)
        return outcome == [True]


@pytest.fixture
def stage(connect: Connect, server: LockServer, name: str) -> _Stage:
    return _Stage(connect, server, name)


KINDS = (TimeLimit, TimeLimitError, KeyboardInterrupt)
CALLS = {
    "free": ("nothing", "free"),
    "release": ("hold", "let_go"),
    "with": ("nothing", "with_statement"),
    "within": ("nothing", "within"),
    "nested": ("nothing", "nested"),
    "renew": ("hold", "renew"),
    "detach": ("hold", "detach"),
    "wait": ("hold_there", "wait"),
    "Condition.wait": ("nothing", "wait_for_condition"),
}


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(call, marks=pytest.mark.needs(Feature.DETACH) if call == "detach" else ())
        for call in CALLS
    ],
)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.expensive(cases=10)
def test_an_interrupt_anywhere_in_a_call_propagates_and_leaks_no_lock(
    call: str, kind: type[BaseException], stage: _Stage, server: LockServer
) -> None:
    prepare, act = (getattr(stage, method) for method in CALLS[call])
    faults = []
    # A call to etcd or to a quorum has hundreds of interruption points. Each kind of exception is
    # raised at a different subset of the points.
    first, step = (1, 1) if type(server) is RedisServer else (1 + KINDS.index(kind), 3 * len(KINDS))
    for number in range(first, MAX_PLACES, step):
        prepare()
        interrupt, caught = Interrupt(number, kind), None
        try:
            interrupt.run(act)
        except BaseException as error:
            caught = error
        if not interrupt.came:
            assert caught is None
            break
        if type(caught) is not kind:
            faults.append(f"{number} {interrupt.where}: {caught!r} came out")
        if call in ("with", "within", "nested"):  # the with block releases the lock
            eventually(lambda: not stage.lock._is_owned())
        caught = None
        stage.let_go()
        if not stage.works():
            pytest.fail(f"{number} {interrupt.where}: another thread can't use the client any more")
        eventually(stage.is_free)
    assert faults == []
    assert number > 10
    stage.let_go()


@pytest.mark.parametrize("server", ["redis"], indirect=True)
@pytest.mark.parametrize("is_busy", [False, True], ids=["free", "busy"])
def test_an_interrupt_anywhere_in_a_multilock_leaves_no_lock_held(
    is_busy: bool, stage: _Stage, name: str
) -> None:
    locks = [fencedlock.RLock(f"{name}/{number}", client=stage.client) for number in range(4)]
    multi = fencedlock.MultiLock(locks).within(0)
    busy = fencedlock.RLock(f"{name}/1", client=stage.other)

    def use() -> None:
        with suppress(fencedlock.AcquireTimeoutError), multi:
            pass

    def are_free() -> bool:
        held = {each.name for each in locks if stage.other.inspect(each.name).locked}
        return held == ({busy.name} if is_busy else set())

    with busy if is_busy else nullcontext():
        for number in range(1, MAX_PLACES):
            stage.open_two_connections()
            interrupt = Interrupt(number, TimeLimit)
            with suppress(TimeLimit):
                interrupt.run(use)
            if not interrupt.came:
                break
            # The ttl is 20 s, so this does not wait for the end of a lease.
            with suppress(AssertionError):
                eventually(are_free, 15)
            assert are_free(), interrupt.where
            assert not any(each.owned() for each in locks), interrupt.where
    assert number > 100


@pytest.mark.parametrize("server", ["redis"], indirect=True)
@pytest.mark.parametrize("size", [1, 2], ids=["in the backlog", "as a member"])
def test_an_interrupted_waiter_is_removed_from_the_local_queue(
    size: int, stage: _Stage, name: str
) -> None:
    state, lock = stage.client._state, fencedlock.FairLock(name, client=stage.client)
    state.backend.waiters_per_queue = size

    def visit() -> None:
        with lock:
            pass

    with ThreadPoolExecutor() as pool, stage.theirs:
        for count in (1, 2):  # the first waiter needs no local queue
            pool.submit(visit)
            eventually(lambda: len(stage.other.inspect(name).waiters) == count)  # noqa: B023
        (queue,) = state.queues._by_key.values()
        for number in range(1, MAX_PLACES):
            interrupt = Interrupt(number, TimeLimit)
            with suppress(TimeLimit):
                interrupt.run(lambda: lock.acquire(timeout=0.005))
            assert (len(queue._members), queue.backlog()) == (1, []), interrupt.where
            if not interrupt.came:
                break
    assert number > 10
    assert not state.queues._by_key


@pytest.mark.parametrize("server", ["redis"], indirect=True)
def test_an_interrupted_first_waiter_leaves_no_local_queue(stage: _Stage, name: str) -> None:
    lock = fencedlock.RLock(name, client=stage.client)
    with fencedlock.Lock(name, client=stage.client):
        assert not lock.acquire(timeout=0.005)  # subscribes to notifications
        for number in range(1, MAX_PLACES):
            interrupt = Interrupt(number, TimeLimit)
            with suppress(TimeLimit):
                interrupt.run(lambda: lock.acquire(timeout=0.005))
            assert not stage.client._state.queues._by_key, interrupt.where
            if not interrupt.came:
                break
    assert number > 10


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
@pytest.mark.parametrize("call", ["ping", "was_disconnected"])
def test_a_stored_interrupt_does_not_leak_a_pooled_connection(call: str, stage: _Stage) -> None:
    """A job queue may keep the error of a job, and thereby the variables of all its frames."""
    backend: Any = stage.client._state.backend
    act = stage.client.ping if call == "ping" else backend.was_disconnected
    kept = []
    for number in range(1, MAX_PLACES):
        stage.client.ping()
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(act)
        except TimeLimit as error:
            kept.append(error)
        eventually(lambda: not backend._server.pool._lent())
        if not interrupt.came:
            break
    assert len(kept) == number - 1 > 10


class LostByHandlerError(errors.LockLostError):
    """The error of a handler that has called ``ensure_held()`` of another lock."""

    def __init__(self) -> None:
        super().__init__("of a lock of the handler")


@pytest.mark.parametrize("server", ["redis"], indirect=True)
def test_a_lock_lost_error_from_a_signal_handler_leaves_nothing_held(stage: _Stage) -> None:
    """The interrupted call may mistake the handler's error for its own."""
    for number in range(1, MAX_PLACES):
        interrupt = Interrupt(number, LostByHandlerError)
        with suppress(LostByHandlerError):
            interrupt.run(stage.with_statement)
        if not interrupt.came:
            break
        eventually(stage.is_free)
    assert number > 10


def test_an_interrupted_close_can_be_retried_and_frees_no_lock(
    connect: Connect, server: LockServer, name: str
) -> None:
    other = connect(server.url)
    for number in range(1, MAX_PLACES):
        client = connect(server.url, ttl=TTL_SECONDS)
        lock = fencedlock.RLock(name, client=client)
        lock.acquire()
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(client.close)
        except TimeLimit:
            client.close()
        assert other.inspect(name).locked
        lock.release()
        assert is_free(other, name)
        eventually(lambda client=client: client._state.has_ended)
        if not interrupt.came:
            break
    assert number > 3


# If redis-py is interrupted while it connects, only reference counting closes its socket.
@pytest.mark.filterwarnings("ignore:unclosed <s:ResourceWarning")
@pytest.mark.alone  # On Redis, its 2,000 places take minutes of CPU time.
def test_an_interrupted_first_acquire_leaves_the_client_usable(
    connect: Connect, server: LockServer, name: str
) -> None:
    other = connect(server.url)
    for number in range(1, MAX_PLACES, 1 if type(server) is RedisServer else 5):
        client = connect(server.url, ttl=TTL_SECONDS)
        lock = fencedlock.RLock(name, client=client)
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(lock.acquire)
        except TimeLimit:
            assert not lock._is_owned()
        else:
            lock.release()
        assert lock.acquire(timeout=10)
        lock.release()
        client.close()
        eventually(lambda: is_free(other, name))
        if not interrupt.came:
            break
    assert number > 10


def _error_of_handler() -> BaseException:
    def handler(_number: int, frame: object) -> None:
        raise TimeLimitError(frame)

    with pytest.raises(TimeLimitError) as caught:
        handler(1, sys._getframe())
    return caught.value


@pytest.mark.parametrize(
    "call",
    [
        lambda: FloorHistory(5, [FloorStep(5, 100), FloorStep(1, 50)]).token_of(9),
        lambda: redirects._is_redirection(redis.exceptions.MovedError("1 h:1")),
        lambda: raised_by_handler(_error_of_handler()),
    ],
    ids=["floor", "redirection", "handler"],
)
def test_no_unfinished_generator_swallows_an_interrupt(call: Callable[[], object]) -> None:
    for number in range(1, 100):
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(call)
        except TimeLimit:
            continue
        assert not interrupt.came, interrupt.where
        break
    assert number > 1


@pytest.fixture
def alarm() -> Iterator[Callable[[type[BaseException]], None]]:
    """A function that installs a handler of SIGUSR1 that raises an exception."""
    before = signal.getsignal(signal.SIGUSR1)

    def arm(kind: type[BaseException]) -> None:
        def raise_it(*_: object) -> None:
            raise kind("time is up")

        signal.signal(signal.SIGUSR1, raise_it)

    yield arm
    signal.signal(signal.SIGUSR1, before)


def test_an_interrupt_during_connect_is_not_reported_as_a_bad_url(
    alarm: Callable[[type[BaseException]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    alarm(TimeLimit)
    monkeypatch.setattr(
        redis.Connection, "__init__", lambda *_, **__: signal.raise_signal(signal.SIGUSR1)
    )
    monkeypatch.setattr(redis.Connection, "__del__", lambda _: None)
    with pytest.raises(TimeLimit):
        fencedlock.connect("redis://127.0.0.1:1")


def _signal_when(condition: Callable[[], object]) -> threading.Thread:
    """Send SIGUSR1 to the main thread as soon as the condition is true."""

    def send() -> None:
        eventually(condition)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    thread = threading.Thread(target=send)
    thread.start()
    return thread


@pytest.mark.parametrize(
    "kind", [TimeLimit, TimeLimitError, ConnectionError, ValueError, KeyboardInterrupt]
)
def test_an_interrupt_ends_a_blocking_acquire_and_removes_the_waiter(
    kind: type[BaseException],
    stage: _Stage,
    name: str,
    alarm: Callable[[type[BaseException]], None],
) -> None:
    alarm(kind)
    stage.hold_there()
    thread = _signal_when(lambda: stage.other.inspect(name).waiters)
    with pytest.raises(kind, match="time is up") as caught:
        stage.lock.acquire(timeout=60)
    thread.join()
    assert type(caught.value) is kind
    assert stage.other.inspect(name).waiters == ()
    stage.let_go()
    assert stage.is_free()


@pytest.mark.parametrize(
    "kind", [TimeLimit, TimeLimitError, ConnectionError, ValueError, KeyboardInterrupt]
)
def test_an_interrupt_ends_an_acquire_on_a_frozen_server(
    kind: type[BaseException],
    new_server: NewServer,
    connect: Connect,
    alarm: Callable[[type[BaseException]], None],
) -> None:
    alarm(kind)
    server = new_server()
    lock = fencedlock.RLock("x", client=connect(server.url, ttl=TTL_SECONDS))
    with lock:
        pass
    server.freeze()
    begun = time.monotonic()
    thread = _signal_when(lambda: time.monotonic() > begun + 0.2)
    with pytest.raises(kind, match="time is up") as caught:
        lock.acquire(timeout=60)
    thread.join()
    assert type(caught.value) is kind
    server.thaw()
    assert lock.acquire(timeout=20)
    lock.release()


@pytest.mark.parametrize("kind", [TimeLimit, TimeLimitError, ConnectionError])
def test_an_interrupt_while_opening_a_connection_propagates_unchanged(
    kind: type[BaseException],
    own_server: NewServer,
    connect: Connect,
    alarm: Callable[[type[BaseException]], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """redis-py wraps a TimeoutError in its own exceptions twice."""
    alarm(kind)
    lock = fencedlock.RLock("x", client=connect(own_server().url))

    def signal_once(*_: object) -> None:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)

    monkeypatch.setattr(BoundedSocket, "_count", signal_once)
    with pytest.raises(kind, match="time is up") as caught:
        lock.acquire(blocking=False)
    assert type(caught.value) is kind


def test_a_failed_release_does_not_mask_the_error_of_the_with_block(
    stage: _Stage, name: str
) -> None:
    with pytest.raises(TimeLimit) as caught, stage.lock:
        stage.other.force_release(name)
        raise TimeLimit("of the body")
    assert any("was lost" in note for note in caught.value.__notes__)


def test_interrupted_waits_on_the_lost_event_do_not_block_a_loss_report(
    stage: _Stage, alarm: Callable[[type[BaseException]], None], name: str
) -> None:
    alarm(TimeLimit)
    with pytest.raises(fencedlock.LockLostError), stage.lock:
        lost = stage.lock.lost
        for _ in range(20):
            thread = _signal_when(lambda: lost._sleepers)  # type: ignore[attr-defined]
            with pytest.raises(TimeLimit):
                lost.wait(60)
            thread.join()
        stage.other.force_release(name)
        stage.lock.renew()


def test_raised_by_handler_ignores_an_interrupt_that_was_already_caught() -> None:
    def handler(_number: int, _frame: object) -> None:
        raise TimeLimitError

    def later() -> None:
        try:
            raise OSError("of a later call")
        except OSError as error:
            assert isinstance(error.__context__, TimeLimitError)
            assert raised_by_handler(error) is None

    try:
        handler(1, sys._getframe())
    except TimeLimitError as limit:
        assert raised_by_handler(limit) is limit
        later()


def test_raised_by_handler_finds_an_interrupt_wrapped_by_a_library() -> None:
    def handler(*_: object) -> None:
        raise TimeLimitError

    def library() -> None:
        try:
            handler(1, sys._getframe())
        except OSError as error:
            raise ConnectionError("as redis-py says") from error

    with pytest.raises(ConnectionError) as caught:
        library()
    assert type(raised_by_handler(caught.value)) is TimeLimitError


def _deletes_its_arguments(number: int, frame: object) -> None:
    del number, frame
    raise TimeLimitError("time is up")


def _walks_the_stack(_number: int, frame: FrameType | None) -> None:
    while frame is not None:
        frame = frame.f_back
    raise TimeLimitError("time is up")


class _Job:
    def __call__(self, *arguments: object) -> None:
        del arguments
        raise TimeLimitError("time is up")


@pytest.mark.usefixtures("alarm")  # restores the handler
@pytest.mark.parametrize(
    "handler",
    [_deletes_its_arguments, _walks_the_stack, _Job(), _Job().__call__, partial(_Job(), "job")],
    ids=["function", "stack", "object", "method", "partial"],
)
@pytest.mark.parametrize("during", ["wait", "request"])
def test_the_exception_of_a_handler_that_drops_its_frame_propagates(
    handler: Callable[[int, FrameType | None], None],
    during: str,
    server_of: ServerOf,
    proxy: NewProxy,
    connect: Connect,
    name: str,
) -> None:
    server = server_of("redis")
    assert isinstance(server, RedisServer)
    wire = proxy(server)
    client = connect(wire.url)
    client.ping()
    signal.signal(signal.SIGUSR1, handler)
    if during == "request":
        wire.reply_rule = lambda _: HOLD if client._state.claims else None

    def is_blocked() -> bool:
        if during == "request":
            return bool(wire.held_replies)
        return any(claim.wakeup for claim in client._state.registered_claims())

    with fencedlock.Lock(name, client=connect(server.url)):
        thread = _signal_when(is_blocked)
        with pytest.raises(TimeLimitError, match="time is up"):
            fencedlock.Lock(name, client=client).acquire(timeout=5)
        thread.join()
        wire.reply_rule = lambda _: None


def test_no_call_imports_anything(server: LockServer) -> None:
    """This guards against a hang in Python's import system."""
    ran = subprocess.run(
        [sys.executable, "-c", FIRST_CALLS, server.url],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ran.returncode, ran.stdout) == (0, "[]\n"), ran.stderr
