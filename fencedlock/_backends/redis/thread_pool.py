"""A pool of service threads, for requests to several servers at once."""

from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.threads import Outcome, Worker


class ThreadPool:
    """A fixed number of threads that run calls in FIFO order. They all start with the first call.

    ``concurrent.futures.ThreadPoolExecutor`` is unsuitable for two reasons. It refuses calls once
    the main thread has ended, although other threads may still be working. It also has a rare hang
    in CPython, for which we know of no upstream issue.

    Any thread may call any method, and there is no mutex. Only :meth:`close` sets ``_closed``, and
    :meth:`begin` checks it again after it has queued its call.
    """

    def __init__(self, count: int, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._workers = [Worker(self._work, f"{name}-{number}") for number in range(count)]
        self._closed = False

    def begin(self, call: Callable[[], object]) -> None:
        """Run a call in one of the threads. An exception of the call is only logged.

        Raises:
            RuntimeError: The pool is closed or a thread cannot be started. The call is not made.
        """
        if self._closed:
            raise RuntimeError("the pool is closed")
        for worker in self._workers:
            worker.start()
        self._calls.put(call)
        if self._closed:
            self._finish()

    def submit[T](self, call: Callable[[], T]) -> Callable[[], T]:
        """Run a call in one of the threads, and return a function that waits for its outcome.

        This raises the same errors as :meth:`begin`.
        """
        outcome = Outcome(call)
        self.begin(outcome.produce)
        return outcome.take

    def close(self) -> None:
        """Let the threads exit once all calls have been made, without waiting for them."""
        self._closed = True
        self._calls.put(_do_nothing)

    @restart_after_errors
    def _work(self) -> None:
        while not self._closed:
            self._calls.get()()
        self._finish()

    def _finish(self) -> None:
        """Run the remaining calls, and wake the next thread so that it exits too."""
        while not self._calls.empty():
            with suppress(Empty):  # Another thread was faster.
                self._calls.get_nowait()()
        self._calls.put(_do_nothing)


def _do_nothing() -> None:
    """Do nothing. This wakes the threads of a closed pool."""
