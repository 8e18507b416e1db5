"""The user's callbacks, and the threads that run them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, NamedTuple

from fencedlock._core.claims import Hold
from fencedlock._errors import ConfigurationError
from fencedlock._platform.clock import Deadline
from fencedlock._platform.threads import Worker

logger: logging.Logger = logging.getLogger("fencedlock")


LossCallback = Callable[[Any, str], object]
"""The type of ``on_lost``: a function that receives the lost lock and the reason."""


RiskCallback = Callable[[Any, float], object]
"""The type of ``on_at_risk``: a function that receives the lock and the seconds that are left."""


SafetyCallback = Callable[[Any], object]
"""The type of ``on_safe``: a function that receives the lock."""


class Callbacks(NamedTuple):
    """The functions of one handle, or of one client, whose handles may have none of their own."""

    on_lost: LossCallback | None = None
    on_at_risk: RiskCallback | None = None
    on_safe: SafetyCallback | None = None

    def checked(self) -> Callbacks:
        """Return these callbacks. Raise ConfigurationError for one that can't be called."""
        for kind, callback in self._asdict().items():
            if callback is not None and not callable(callback):
                raise ConfigurationError(f"{kind} must be a function, not {callback!r}")
        return self


def finish_coroutine(coroutine: Coroutine[Any, Any, object], loop: Any) -> None:
    """Run what a coroutine function has returned: in this event loop, or without one in a new one.

    It is called on the thread of the callbacks, and does not wait for the event loop.
    """
    import asyncio  # only who has coroutine functions needs it here

    if loop is None or not loop.is_running():
        asyncio.run(coroutine)
        return

    def look_at(done: Future[object]) -> None:
        if not done.cancelled() and done.exception() is not None:
            logger.error("a callback failed", exc_info=done.exception())

    asyncio.run_coroutine_threadsafe(coroutine, loop).add_done_callback(look_at)


class _ThisThread(threading.local):
    makes_calls: bool = False
    """True if the calling thread makes such calls."""


callback_thread: _ThisThread = _ThisThread()


MAX_CALLBACK_THREADS = 64


class Calls:
    """Makes the calls of such functions: those of one lock in order, and others beside them."""

    def __init__(self) -> None:
        self._mutex = Hold.changing  # callers of add() have it, so there is no second one to order
        self._by_lock: dict[str, list[tuple[str, Callable[[], object]]]] = {}
        """The calls that have not begun, by the name of their lock."""
        self._busy: dict[Worker, str | None] = {}
        """Maps each thread to the name of the lock whose calls it makes."""

    def add(self, kind: str, name: str, what: str, call: Callable[[], object]) -> None:
        """Have the call made on a thread.

        If no thread can be started, the log tells ``what`` has happened to the lock of this name.
        """
        worker: Worker = Worker(lambda: self._run(worker), "fencedlock-callbacks")
        try:
            with self._mutex:
                self._by_lock.setdefault(name, []).append((kind, call))
                if name not in self._busy.values() and len(self._busy) < MAX_CALLBACK_THREADS:
                    worker.start()
                    self._busy.setdefault(worker)
        except RuntimeError as error:
            text = "%s of lock %r was not called, because no thread can be started (%s); %s"
            logger.error(text, kind, name, error, what)  # noqa: TRY400 - a traceback tells nothing

    def wait(self, deadline: Deadline) -> None:
        """Wait until all calls have been made."""
        for worker in list(self._busy):
            worker.wait(deadline.left())

    def _run(self, worker: Worker) -> None:
        callback_thread.makes_calls = True
        while True:
            with self._mutex:
                self._busy[worker] = None
                busy = set(self._busy.values())
                name = next((each for each in self._by_lock if each not in busy), None)
                if name is None:
                    del self._busy[worker]
                    return
                self._busy[worker], calls = name, self._by_lock.pop(name)
            for kind, call in calls:
                try:
                    call()
                except BaseException:  # sys.exit() must not end the other calls
                    logger.exception("%s of lock %r failed", kind, name)
