"""Renews the key of a redis-py lock in the background, if the lock sets ``renews``."""

import asyncio
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import NamedTuple

from fencedlock._platform.log import logger
from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.threads import ServiceThread, become_service_thread
from fencedlock._platform.waits import wait_in_slices
from fencedlock.compat._keys import is_redis_error
from fencedlock.compat._steps import finish, start_task

RENEWALS_PER_TIMEOUT = 4
"""The number of renewals in each timeout. Four let the lock survive two failed requests in a row.
"""


class Job(NamedTuple):
    """The renewal of one lock. A reference to the lock object would keep that object alive."""

    name: str
    timeout_seconds: float
    renew: Callable[[], Awaitable[bool]]
    """Renews the lock, and returns False if the lock is no longer held."""
    additions: weakref.ref[object]
    """Is freed with the lock. Without the GIL, the lock's thread-local data is freed much later."""
    pid: int
    """The process that holds the lock. A greenlet or a task goes on running in a forked child."""

    async def run_once(self) -> bool:
        """Renew the lock. Return False if it is lost or a parent's, or if its object is gone."""
        if self.additions() is None or os.getpid() != self.pid:
            return False
        try:
            is_held = await self.renew()
        except Exception as error:
            text = "lock %r could not be renewed; trying again: %s"
            logger.warning(text, self.name, error, exc_info=not is_redis_error(error))
            return True
        if not is_held:
            logger.warning("lock %r was lost: it has expired or was deleted", self.name)
        return is_held


class ThreadRenewal:
    """A thread that renews a lock until it is stopped, or until this object is collected."""

    def __init__(self, job: Job) -> None:
        self._stopped = threading.Event()
        self._thread = ServiceThread(
            target=_renew_in_thread,
            args=(job, self._stopped, weakref.ref(self)),
            name="fencedlock-renewal",
            daemon=True,
        )
        # A thread that inherited a context variable with the lock would renew the lock for ever.
        Context().run(self._thread.start)

    async def stop(self) -> None:
        """Stop the renewal, and return when it can send no more requests."""
        # A forked child has no such thread, and a finalizer may release the lock in any thread.
        if self._thread.is_alive():
            self._stopped.set()
            if self._thread is not threading.current_thread():
                wait_in_slices(self._join)

    def _join(self, timeout_seconds: float) -> bool:
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()


@restart_after_errors
def _renew_in_thread(job: Job, stopped: threading.Event, owner: Callable[[], object]) -> None:
    become_service_thread()
    while not stopped.wait(job.timeout_seconds / RENEWALS_PER_TIMEOUT):
        if owner() is None or not finish(job.run_once()):
            return


class TaskRenewal:
    """Like :class:`ThreadRenewal` but with a task, as an asyncio client belongs to its loop."""

    def __init__(self, job: Job) -> None:
        self._task = start_task(_renew_in_task(job, weakref.ref(self)))

    async def stop(self) -> None:
        """Stop the renewal, and return when it can send no more requests."""
        if self._task.get_loop() is asyncio.get_running_loop() and self._task.cancel():
            await asyncio.wait([self._task])


async def _renew_in_task(job: Job, owner: Callable[[], object]) -> None:
    while True:
        await asyncio.sleep(job.timeout_seconds / RENEWALS_PER_TIMEOUT)
        if owner() is None or not await job.run_once():
            return
