"""Decides what a waiting claim does next, without doing any I/O itself.

:func:`wait_for_grant` is a generator that yields steps. A *driver* carries them out: a thread in
``_runtime/blocking.py``, or a task in ``asyncio/_operations.py``. The driver resumes the generator
under the mutex of the client, because the heartbeat and the backend's listener also report to the
claim.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Generator
from typing import NamedTuple, TypeAlias

from fencedlock._core.claims import Claim
from fencedlock._core.failures import began_at
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, Waiting
from fencedlock.errors import BackendError, BackendUnavailableError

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

SHORT_SECONDS = 0.25
"""The error of a request that had less time than this is not reported to the caller.

The last request before a timeout often has almost no time. The error before it is more informative.
"""


class SendRequest(NamedTuple):
    """Request the lock again, and send the outcome into the generator."""

    join: bool
    """True if the claim should join the queue when the lock is not free."""
    give_up_at: float
    """When the caller stops waiting."""


class Sleep(NamedTuple):
    """Sleep until the claim is woken or until this time. The driver may return early."""

    until: float


class Pause(NamedTuple):
    """Like :class:`Sleep`, but the claim is not in the queue, so no notification can arrive."""

    until: float


class KeepPlace(NamedTuple):
    """Start sending keepalives for the claim."""


class LogHolder(NamedTuple):
    """Log who holds the lock."""


Step: TypeAlias = SendRequest | Sleep | Pause | KeepPlace | LogHolder
Outcome: TypeAlias = ClaimResponse | BackendUnavailableError
Steps: TypeAlias = Generator[Step, Outcome | None, Grant | None]

_KEEP_PLACE = KeepPlace()
_LOG_HOLDER = LogHolder()


# This is one generator because of signals: Python ignores the exception of a signal handler while
# it closes an unfinished generator, and each nested generator would add such a moment.
def wait_for_grant(  # noqa: C901, PLR0912, PLR0915 - one branch for each outcome
    claim: Claim,
    outcome: Outcome,
    deadline: float,
    outage_timeout: float,
    now_seconds: Callable[[], float],
    *,
    join: bool,
) -> Steps:
    """Yield the steps that lead a claim to a grant, a timeout or an error.

    Args:
        claim: The claim, which has sent its first request.
        outcome: The outcome of that request.
        deadline: When the caller stops waiting. May be infinite.
        outage_timeout: How many seconds a caller without a deadline waits for a silent server.
        now_seconds: The clock.
        join: Whether retries join the queue. They always do once the lock was found busy.

    Returns:
        The grant, or None if the claim is spent, or if the lock is busy and the time is over.

    Raises:
        BackendUnavailableError: The server stays unreachable, or cannot grant the lock to anybody.
    """
    # The driver may already have slept once since the first request.
    asked_at = outcome.asked_at if isinstance(outcome, Waiting) else now_seconds()
    log_at = asked_at + SLOW_SECONDS
    has_keepalives = False
    failing_since: float | None = None
    failures = 0
    was_short = False
    while True:
        if isinstance(outcome, Waiting):
            failing_since = None
            claim.waiting(outcome)
            while claim.grant is None:
                now = now_seconds()
                if now >= deadline:
                    claim.close()
                    _raise_if_no_service(claim, outcome)
                    return None
                if claim.take_poll_request() or now >= claim.recheck_at:
                    break
                until = min(deadline, claim.recheck_at, log_at)
                # Most claims are granted before their first keepalive, so it is scheduled late.
                if not has_keepalives:
                    keepalive_at = claim.first_keepalive_at
                    if now >= keepalive_at:
                        has_keepalives = True
                        yield _KEEP_PLACE
                    else:
                        until = min(until, keepalive_at)
                if now >= log_at:
                    log_at = math.inf
                    yield _LOG_HOLDER
                    continue
                yield Sleep(until)
            if claim.grant is not None:
                return claim.grant
        elif isinstance(outcome, tuple):
            claim.granted(outcome)
            return claim.grant
        elif isinstance(outcome, Busy):
            failing_since = None
            claim.busy(outcome)
            if not claim.blocking or now_seconds() >= deadline:
                _raise_if_no_service(claim, outcome)
                return None
            if claim.is_paused:
                yield Pause(min(deadline, now_seconds() + SLOW_SECONDS))
                claim.mark_spent()  # the next claim uses the limit that applies by then
                return None
            join = True
        elif isinstance(outcome, Gone):
            if claim.issued is None and not claim.detached:
                raise BackendError(
                    "the lock server unexpectedly reported this acquisition as cancelled: try "
                    "again",
                    lock=claim.bound.name,
                )
            claim.gone()
            return None
        else:
            now = now_seconds()
            if failing_since is None:
                failing_since = began_at(outcome) or now
                failures = 0
                error = outcome
            elif not was_short:
                error = outcome
            failures += 1
            limit = _give_up_at(deadline, failing_since, outage_timeout)
            retry_at = min(limit, now + pause_seconds(failures))
            yield Pause(retry_at if claim.blocking else now)
            if not claim.blocking or retry_at >= limit:
                try:
                    raise error
                finally:
                    del outcome, error  # avoids a reference cycle through the traceback
        give_up_at = _give_up_at(deadline, failing_since, outage_timeout)
        was_short = give_up_at - now_seconds() < SHORT_SECONDS
        next_outcome = yield SendRequest(join, give_up_at)
        assert next_outcome is not None
        outcome = next_outcome


def _raise_if_no_service(claim: Claim, response: Busy | Waiting) -> None:
    """Raise BackendUnavailableError if the servers have failed, rather than found the lock busy."""
    if response.no_service:
        name = claim.bound.name
        raise BackendUnavailableError(
            f"lock {name!r}: {response.no_service}", lock=name, owner=claim.id
        )


def _give_up_at(deadline: float, failing_since: float | None, outage_timeout: float) -> float:
    """Return the caller's deadline or, if it has none, the end of the outage timeout."""
    if deadline != math.inf or failing_since is None:
        return deadline
    return failing_since + outage_timeout


def pause_seconds(failures: int) -> float:
    """Return a random pause before a retry. Its upper bound doubles with each failure in a row."""
    failures = min(failures, 32)  # after a long outage, the power would overflow a float
    longest = min(MAX_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2**failures)
    return random.uniform(0, longest)  # noqa: S311 - jitter needs no secure random numbers
