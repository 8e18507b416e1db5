"""How long a waiting caller gives the server, and when it retries a request. No I/O."""

from __future__ import annotations

import random

from fencedlock._core.failures import began_at
from fencedlock.errors import BackendUnavailableError

FIRST_PAUSE_SECONDS = 0.02
MAX_PAUSE_SECONDS = 1.0
"""The bounds of the exponential backoff between retries. See :func:`pause_seconds`."""

SLOW_SECONDS = 10.0
"""After a wait of this length, a warning in the log names the holder of the lock."""

MIN_REQUEST_SECONDS = 0.5
"""The shortest timeout for a request of a waiting caller, however little time that caller has left.

This lets ``acquire(timeout=0.01)`` get a free lock, and keeps it from mistaking a busy machine for
an unreachable server.
"""

GRACE_SECONDS = 0.75
"""How long after its caller's timeout a request may still start, if the server is only slow.

This also ends a wait for a connection or a thread behind the client's other callers.
"""

STALL_SECONDS = 1.0
"""A thread or task that runs this much too late has stalled. See ``_runtime/stalls.py``."""

SHORT_SECONDS = 0.25
"""A caller with less time left than this has as good as none.

The error of a request that starts so late is not reported: the error before it says more.
"""


class Retries:
    """The requests of one claim that have got no response, in a row. Only the claimant uses it.

    Args:
        deadline: When the caller stops waiting. May be infinite.
        outage_timeout: How many seconds the requests may fail before the caller gives up.
    """

    def __init__(self, deadline: float, outage_timeout: float) -> None:
        self.give_up_at: float = deadline
        """The caller's deadline or the end of the outage timeout, whichever comes first."""
        self.retry_at: float = 0.0
        self._outage_timeout = outage_timeout
        self._failures = 0
        self._error: BackendUnavailableError | None = None

    def failed(self, error: BackendUnavailableError, now: float) -> None:
        """Record that a request got no response, and plan the next one."""
        self.give_up_at = min(self.give_up_at, (began_at(error) or now) + self._outage_timeout)
        had_time = self.give_up_at - self.retry_at >= SHORT_SECONDS
        if self._error is None or had_time:
            self._error = error
        self._failures += 1
        self.retry_at = min(self.give_up_at, now + pause_seconds(self._failures))

    @property
    def are_exhausted(self) -> bool:
        """True if there is no time for the planned request."""
        return self.retry_at >= self.give_up_at

    def take_error(self) -> BackendUnavailableError:
        """Return the error to report, and forget it, because its traceback leads back here."""
        error = self._error
        self._error = None
        assert error is not None
        return error


def pause_seconds(failures: int) -> float:
    """Return a random pause before a retry. Its upper bound doubles with each failure in a row."""
    failures = min(failures, 32)  # after a long outage, the power would overflow a float
    longest = min(MAX_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2**failures)
    return random.uniform(0, longest)  # noqa: S311 - jitter needs no secure random numbers
