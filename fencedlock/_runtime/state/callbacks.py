"""The user's callbacks, such as ``on_lost``, and the threads that run them."""

import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from fencedlock._core.claims import Hold
from fencedlock._platform.clock import Deadline
from fencedlock._platform.log import logger
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._platform.threads import Worker
from fencedlock._token import excerpt
from fencedlock.errors import ConfigurationError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

MAX_CALLBACK_THREADS = 64
"""The most callbacks of one client that run at the same time."""

LossCallback = Callable[[Any, str], object]
"""The type of ``on_lost``, which receives the lock and the reason for the loss."""

RiskCallback = Callable[[Any, float], object]
"""The type of ``on_at_risk``, which receives the lock and the seconds left of its lease."""

SafetyCallback = Callable[[Any], object]
"""The type of ``on_safe``, which receives the lock."""


class Callbacks(NamedTuple):
    """The callbacks of a client. A lock object may have an ``on_lost`` of its own."""

    on_lost: LossCallback | None = None
    on_at_risk: RiskCallback | None = None
    on_safe: SafetyCallback | None = None

    def checked(self) -> Callbacks:
        """Return these callbacks, or raise ConfigurationError if one of them is not callable."""
        for kind, callback in self._asdict().items():
            check_callback(kind, callback)
        return self


def check_callback(kind: str, callback: object) -> None:
    """Raise ConfigurationError unless the argument named ``kind`` is callable or None."""
    if callback is not None and not callable(callback):
        raise ConfigurationError(f"{kind} must be a function, not {excerpt(callback)}")


class CallbackSource(Protocol):
    """The handle of a lock object, as far as the runtime needs it. ``Hold.handle`` refers to it."""

    patience: Any
    """A ``PatientTry``, or None."""
    task_call: Any
    """A ``TaskCall``, or None."""

    @property
    def on_lost(self) -> LossCallback | None:
        """The callback that was passed to the lock object."""

    @property
    def lock(self) -> Callable[[], object]:
        """A weak reference to the lock object."""

    def bind_callback(
        self, callback: Callable[..., object], hold: Hold
    ) -> Callable[..., object] | None:
        """Return a function that calls ``callback`` with the lock, or None if the lock is gone."""


class CollectedLock(NamedTuple):
    """What a callback receives in place of a lock object that was dropped after its release."""

    name: str


def bind_in_thread(
    lock: object,
    callback: Callable[..., object],
    hold: Hold,
    *,
    is_own: bool,  # noqa: ARG001 - see CallbackBinder in spec.py
) -> Callable[..., object]:
    """Return a function that runs a callback in the calling thread."""

    def call(*arguments: object) -> None:
        result = callback(lock, *arguments)
        if isinstance(result, Coroutine):
            loop = hold.claim.loop
            finish_coroutine(result, None if loop is None else loop())

    return call


def finish_coroutine(
    coroutine: Coroutine[Any, Any, object], loop: AbstractEventLoop | None
) -> None:
    """Run the coroutine that an ``async def`` callback has returned.

    If ``loop`` is running, the coroutine is scheduled there and this function returns at once.
    Otherwise it runs to completion in a new event loop.
    """
    import asyncio  # programs without coroutines should not pay for this import

    if loop is None or not loop.is_running():
        asyncio.run(coroutine)
        return

    def log_failure(done: Future[object]) -> None:
        if not done.cancelled() and done.exception() is not None:
            logger.error("a callback raised an exception", exc_info=done.exception())

    asyncio.run_coroutine_threadsafe(coroutine, loop).add_done_callback(log_failure)


class _ThisThread(threading.local):
    runs_callbacks: bool = False


_this_thread = _ThisThread()


def is_callback_thread() -> bool:
    """Return True if the calling thread is one of those that run callbacks."""
    return _this_thread.runs_callbacks


class _Call(NamedTuple):
    kind: str
    function: Callable[[], object]


class CallbackThreads:
    """Runs the callbacks of one lock in order, and those of different locks concurrently.

    The fields are changed under ``STATE_MUTEX``. The callers of :meth:`add` already hold that
    mutex, so a separate one would only add a lock order to maintain.
    """

    def __init__(self) -> None:
        self._pending: dict[str, list[_Call]] = {}
        """The calls that have not begun, by the name of their lock."""
        self._workers: dict[Worker, str | None] = {}
        """The running threads, each with the name of the lock whose callbacks it is running."""

    def add(self, kind: str, name: str, what: str, call: Callable[[], object]) -> None:
        """Queue a callback.

        Args:
            kind: The name of the callback, such as ``on_lost``.
            name: The name of the lock.
            what: What has happened. It is logged if no thread can be started.
            call: Calls the callback with its arguments.
        """
        worker: Worker = Worker(lambda: self._run(worker), "fencedlock-callbacks", is_service=False)
        try:
            with STATE_MUTEX:
                self._pending.setdefault(name, []).append(_Call(kind, call))
                is_served = name in self._workers.values()
                if not is_served and len(self._workers) < MAX_CALLBACK_THREADS:
                    worker.start()
                    self._workers.setdefault(worker)
        except RuntimeError as error:
            text = (
                "the %s callback of lock %r was not called, because no thread could be started "
                "(%s); %s"
            )
            logger.error(text, kind, name, error, what)  # noqa: TRY400 - a traceback adds nothing

    def wait(self, deadline: Deadline) -> None:
        """Wait until all queued callbacks have returned, or until the deadline."""
        for worker in list(self._workers):
            worker.wait(deadline.left())

    def _run(self, worker: Worker) -> None:
        _this_thread.runs_callbacks = True
        while True:
            with STATE_MUTEX:
                self._workers[worker] = None
                served = set(self._workers.values())
                name = next((each for each in self._pending if each not in served), None)
                if name is None:
                    del self._workers[worker]
                    return
                self._workers[worker] = name
                calls = self._pending.pop(name)
            for call in calls:
                try:
                    call.function()
                except BaseException:  # not even sys.exit() may cancel the remaining callbacks
                    logger.exception(
                        "the %s callback of lock %r raised an exception", call.kind, name
                    )
