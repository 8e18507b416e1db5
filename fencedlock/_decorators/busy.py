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
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger
from fencedlock._runtime.claims.patient_tries import PatientTry
from fencedlock._token import excerpt
from fencedlock._transport.failures import has_reason
from fencedlock.errors import AcquireTimeoutError, ConfigurationError

_CHOICES = ("wait", "skip", "retry")

_first_calls: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
"""When each redelivered task has first asked for a lock. It waits for one lease in all."""


class BusyRule:
    """The arguments ``busy`` and ``timeout`` of a decorator. Raises ConfigurationError."""

    def __init__(self, busy: str, timeout: float | timedelta | None) -> None:
        if busy not in _CHOICES:
            raise ConfigurationError(
                f"busy must be one of {', '.join(_CHOICES)}, not {excerpt(busy)}. To get an error "
                "at once if the lock is busy, pass timeout=0 instead"
            )
        self._busy = busy
        self._has_timeout = timeout is not None
        seconds = lock_timeout(0 if timeout is None and busy != "wait" else timeout)
        self.timeout_seconds: float | None = None if seconds == -1 else seconds
        """How long a call waits for a busy lock. None means forever."""

    def prepare(self, lock: object) -> None:
        """Let the new lock of a call that skips wait for its server."""
        if self._busy != "skip" or not isinstance(lock, BaseLock):  # A nested @limited has none.
            return
        if _is_redelivered():
            died_by = _first_calls.setdefault(_celery_task().request, now_seconds())
            handle_of(lock).be_patient(PatientTry(died_by=died_by))
        elif not self._has_timeout:
            handle_of(lock).be_patient(PatientTry())

    def skips(self, function: Callable[..., object], error: Exception) -> bool:
        """Return True if a call without the lock returns None. May raise Retry or Ignore."""
        if self._busy == "retry" and _celery_task():
            _retry(_celery_task(), error)
        if self._busy != "skip" or not isinstance(error, AcquireTimeoutError):
            return False
        logger.info("skipped a call: %s", str(error))  # A record must not keep the traceback.
        if _is_redelivered() and inspect.unwrap(_celery_task().run) is inspect.unwrap(function):
            # The holder is alive, and may be an earlier attempt. Its result must not be replaced.
            raise sys.modules["celery.exceptions"].Ignore
        return True


def will_be_redelivered() -> bool:
    """Return True if a Celery task is being terminated, and its broker will deliver it again."""
    task = _celery_task()
    return bool(task and task.acks_late and isinstance(sys.exception(), SystemExit))


def _celery_task() -> Any:
    """Return the running task of Celery, or something false."""
    return getattr(sys.modules.get("celery"), "current_task", None)


def _is_redelivered() -> bool:
    """Return True in a Celery task whose lock may be held by an earlier attempt of itself."""
    task = _celery_task()
    if not (task and task.acks_late):  # Otherwise only a task that has never begun comes again.
        return False
    return bool((task.request.delivery_info or {}).get("redelivered"))


def _retry(task: Any, error: Exception) -> None:
    """Raise Celery's Retry, or the error after the last retry. A pause uses up no retry."""
    request = task.request
    if request.is_eager or not has_reason(error, "no service"):  # Eager tasks retry by recursion.
        raise task.retry(exc=error)
    request.retries -= 1
    try:
        raise task.retry(exc=error, countdown=max(task.default_retry_delay, 1))
    finally:
        request.retries += 1
