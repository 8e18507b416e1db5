"""Background threads that an exception from a signal handler can't keep from running."""

from __future__ import annotations

import _thread
import logging
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TypeVar

from fencedlock._platform.clock import Deadline
from fencedlock._platform.interrupts import Event

logger: logging.Logger = logging.getLogger("fencedlock")

_T = TypeVar("_T")

_starting: set[threading.Lock] = set()
"""A mutex for each thread that was asked for and does not run yet. The thread releases it."""

START_SECONDS: float = 5.0
"""The longest time, in seconds, that the end of the interpreter waits for a thread to begin."""


_ending: bool = False
"""True once the exit handlers of the interpreter run. No thread starts from then on."""


def interpreter_ends() -> bool:
    """Return True if no thread can be started any more, because the interpreter is about to end.

    Whoever takes a lock in an exit handler then does the work of the background threads, or goes
    without it.
    """
    return _ending


def wait_for_starting_threads() -> None:
    """Wait until each worker that was asked for runs, because the interpreter is about to end.

    From now on, no worker starts, because the interpreter might end while it begins.

    Early patch releases of Python 3.11, such as Debian's 3.11.2, free the memory of a thread that
    has not begun, and the thread uses it when it begins. Then the process is killed by SIGSEGV.
    """
    global _ending
    _ending = True
    deadline = Deadline(START_SECONDS)
    for started in list(_starting):
        started.acquire(timeout=deadline.left())


def forget_starting_threads() -> None:
    """Forget the threads that the original of this process was about to start, and its end."""
    global _ending
    _ending = False
    _starting.clear()


def _may_write(_record: logging.LogRecord) -> bool:
    """Drop what a daemon thread logs while the interpreter is about to end.

    Such a thread is stopped anywhere. If that is in the middle of a line to ``sys.stderr``, the
    interpreter can't close that file, and aborts with "could not acquire lock at interpreter
    shutdown".
    """
    return not (_ending and threading.current_thread().daemon)


logging.getLogger("fencedlock").addFilter(_may_write)


class Worker:
    """A background thread that starts when it is first needed.

    ``threading.Thread.start()`` waits for its thread by an event. If it is interrupted there, the
    thread never begins. So that call is made in another thread, which runs no signal handlers, and
    which the interpreter starts in one step.
    """

    def __init__(self, run: Callable[[], object], name: str) -> None:
        self._run = run
        self._name = name
        self._asked = False
        self._role = threading.Lock()
        self._thread: threading.Thread | None = None
        self.running: bool = False
        """True once ``run`` has begun. It stays true after the end of ``run``."""
        self.ended: Event = Event()
        """An event that is set when ``run`` has ended."""

    def start(self) -> None:
        """Start the thread, unless it was started before.

        This may be called again after an exception from a signal handler. Raises RuntimeError if
        the system, or an interpreter that ends, starts no thread.
        """
        global _ending
        if not self._asked:
            started = threading.Lock()
            started.acquire()
            try:
                _starting.add(started)
                if _ending:
                    raise RuntimeError("can't start new thread: the interpreter ends")
                _thread.start_new_thread(self._begin, (started,))
            except BaseException as error:
                _starting.discard(started)
                # Python 3.12 and newer refuse it in all exit handlers, also in those before ours.
                _ending = _ending or "interpreter shutdown" in str(error)
                raise
            # If an interrupt comes before this line, the next call starts a second thread, which
            # finds the role taken and ends.
            self._asked = True

    @property
    def started(self) -> bool:
        """True once the thread runs, or is about to run."""
        return self._asked or self.running

    def is_current(self) -> bool:
        """Return True if the calling thread is this thread."""
        return threading.current_thread() is self._thread

    def wait(self, timeout_seconds: float) -> bool:
        """Wait until the thread has ended or until the timeout. Return False if it still runs.

        Does not wait, and returns True, if the thread was never started or is the calling thread.
        """
        return not self.started or self.is_current() or self.ended.wait(timeout_seconds)

    def _begin(self, started: threading.Lock) -> None:
        done = not self._role.acquire(blocking=False)
        try:
            if not done:
                self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._thread.start()  # returns when the thread runs
                done = True
        except RuntimeError:
            pass  # no second thread can be started now, so this one does the work
        finally:
            _starting.discard(started)
            started.release()
        if not done:
            self._work()

    def _work(self) -> None:
        self.running = True
        try:
            self._run()
        finally:
            self._run = _do_nothing  # so that what it belongs to is freed without a collection
            self.ended.set()


class ThreadPool:
    """Background threads that make calls, the oldest first. All of them start with the first call.

    A pool of ``concurrent.futures`` would refuse calls once the main thread has ended, although
    other threads still work. And if a signal handler raises an exception in its ``submit()``, a
    mutex may stay taken, and then no pool of the process makes any call.
    """

    def __init__(self, count: int, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._workers = [Worker(self._work, f"{name}-{number}") for number in range(count)]
        self._closed = False

    def begin(self, call: Callable[[], object]) -> None:
        """Have a thread make a call that raises nothing.

        Raises RuntimeError, and does nothing, if the pool is closed or a thread can't be started.
        """
        if self._closed:
            raise RuntimeError("the pool is closed")
        for worker in self._workers:
            worker.start()
        self._calls.put(call)
        if self._closed:
            self._finish()

    def submit(self, call: Callable[[], _T]) -> Callable[[], _T]:
        """Have a thread make a call. Return a function that waits for its result, or its error.

        Raises what :meth:`begin` raises. No signal handler may interrupt this.
        """
        future: Future[_T] = Future()

        def make() -> None:
            try:
                future.set_result(call())
            except BaseException as error:
                future.set_exception(error)

        self.begin(make)
        return future.result

    def close(self) -> None:
        """End the threads once all calls have been made. Waits for nothing."""
        self._closed = True
        self._calls.put(_do_nothing)

    def _work(self) -> None:
        while not self._closed:
            self._calls.get()()
        self._finish()

    def _finish(self) -> None:
        """Make the calls that are left, and wake the next thread, which does the same."""
        while not self._calls.empty():
            with suppress(Empty):  # another thread was faster
                self._calls.get_nowait()()
        self._calls.put(_do_nothing)


def _do_nothing() -> None:
    """Do nothing. It wakes a thread of a pool that was closed, and replaces what has run."""


class SharedWeakSet(weakref.WeakSet[_T]):
    """A weak set to which one thread may add while another one goes through it."""

    data: set[weakref.ref[_T]]

    def __iter__(self) -> Iterator[_T]:
        return iter([member for each in list(self.data) if (member := each()) is not None])
