"""A way for one thread to sleep until it is woken."""

from __future__ import annotations

import threading
from collections.abc import Callable
from operator import attrgetter

from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.waits import acquire_within


class Wakeup:
    """Wakes one sleeping thread.

    A wake-up that arrives before the sleep is not lost, and several wake-ups count as one. The
    class uses a bare lock, because a lock wakes its waiter with less work than ``threading.Event``
    does.

    Any thread may call :meth:`wake` and :meth:`nudge`. The other methods are for the thread that
    sleeps.

    Interrupts: reentrant. No mutex protects the fields, so the sleeping thread may wake itself.
    """

    __slots__ = ("_lock", "alarm", "woken")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self.woken: bool = False
        """True from a wake-up until the sleep that it interrupts has ended."""
        self.alarm: Callable[[], object] | None = None
        """A function that wakes the thread while it blocks somewhere other than :meth:`sleep`."""

    def wake(self) -> None:
        """Wake the thread. If the thread is not sleeping, its next sleep returns at once."""
        self.woken = True
        self.nudge()

    def nudge(self) -> None:
        """End the sleep without setting :attr:`woken`, so that the thread checks its claim."""
        try:
            self._lock.release()
        except RuntimeError as error:
            raise_if_handlers(error)  # otherwise the thread is awake, or is about to wake
        alarm = self.alarm
        if alarm is not None:
            alarm()

    end_sleep: property = property(attrgetter("_lock.release"))
    """Ends a :meth:`sleep` in one call of C code. Raises RuntimeError if that is done already."""

    def sleep(self, timeout_seconds: float) -> None:
        """Sleep until a wake-up or a nudge, or until the timeout."""
        if timeout_seconds > 0:
            acquire_within(self._lock, timeout_seconds)

    def wait(self, timeout_seconds: float) -> None:
        """Sleep like :meth:`sleep`, and clear :attr:`woken` afterwards."""
        self.sleep(timeout_seconds)
        self.woken = False

    def consume(self) -> None:
        """Record that the thread has stopped waiting, so that it has seen every wake-up so far."""
        self.woken = False

    def begin_poll(self, interrupt: Callable[[], object]) -> None:
        """Record that the thread is about to block in a poll that ``interrupt`` ends."""
        self.alarm = interrupt

    def end_poll(self) -> None:
        """Record that the thread no longer blocks in a poll."""
        self.alarm = None
