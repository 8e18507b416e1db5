"""How a claim that was not granted at once waits, as steps without I/O, threads and clocks.

:func:`wait_for_grant` is a generator. It yields what has to be done next, and a driver does it: the
thread of :mod:`fencedlock._runtime.acquiring`, or a task of an event loop. The driver resumes the
generator under the mutex of the client, because the heartbeat and the inbox change claims too.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from typing import NamedTuple, TypeAlias

from fencedlock._core.claims import Claim
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, Waiting
from fencedlock._errors import BackendError, BackendUnavailableError

FIRST_PAUSE_SECONDS = 0.02
MAX_PAUSE_SECONDS = 1.0
"""The longest pause, in seconds. A pause is random, from 0 to a bound. The bound doubles with each
failure, beginning with ``FIRST_PAUSE_SECONDS`` for no failure, up to this time.
"""

SLOW_SECONDS = 10.0
"""The length of a wait after which the log tells who holds the lock."""

SHORT_SECONDS = 0.25
"""The least time for a question whose failure tells something.

The last question may have less, because the caller gives up. What it meets then is only that no
answer came in time, and the error before it tells more.
"""

_FOR_EVER = float("inf")


class Ask(NamedTuple):
    """Ask the server for the lock, and send the outcome back to the generator."""

    join: bool
    """True if the claim takes a place in the queue when the lock is not free."""
    give_up_at: float
    """The local time at which the caller stops waiting."""


class Sleep(NamedTuple):
    """Sleep until the wakeup of the claim is set, or until this local time. May return early."""

    until: float


class Pause(NamedTuple):
    """Sleep until the wakeup is set or until this local time, while no message can come."""

    until: float


class KeepPlace(NamedTuple):
    """Have the heartbeat send beats for the claim from now on."""


class LogHolder(NamedTuple):
    """Tell the log who holds the lock."""


class Stalled(NamedTuple):
    """Check whether a holder waits for this claim: see :mod:`fencedlock._runtime.nesting`."""

    waiting_since: float
    is_endless: bool
    """True if the claim waits without a timeout."""


Step: TypeAlias = Ask | Sleep | Pause | KeepPlace | LogHolder | Stalled
Outcome: TypeAlias = ClaimResponse | BackendUnavailableError
Steps: TypeAlias = Generator[Step, Outcome | None, Grant | None]

_KEEP_PLACE = KeepPlace()
_TELL_HOLDER = LogHolder()


def wait_for_grant(  # noqa: C901, PLR0911, PLR0912, PLR0915 - one branch for each outcome
    claim: Claim,
    outcome: Outcome,
    deadline: float,
    outage_timeout: float,
    now_seconds: Callable[[], float],
    *,
    join: bool,
) -> Steps:
    """Lead a claim from the outcome of its first question to a grant, a time-out or an error.

    Returns the grant. Returns None if the lock is busy and the claim may not wait, or not any
    longer, or if the claim is spent. Raises BackendUnavailableError when the server stays away, or
    grants the lock to nobody. ``join`` is the same as in :class:`Ask`, until the server has said
    that the lock is busy.
    """
    # The driver may have slept before it takes these steps.
    asked_at = outcome.asked_at if isinstance(outcome, Waiting) else now_seconds()
    slow_at = asked_at + SLOW_SECONDS
    waiting_since = claim.stalled_since or asked_at
    stalled_at = waiting_since + claim.stall_seconds
    failing_since: float | None = None
    failures, is_short = 0, False
    while True:
        if isinstance(outcome, Waiting):
            failing_since = None
            claim.waiting(outcome)
            while claim.grant is None:
                now = now_seconds()
                if now >= deadline:
                    claim.closed = True
                    _raise_unless_busy(claim, outcome)
                    return None
                if claim.is_paused or claim.spent:  # its demand has changed
                    claim.spent = True
                    return None
                if now >= stalled_at:
                    stalled_at = now + claim.stall_seconds
                    yield Stalled(waiting_since, is_endless=deadline == _FOR_EVER)
                    continue
                if claim.must_poll or now >= claim.recheck_at:
                    claim.must_poll = False
                    break
                until = min(deadline, claim.recheck_at, slow_at, stalled_at)
                if claim.schedule is None:
                    # Most claims are granted before their first beat is due. So the heartbeat
                    # learns of a claim when that beat is due, and not before.
                    beat_at = claim.first_keepalive_at
                    if now >= beat_at:
                        yield _KEEP_PLACE
                    else:
                        until = min(until, beat_at)
                if now >= slow_at:
                    slow_at = _FOR_EVER
                    yield _TELL_HOLDER
                    continue
                yield Sleep(until)
            if claim.grant is not None:
                return claim.grant
        elif isinstance(outcome, tuple):
            claim.granted(outcome)
            return claim.grant
        elif isinstance(outcome, Busy):
            failing_since, claim.holder_id = None, outcome.owner
            claim.may_exist = claim.backend_state.unanswered or claim.issued is not None
            if not claim.blocking or now_seconds() >= deadline:
                _raise_unless_busy(claim, outcome)
                return None
            if claim.is_paused:
                yield Pause(min(deadline, now_seconds() + SLOW_SECONDS))
                claim.spent = True  # the next claim begins with the limit that counts by then
                return None
            join = True
        elif isinstance(outcome, Gone):
            if claim.issued is not None or claim.detached:
                claim.spent, claim.may_exist = True, claim.backend_state.unanswered
                return None
            raise BackendError(
                "the lock server says that this claim was withdrawn, which nobody did",
                lock=claim.bound.name,
            )
        else:
            now = now_seconds()
            if failing_since is None:
                failing_since = now if outcome.asked_at is None else outcome.asked_at
                failures = 0
                reason = outcome
            elif not is_short:
                reason = outcome
            failures += 1
            limit = _give_up_at(deadline, failing_since, outage_timeout)
            wake_at = min(limit, now + pause_seconds(failures))
            is_last = not claim.blocking or wake_at >= limit
            yield Pause(wake_at if claim.blocking else now)
            if is_last:
                try:
                    raise reason
                finally:
                    # An error in a variable of a frame that it has passed keeps all frames alive.
                    del outcome, reason
        give_up_at = _give_up_at(deadline, failing_since, outage_timeout)
        is_short = give_up_at - now_seconds() < SHORT_SECONDS
        response = yield Ask(join, give_up_at)
        assert response is not None
        outcome = response


def _raise_unless_busy(claim: Claim, response: Busy | Waiting) -> None:
    """Raise BackendUnavailableError if the claim gives up although nobody may hold the lock."""
    if response.no_service:
        name = claim.bound.name
        raise BackendUnavailableError(
            f"lock {name!r}: {response.no_service}", lock=name, owner=claim.id
        )


def _give_up_at(deadline: float, failing_since: float | None, outage_timeout: float) -> float:
    """Return when the caller stops waiting.

    That is at its deadline, and without one when the server has been away for too long.
    """
    if deadline != _FOR_EVER or failing_since is None:
        return deadline
    return failing_since + outage_timeout


def pause_seconds(failures: int) -> float:
    """Return how many seconds to wait after this number of requests in a row without an answer."""
    failures = min(failures, 32)  # after a long outage, the power would not fit into a float
    # This is jitter and needs no secure random numbers.
    return random.uniform(0, min(MAX_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2**failures))  # noqa: S311
