"""Internal mutexes and ``Event`` stay consistent when a signal handler raises an exception."""

import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue

import pytest

import fencedlock
from fencedlock._backends.memory import store
from fencedlock._platform import interrupts as interrupts_module
from fencedlock._platform.interrupts import Event, InterruptibleMutex, is_owned, make_mutex
from tests.support.interrupts import Interrupt, TimeLimit, TwoInterrupts
from tests.support.waiting import eventually

SECONDS = 0.5


def test_no_interrupt_leaves_a_mutex_locked() -> None:
    mutex, interrupts, ending = make_mutex(), 0, threading.Event()
    main = threading.main_thread().ident
    assert main is not None
    armed = False

    def leave() -> int:
        with mutex:
            return len("")  # the call ends inside the with block, though the next step is outside

    def handler(*_: object) -> None:
        nonlocal armed
        if armed:
            armed = False
            raise TimeLimit

    def send() -> None:
        while not ending.wait(0.0001):
            signal.pthread_kill(main, signal.SIGUSR1)

    before, thread, until = (
        signal.signal(signal.SIGUSR1, handler),
        threading.Thread(target=send),
        time.monotonic() + SECONDS,
    )
    thread.start()
    try:
        while time.monotonic() < until or interrupts <= 10:
            try:
                armed = True
                while True:
                    with mutex:
                        pass
                    with mutex, mutex:
                        pass
                    leave()
            except TimeLimit:
                interrupts += 1
            assert not is_owned(mutex)
    finally:
        ending.set()
        thread.join()
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("gap", [1, 2, 100])
def test_two_interrupts_while_entering_do_not_leave_a_mutex_locked(gap: int) -> None:
    mutex = InterruptibleMutex()

    def enter() -> None:
        with mutex, mutex:
            pass

    for number in range(1, 100):
        interrupts = TwoInterrupts(number, gap, TimeLimit)
        try:
            interrupts.run(enter)
        except TimeLimit:
            pass
        assert not is_owned(mutex)
        if not interrupts.first:
            break
    assert number > 2


@pytest.mark.skipif(not sys._is_gil_enabled(), reason="needs the GIL")
def test_an_interrupt_while_a_mutex_is_busy_does_not_leave_it_locked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mutex = make_mutex()

    def enter() -> None:
        with mutex:
            pass

    def release_if_held() -> None:
        if is_owned(mutex):
            mutex.release()

    def end_pause(_seconds: float) -> None:
        if threading.current_thread() is threading.main_thread():
            done: SimpleQueue[None] = SimpleQueue()
            requests.put(release_if_held)
            requests.put(lambda: done.put(None))
            done.get()

    def serve() -> None:
        while call := requests.get():
            call()

    # A thread pool would itself be interrupted.
    requests: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
    threading.Thread(target=serve, daemon=True).start()
    monkeypatch.setattr(interrupts_module, "sleep", end_pause)
    for number in range(1, 30):
        is_held = threading.Event()
        for step in (release_if_held, mutex.acquire, is_held.set):
            requests.put(step)
        assert is_held.wait(60)
        with suppress(TimeLimit):
            Interrupt(number, TimeLimit).run(enter)
        assert not is_owned(mutex)
    requests.put(None)


def test_an_interruptible_mutex_is_exclusive_and_reentrant() -> None:
    mutex = InterruptibleMutex()
    with mutex, mutex:
        thread_got: list[bool] = []
        thread = threading.Thread(target=lambda: thread_got.append(mutex.acquire(False)))
        thread.start()
        thread.join()
        assert thread_got == [False]
        assert is_owned(mutex)
    assert not is_owned(mutex)


def test_event_set_wakes_all_waiters() -> None:
    event, woken = Event(), []
    threads = [threading.Thread(target=lambda: woken.append(event.wait(20))) for _ in range(5)]
    for thread in threads:
        thread.start()
    eventually(lambda: len(event._sleepers) == 5)
    assert not event.is_set()
    event.set()
    event.clear()  # the threads that were woken stay awake
    for thread in threads:
        thread.join()
    assert woken == [True] * 5
    assert event.wait(0) is False
    assert event.wait(-1) is False
    event.set()
    assert event.wait() is True


def test_an_interrupted_event_wait_leaves_no_waiter() -> None:
    event = Event()
    for number in range(1, 100):
        interrupt = Interrupt(number, TimeLimit)
        try:
            interrupt.run(lambda: event.wait(0.001))
        except TimeLimit:
            pass
        assert event._sleepers == set()
        if not interrupt.came:
            break
    assert number > 2
    event.set()


def test_a_caller_blocks_on_the_store_of_memory_instead_of_polling(monkeypatch, name):
    """Among busy threads, a caller that polled could miss a free lock for more than a second."""
    pauses = []
    monkeypatch.setattr(interrupts_module, "sleep", pauses.append)
    with fencedlock.connect("memory://") as client, ThreadPoolExecutor(1) as thread:
        lock = fencedlock.Lock(name, client=client)
        with store._mutex:
            acquiring = thread.submit(lock.acquire)
            with pytest.raises(TimeoutError):
                acquiring.result(0.2)
            assert not pauses
        assert acquiring.result(60)
        lock.release()
