"""The library's only clock. It keeps running while the machine is suspended and cannot be set."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial


def _choose_clock() -> Callable[[], float]:
    if sys.platform != "win32" and hasattr(time, "clock_gettime"):
        return partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    # Before Python 3.13, time.monotonic() advances in steps of 16 ms on Windows. The partial hides
    # the function from freezegun, which replaces it in all modules.
    return partial(time.perf_counter)


now_seconds: Callable[[], float] = _choose_clock()
"""Return the seconds since some moment in the past.

The clock is ``CLOCK_BOOTTIME`` where the platform has it, because it counts the time for which a
machine is suspended, as a lease does. Otherwise it is ``CLOCK_MONOTONIC``, and on Windows the
performance counter. Times of different hosts are never compared.
"""


def _read_system_clock() -> float:
    if sys.platform != "win32" and hasattr(time, "clock_gettime"):
        return time.clock_gettime(time.CLOCK_REALTIME)  # freezegun does not replace this function.
    return time.time()


_EPOCH_SECONDS = _read_system_clock() - now_seconds()


def steady_unix_seconds() -> float:
    """Return the Unix time, as it would be if nobody had set or mocked a clock since the import."""
    return _EPOCH_SECONDS + now_seconds()


class Deadline:
    """A point in time by which a series of waits must have finished."""

    __slots__ = ("_seconds", "at")

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.at: float = now_seconds() + seconds

    def restart(self) -> None:
        """Start the full timeout again, because the work is making progress."""
        self.at = now_seconds() + self._seconds

    def left(self) -> float:
        """Return the seconds until the deadline, or 0 if it has passed."""
        return max(0.0, self.at - now_seconds())
