"""Callbacks for ready sockets in any event loop, including the default loop of Windows.

That loop, ``ProactorEventLoop``, has no ``add_reader`` and no ``add_writer``. A thread then waits
for the socket instead, and schedules the callback in the loop. All reading and writing stays in the
loop's thread, so the code that uses the socket is the same on every system.
"""

import select
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.threads import Worker

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

CHECK_SECONDS = 1.0
"""How often a watching thread checks whether it is still needed."""


class Readiness:
    """The methods ``add_reader``, ``add_writer`` and their opposites, for any event loop.

    A callback must use a non-blocking socket, because it may be called when the socket is not ready
    after all. Only the thread of the loop calls the methods, so there is no mutex.
    """

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._readers: dict[int, _Watch] = {}
        self._writers: dict[int, _Watch] = {}

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        """Call the function in the loop whenever the socket is readable."""
        try:
            self._loop.add_reader(descriptor, callback)
        except NotImplementedError:
            self._watch(self._readers, _Watch(self._loop, descriptor, callback, writing=False))

    def add_writer(self, descriptor: int, callback: Callable[[], object]) -> None:
        """Call the function in the loop whenever the socket is writable."""
        try:
            self._loop.add_writer(descriptor, callback)
        except NotImplementedError:
            self._watch(self._writers, _Watch(self._loop, descriptor, callback, writing=True))

    def remove_reader(self, descriptor: int) -> None:
        """Stop calling the function of :meth:`add_reader`, if there is one."""
        try:
            self._loop.remove_reader(descriptor)
        except NotImplementedError:
            self._unwatch(self._readers, descriptor)

    def remove_writer(self, descriptor: int) -> None:
        """Stop calling the function of :meth:`add_writer`, if there is one."""
        try:
            self._loop.remove_writer(descriptor)
        except NotImplementedError:
            self._unwatch(self._writers, descriptor)

    def _watch(self, watches: dict[int, _Watch], watch: _Watch) -> None:
        self._unwatch(watches, watch.descriptor)
        watches[watch.descriptor] = watch
        watch.start()

    @staticmethod
    def _unwatch(watches: dict[int, _Watch], descriptor: int) -> None:
        if descriptor in watches:
            watches[descriptor].stop()
            del watches[descriptor]


class _Watch:
    """A thread that waits for one socket, until it is stopped or the loop is closed.

    Only the thread of the loop sets ``_stopped``, and nobody clears it.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        descriptor: int,
        callback: Callable[[], object],
        *,
        writing: bool,
    ) -> None:
        self._loop = loop
        self.descriptor: int = descriptor
        self._callback = callback
        self._writing = writing
        self._stopped = False
        self._scheduled = threading.Lock()
        """Locked until the loop has run the callback. The socket stays ready for that long."""

    def start(self) -> None:
        Worker(self._run, "fencedlock-selector").start()

    def stop(self) -> None:
        self._stopped = True

    @restart_after_errors
    def _run(self) -> None:
        while not (self._stopped or self._loop.is_closed()):
            if not self._scheduled.acquire(timeout=CHECK_SECONDS):
                continue
            if self._stopped or not self._wait_until_ready():
                self._scheduled.release()
                continue
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self._call)

    def _wait_until_ready(self) -> bool:
        watched = [self.descriptor]
        try:
            if self._writing:
                return any(select.select([], watched, [], CHECK_SECONDS))
            return any(select.select(watched, [], [], CHECK_SECONDS))
        except OSError:
            return True  # Another thread has closed the socket, which the callback must notice.

    def _call(self) -> None:
        try:
            if not self._stopped:
                self._callback()
        finally:
            self._scheduled.release()
