"""How users are told what happens to their locks: by the log, and by callbacks."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, NamedTuple

from fencedlock.clock import Deadline, now_seconds
from fencedlock.core.backend import ClaimAnswer, LockInfo, Waiting
from fencedlock.core.claims import Claim, Hold
from fencedlock.core.waiting import SLOW_SECONDS
from fencedlock.errors import BackendUnavailableError, ConfigurationError, FencedLockError
from fencedlock.runtime.threads import Worker

logger: logging.Logger = logging.getLogger("fencedlock")


class Observer:
    """Writes to the logger ``fencedlock`` what happens to the locks of one client."""

    def outage_began(self, error: BackendUnavailableError) -> None:
        """The lock server does not answer any more."""
        logger.warning(
            "fencedlock: %s. Locks that are held stay so until their leases end; calls are tried "
            "again",
            str(error).rstrip("."),
        )

    def outage_ended(self, seconds: float) -> None:
        """The lock server answers again, after this time."""
        logger.warning("fencedlock: the lock server answers again, after %.1f s", seconds)

    def server_warned(self, warning: str) -> None:
        """A setting of the lock server endangers locks."""
        logger.warning("fencedlock: the lock server endangers locks: %s", warning)

    def waits_long(self, claim: Claim, info: LockInfo | FencedLockError) -> None:
        """A claim has waited for 10 s. ``info`` is about the lock, or says why nothing is known."""
        if isinstance(info, FencedLockError):
            logger.warning(
                "fencedlock: %s (host/process/thread) waits for lock %r for %.0f s so far, and the "
                "server does not say who holds it: %s",
                claim.owner.holder,
                claim.bound.name,
                SLOW_SECONDS,
                info,
            )
            return
        logger.warning(
            "fencedlock: %s (host/process/thread) waits for lock %r for %.0f s so far; it is held "
            "by %s, token %s, and %d wait",
            claim.owner.holder,
            claim.bound.name,
            SLOW_SECONDS,
            info.holder or "nobody just now",
            info.token,
            len(info.waiters),
        )

    def beat_failed(self, hold: Hold, error: Exception) -> None:
        """The server refused a beat, and the lease has not ended."""
        logger.warning(
            "fencedlock: a beat for lock %r failed; trying again until its lease ends: %s",
            hold.bound.name,
            error,
        )

    def lost(self, hold: Hold) -> None:
        """A lease has ended without a release. The reason is in the hold."""
        logger.warning("fencedlock: lock %r was lost: %s", hold.bound.name, hold.reason)

    def release_unanswered(self, hold: Hold, error: FencedLockError) -> None:
        """A release had no answer and is repeated in the background."""
        logger.warning(
            "fencedlock: the release of lock %r had no answer; trying again until its lease "
            "ends: %s",
            hold.bound.name,
            error,
        )

    def left_to_its_lease(self, hold: Hold, error: FencedLockError) -> None:
        """A hold could not be released when its client was closed."""
        logger.warning(
            "fencedlock: lock %r was not released, and its lease runs out: %s",
            hold.bound.name,
            error,
        )

    def collected(self, hold: Hold) -> None:
        """The last handle of a held lock was collected, so the lock is released."""
        logger.warning(
            "fencedlock: the last handle of held lock %r was collected; it is released",
            hold.bound.name,
        )


class Outage:
    """Knows from the calls of one client whether its server answers."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.since: float | None = None
        """The local time of the first call that had no answer. None while calls are answered."""

    def began(self, error: BackendUnavailableError) -> None:
        """Record that a call had no answer."""
        if self.since is None:
            self.since = now_seconds()
            self._observer.outage_began(error)

    def answered(self, answer: ClaimAnswer) -> None:
        """Record that a question for a lock was answered."""
        if isinstance(answer, Waiting) and answer.no_service:
            return
        since, self.since = self.since, None
        if since is not None:
            self._observer.outage_ended(now_seconds() - since)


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
            logger.error("fencedlock: a callback failed", exc_info=done.exception())

    asyncio.run_coroutine_threadsafe(coroutine, loop).add_done_callback(look_at)


class _ThisThread(threading.local):
    makes_calls: bool = False
    """True if the calling thread makes such calls."""


callback_thread: _ThisThread = _ThisThread()


class Calls:
    """A queue of calls of such functions, in order, and the thread that makes them."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[tuple[str, str, Callable[[], object]] | None] = SimpleQueue()
        self._worker = Worker(self._run, "fencedlock-callbacks")

    def add(self, kind: str, name: str, what: str, call: Callable[[], object]) -> None:
        """Have the call made on the thread.

        If no thread can be started, the log tells ``what`` has happened to the lock of this name.
        """
        self._queue.put((kind, name, call))
        try:
            self._worker.start()
        except RuntimeError as error:
            logger.error(  # noqa: TRY400 - a traceback would not help here
                "fencedlock: %s of lock %r was not called, because no thread can be started (%s); "
                "%s",
                kind,
                name,
                error,
                what,
            )

    def close(self) -> None:
        """End the thread after it has made all calls in the queue."""
        self._queue.put(None)

    def wait(self, deadline: Deadline) -> None:
        """Wait until the thread has ended, if it was started."""
        self._worker.wait(deadline.left())

    def _run(self) -> None:
        callback_thread.makes_calls = True
        while (item := self._queue.get()) is not None:
            kind, name, call = item
            try:
                call()
            except BaseException:  # sys.exit() must not end the calls for other locks
                logger.exception("fencedlock: %s of lock %r failed", kind, name)
            # Otherwise the lock would stay alive until the next call.
            item = call = None  # type: ignore[assignment]
