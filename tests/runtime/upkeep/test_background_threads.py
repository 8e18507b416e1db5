"""``Worker`` and ``ThreadPool`` under interrupts, forks and interpreter shutdown."""

import _thread
import gc
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.redis.thread_pool import ThreadPool
from fencedlock._platform import threads
from fencedlock._platform.log import logger
from fencedlock._platform.threads import Worker
from fencedlock._runtime.state.client_state import all_states
from tests.support.fixture_types import Connect
from tests.support.interrupts import Interrupt, TimeLimit
from tests.support.servers import RedisServer
from tests.support.waiting import eventually, is_free


def test_a_worker_runs_once_when_an_interrupted_start_is_retried() -> None:
    for number in range(1, 100):
        began, go = threading.Event(), threading.Event()
        runs: list[int] = []

        def run(
            began: threading.Event = began, go: threading.Event = go, runs: list[int] = runs
        ) -> None:
            runs.append(1)
            began.set()
            go.wait(20)

        worker = Worker(run, "worker")
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(worker.start)
        except TimeLimit:
            worker.start()
        assert began.wait(20)
        worker.start()
        go.set()
        assert worker.wait(20)
        assert runs == [1]
        if not interrupt.came:
            break
    assert number > 1


def test_a_finished_worker_has_no_reference_cycle_with_its_owner() -> None:
    """Otherwise, a connection that an interrupt drops would stay open until the next collection."""

    class Dial:
        def __init__(self) -> None:
            self.worker = Worker(self.run, "worker")

        def run(self) -> None:
            """Do nothing."""

    gc.disable()
    try:
        dial = Dial()
        dial.worker.start()
        assert dial.worker.wait(20)
        known = weakref.ref(dial)
        del dial
        eventually(lambda: known() is None)
    finally:
        gc.enable()


def test_wait_returns_true_for_a_worker_that_never_started() -> None:
    assert Worker(lambda: None, "worker").wait(20)


class Late:
    """Delays the start of worker threads until the test sets ``may_begin``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.may_begin, self.asked, start = threading.Event(), 0, _thread.start_new_thread

        def late(run: Callable[..., object], arguments: tuple[Any, ...]) -> int:
            def begin() -> None:
                self.may_begin.wait()
                run(*arguments)

            self.asked += 1
            return start(begin, ())

        # Patch only Worker, so that threading.Thread still starts normally.
        monkeypatch.setattr(threads, "_thread", SimpleNamespace(start_new_thread=late))
        monkeypatch.setattr(threads, "_ending", False)


def test_worker_start_raises_during_interpreter_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    late = Late(monkeypatch)
    monkeypatch.setattr(threads, "_ending", True)
    with pytest.raises(RuntimeError, match="the interpreter is shutting down"):
        Worker(lambda: None, "worker").start()
    assert late.asked == 0


def test_daemon_threads_do_not_log_during_interpreter_shutdown(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This guards against an abort of the interpreter."""

    def write(daemon: bool, words: str) -> None:
        writer = threading.Thread(target=logger.warning, args=(words,), daemon=daemon)
        writer.start()
        writer.join(20)

    write(True, "a daemon thread before the end")
    monkeypatch.setattr(threads, "_ending", True)
    write(True, "a daemon thread at the end")
    write(False, "another thread at the end")
    assert caplog.messages == ["a daemon thread before the end", "another thread at the end"]


def test_a_child_of_an_exiting_process_may_start_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "_ending", True)
    pid = os.fork()
    if pid == 0:
        os._exit(threads.interpreter_ends())
    assert os.waitpid(pid, 0)[1] == 0


def test_acquire_fails_and_frees_the_lock_if_the_heartbeat_cannot_start(
    server: RedisServer, connect: Connect, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    def refuse() -> None:
        raise RuntimeError("can't start new thread")

    client = connect(server.url, ttl=600)
    lock = fencedlock.RLock(name, client=client)
    with monkeypatch.context() as patched:
        patched.setattr(client._state.scheduler._worker, "start", refuse)
        with pytest.raises(RuntimeError, match="can't start new thread"):
            lock.acquire()
        assert not lock.owned()
        assert is_free(client, name)
    with lock:
        assert client._state.scheduler.started


def test_a_thread_pool_stays_usable_after_an_interrupted_begin() -> None:
    for number in range(1, 1000):
        pool = ThreadPool(2, "pool")
        for _ in range(2):
            interrupt = Interrupt(number, TimeLimit)
            with suppress(TimeLimit):
                interrupt.run(lambda pool=pool: pool.begin(bool))  # type: ignore[misc]
        together_at = threading.Barrier(2)  # passes only if both threads are running
        waits = [pool.submit(partial(together_at.wait, 20)) for _ in range(2)]
        assert sorted(wait() for wait in waits) == [0, 1]
        pool.close()
        assert all(worker.wait(20) for worker in pool._workers)
        if not interrupt.came:
            break
    assert number > 5


def test_a_closed_thread_pool_finishes_its_pending_calls() -> None:
    pool, go = ThreadPool(2, "pool"), threading.Event()
    made: list[int] = []
    for _ in range(2):
        pool.begin(lambda: go.wait(20) and None)
    for number in range(10):
        pool.begin(partial(made.append, number))
    fails = pool.submit(lambda: 1 // 0)
    pool.close()
    with pytest.raises(RuntimeError):
        pool.begin(bool)
    go.set()
    with pytest.raises(ZeroDivisionError):
        fails()
    assert sorted(made) == list(range(10))
    assert all(worker.wait(20) for worker in pool._workers)


def test_connect_is_safe_during_iteration_over_all_clients() -> None:
    with fencedlock.connect("redis://unused") as first:
        looking = iter(all_states)
        seen = [next(looking)]
        with fencedlock.connect("redis://unused"):
            assert first._state in [*seen, *looking]
