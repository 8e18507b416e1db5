"""What a decorated call does about a busy lock or an unavailable server, also as a Celery task."""

import inspect
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

from fencedlock._base.arguments import lock_timeout
from fencedlock._base.handle import handle_of
from fencedlock._base.locks import BaseLock
from fencedlock._platform.log import logger
from fencedlock._runtime.claims.patient_tries import PatientTry
from fencedlock._runtime.claims.task_attempts import Stage, TaskAttempt, TaskCall
from fencedlock._token import excerpt
from fencedlock._transport.failures import has_reason
from fencedlock.errors import AcquireTimeoutError, ConfigurationError

_CHOICES = ("wait", "skip", "retry")

_attempts: WeakKeyDictionary[Any, TaskAttempt] = WeakKeyDictionary()
"""The attempt for each of Celery's requests."""


class BusyRule:
    """The arguments ``busy`` and ``timeout`` of a decorator. Raises ConfigurationError."""

    def __init__(self, busy: str, timeout: float | timedelta | None, *, has_at_least: bool) -> None:
        if busy not in _CHOICES:
            raise ConfigurationError(
                f"busy must be one of {', '.join(_CHOICES)}, not {excerpt(busy)}. To get an error "
                "at once if the lock is busy, pass timeout=0 instead"
            )
        self._busy = busy
        self._has_at_least = has_at_least
        self._has_timeout = timeout is not None
        seconds = lock_timeout(0 if timeout is None and busy != "wait" else timeout)
        self.timeout_seconds: float | None = None if seconds == -1 else seconds
        """How long a call waits for a busy lock. None means forever."""

    def prepare(self, lock: object, function: Callable[..., object]) -> None:
        """Tell the new lock of a call that skips what it waits for."""
        if self._busy != "skip" or not isinstance(lock, BaseLock):  # A nested @limited has none.
            return
        handle = handle_of(lock)
        call = self._task_call(function)
        if call is not None:
            handle.serve_task(call)
        if not self._has_timeout:
            handle.be_patient(PatientTry(is_job=self._has_at_least or call is not None))

    def _task_call(self, function: Callable[..., object]) -> TaskCall | None:
        """Describe a call that is part of a Celery task. A task that is called directly is none."""
        task = _celery_task() and _celery_task().app.current_worker_task
        if not task:
            return None
        # A task that calls itself gets a copy of its request. A mocked request is in no stack.
        requests = [*task.request_stack.stack, task.request]
        request = next(each for each in requests if each.id == task.request.id)
        stage = Stage(request.replaced_task_nesting or 0, request.retries or 0)
        attempt = _attempts.setdefault(request, TaskAttempt(str(request.id), stage))
        is_task = inspect.unwrap(task.run) is inspect.unwrap(function) and attempt.enter(self)
        return TaskCall(attempt, is_task=is_task)

    def skips(self, lock: BaseLock, error: Exception) -> bool:
        """Return True if a call without the lock returns None. May raise Retry or Ignore."""
        if self._busy == "retry" and _celery_task():
            _retry(_celery_task(), error)
        if self._busy != "skip" or not isinstance(error, AcquireTimeoutError):
            return False
        logger.info("skipped a call: %s", str(error))  # A record must not keep the traceback.
        call = handle_of(lock).task_call
        if call is not None and call.is_duplicate:
            raise sys.modules["celery.exceptions"].Ignore  # The other delivery stores the result.
        return True


def task_will_come_again() -> bool:
    """Return True if a Celery task is ending in a way after which its broker delivers it again."""
    task = _celery_task()
    if not (task and task.acks_late):
        return False
    error: Any = sys.exception()
    is_rejected = isinstance(error, sys.modules["celery.exceptions"].Reject)
    return bool(error.requeue) if is_rejected else isinstance(error, SystemExit)


def _celery_task() -> Any:
    """Return the running task of Celery, or something false."""
    return getattr(sys.modules.get("celery"), "current_task", None)


def _retry(task: Any, error: Exception) -> None:
    """Raise Celery's Retry, or the error after the last retry. A pause uses up no retry."""
    request = task.request
    if request.is_eager or not has_reason(error, "pause"):  # Eager tasks retry by recursion.
        raise task.retry(exc=error)
    request.retries -= 1
    try:
        raise task.retry(exc=error, countdown=max(task.default_retry_delay, 1))
    finally:
        request.retries += 1
