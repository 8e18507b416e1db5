"""Signal handlers run in every kind of wait, even if no system call is interrupted.

A signal that arrives just before a blocking call does not interrupt that call. These tests get the
same effect every time, by delivering the signal to another thread.
"""

import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from queue import Queue
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.etcd.transport.mutexes import SingleFlight, call_under
from fencedlock._backends.redis.thread_pool import ThreadPool
from fencedlock._backends.redis.transport import wire
from fencedlock._platform import waits
from fencedlock._platform.interrupts import Event, make_mutex
from fencedlock._platform.sockets import call_within, send_within
from fencedlock._platform.threads import call_interruptibly
from fencedlock._platform.wakeup import Wakeup
from fencedlock.fencing.memory import MonotonicFence
from tests.support.fixture_types import Connect, ServerOf
from tests.support.interrupts import TimeLimit
from tests.support.proxy import LOSE
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pthread_kill()")

FOR_EVER = 3600
PATIENCE_SECONDS = 4
SETTINGS = {"ttl": FOR_EVER, "socket_timeout": FOR_EVER, "outage_timeout": FOR_EVER}

type Check = Callable[..., None]


def wait_until_main_thread_blocks() -> None:
    def position() -> list[tuple[str, int]]:
        top = sys._current_frames()[threading.main_thread().ident or 0]
        return [(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(top)]

    def stands_still() -> bool:
        before = position()
        time.sleep(0.02)
        return position() == before

    eventually(stands_still)


@pytest.fixture
def assert_runs_handler(monkeypatch: pytest.MonkeyPatch) -> Iterator[Check]:
    """Checks that a handler ends a call that blocks for ever, once the condition is true."""

    def check(
        block: Callable[[], object], is_ready: Callable[[], object] = lambda: True, signals: int = 1
    ) -> None:
        handled: Queue[None] = Queue()
        left = signals

        def handler(*_: object) -> None:
            nonlocal left
            left -= 1
            handled.put(None)
            if left == 0:
                raise TimeLimit

        def send() -> None:
            nonlocal left
            try:
                eventually(lambda: has_begun and is_ready())
                for _ in range(signals):
                    wait_until_main_thread_blocks()
                    signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
                    handled.get(timeout=PATIENCE_SECONDS)
            except BaseException:
                left = 1
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
                raise

        signal.signal(signal.SIGUSR1, handler)
        has_begun = False
        with ThreadPoolExecutor(1) as thread:
            sending = thread.submit(send)
            with pytest.raises(TimeLimit):
                has_begun = True
                block()
        sending.result()

    for module in (waits, wire):
        monkeypatch.setattr(module, "SLICE_SECONDS", 0.05)  # only to save time
    before = signal.getsignal(signal.SIGUSR1)
    yield check
    signal.signal(signal.SIGUSR1, before)


def test_only_the_main_thread_wakes_up_during_a_wait() -> None:
    def first_slice() -> float:
        return waits.wait_in_slices(lambda seconds: seconds, FOR_EVER)

    assert first_slice() < 1
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(first_slice).result() == FOR_EVER


def test_a_handler_runs_in_each_waiting_primitive(assert_runs_handler: Check) -> None:
    done = Event()
    with ExitStack() as stack:
        pool = stack.enter_context(closing(ThreadPool(1, "test")))
        stack.callback(done.set)
        assert_runs_handler(done.wait)
        assert_runs_handler(partial(done.wait, FOR_EVER))
        assert_runs_handler(partial(Wakeup().wait, FOR_EVER))
        assert_runs_handler(partial(waits.sleep, FOR_EVER))
        assert_runs_handler(pool.submit(done.wait))


def test_the_result_of_an_interrupted_call_is_discarded(assert_runs_handler: Check) -> None:
    begun = Event()
    done = Event()
    discarded: list[bool] = []

    def call() -> bool:
        begun.set()
        return done.wait()

    assert_runs_handler(partial(call_interruptibly, call, discarded.append), begun.is_set)
    done.set()
    eventually(lambda: discarded)


def test_a_handler_runs_while_a_socket_with_a_python_timeout_blocks(
    assert_runs_handler: Check,
) -> None:
    """TLS sockets wait in this way, and so do all sockets on Windows."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert_runs_handler(partial(call_within, ours, partial(ours.recv, 1), FOR_EVER))
        assert_runs_handler(partial(send_within, ours, bytes(1 << 24), FOR_EVER))


def test_a_handler_runs_while_waiting_for_a_mutex_or_fence_guard(
    assert_runs_handler: Check,
) -> None:
    mutex = make_mutex()
    fence = MonotonicFence()
    token = fencedlock.FencingToken("x", 1)
    with ThreadPoolExecutor(1) as thread:
        held = ExitStack()
        thread.submit(mutex.acquire).result()
        thread.submit(held.enter_context, fence.guard(token)).result()
        try:
            assert_runs_handler(partial(call_under, mutex, list))
            flight = SingleFlight(mutex, "a thread")
            assert_runs_handler(partial(flight.obtain, lambda: None, list, FOR_EVER))
            assert_runs_handler(fence.guard(token).__enter__)
        finally:
            thread.submit(held.close).result()
    with fence.guard(token):
        pass


def test_a_handler_runs_during_election_run_and_observe(
    assert_runs_handler: Check, connect: Connect, name: str
) -> None:
    election = fencedlock.Election(name, client=connect("memory://"))
    assert_runs_handler(lambda: election.run(lambda term: term.lost.wait()), election.leader)
    assert_runs_handler(lambda: list(election.observe(interval=60)))


def test_a_handler_runs_while_waiting_for_a_busy_lock(
    family: str, assert_runs_handler: Check, server_of: ServerOf, connect: Connect, name: str
) -> None:
    url = server_of(family).url
    holder = connect(url, **SETTINGS)
    waiter = fencedlock.FairLock(name, client=connect(url, **SETTINGS))
    with fencedlock.RLock(name, client=holder):
        wait = partial(waiter.acquire, timeout=FOR_EVER)
        # Several signals, because the first sleeps of a waiter are short anyway.
        assert_runs_handler(wait, lambda: holder.inspect(name).waiters, signals=4)


def test_a_handler_runs_when_the_server_stops_responding(
    family: str,
    assert_runs_handler: Check,
    server_of: ServerOf,
    proxy: Callable[..., Any],
    connect: Connect,
) -> None:
    link = proxy(server_of(family))
    client = connect(link.url, **SETTINGS)
    client.ping()
    link.rule = lambda _request: LOSE
    assert_runs_handler(client.ping)
    link.rule = lambda _request: None


@pytest.mark.parametrize(
    "url",
    [
        "redis://{}",
        "rediss://{}",
        "etcd://{}",
        "postgresql://{}/locks?connect_timeout=3600",
    ],
)
def test_a_handler_runs_while_connecting_to_an_unresponsive_server(
    url: str, assert_runs_handler: Check, connect: Connect
) -> None:
    accepted: list[socket.socket] = []

    def is_connected() -> bool:
        accepted.append(listener.accept()[0])
        return bool(accepted[0].recv(1))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        client = connect(url.format(f"127.0.0.1:{listener.getsockname()[1]}"), **SETTINGS)
        assert_runs_handler(client.ping, is_connected)
        accepted[0].close()
