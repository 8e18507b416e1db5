"""How users are told what happens to their locks: by the log, and by callbacks."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import Future
from typing import Any, NamedTuple

from fencedlock._core.backend import ClaimResponse, LockInfo, Waiting
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.waiting import SLOW_SECONDS
from fencedlock._errors import BackendUnavailableError, ConfigurationError, FencedLockError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.threads import Worker

logger: logging.Logger = logging.getLogger("fencedlock")


def log_long_wait(claim: Claim, info: LockInfo | FencedLockError) -> None:
    """Log that a claim has waited for long. ``info`` is about the lock, or says why it is not."""
    if isinstance(info, FencedLockError):
        held = f"the server does not say who holds it: {info}"
    else:
        held = f"it is held by {info.holder or 'nobody just now'}, token {info.token}, "
        held += f"and {len(info.waiters)} wait"
    text = "%s (host/process/thread) waits for lock %r for %.0f s so far; %s"
    logger.warning(text, claim.owner.holder, claim.bound.name, SLOW_SECONDS, held)


def log_end_of_wait(claim: Claim, outcome: str) -> None:
    """Log how a wait has ended, if the log has told of it."""
    logged_at, claim.logged_at = claim.logged_at, 0.0
    if logged_at:
        seconds = SLOW_SECONDS + now_seconds() - logged_at
        text = "%s (host/process/thread) %s lock %r after %.0f s"
        logger.warning(text, claim.owner.holder, outcome, claim.bound.name, seconds)


class Outage:
    """Knows from the calls of one client whether its server answers."""

    def __init__(self) -> None:
        self.since: dict[Hashable, float] = {}
        """Maps each server that is away to the local time of the first call without an answer."""

    def began(self, error: BackendUnavailableError, server: Hashable) -> None:
        """Record that a call had no answer."""
        if server not in self.since:
            self.since[server] = now_seconds()
            text = "%s. Locks that are held stay so until their leases end; calls are tried again"
            logger.warning(text, str(error).rstrip("."))

    def answered(self, response: ClaimResponse, server: Hashable) -> None:
        """Record that a question for a lock was answered."""
        if isinstance(response, Waiting) and response.no_service:
            return
        since = self.since.pop(server, None) or self.since.pop(None, None)
        if since is not None:
            logger.warning("the lock server answers again, after %.1f s", now_seconds() - since)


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
