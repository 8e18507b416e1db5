"""What a client counts once somebody has asked for it.

No code of others runs on the way of a lock: libraries for metrics read the counts when they need
them, and observers are called by a thread of their own.
"""

from __future__ import annotations

import contextvars
import itertools
import time
import weakref
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, NamedTuple

from fencedlock._core.claims import Claim, Hold
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.threads import Worker
from fencedlock._runtime.reporting import logger

if TYPE_CHECKING:
    from fencedlock._runtime.client_state import ClientState, HandleSettings

BOUNDS: tuple[float, ...] = tuple(2.0**power for power in range(-14, 12, 2))
"""The upper bounds of the buckets, in seconds: from 61 µs to 17 minutes. One more has no bound."""

METRICS = {
    "acquire_duration_seconds": ("histogram", "Time of acquisitions, without nested ones"),
    "hold_duration_seconds": ("histogram", "Time from a grant to its release"),
    "lost": ("counter", "Leases that ended before their release"),
    "abandoned": ("counter", "Grants after a hold that was not released"),
    "renewals": ("counter", "Beats of holds that were answered"),
    "renewal_failures": ("counter", "Beats of holds that had no answer, or were refused"),
    "stale_tokens": ("counter", "Tokens that a fence of this process has refused"),
    "observer_errors": ("counter", "Events for which an observer raised, or was too slow"),
    "held": ("gauge", "Holds of this process"),
    "waiting": ("gauge", "Acquisitions under way"),
    "oldest_wait_seconds": ("gauge", "Age of the oldest acquisition under way"),
}
"""The type and the meaning of each metric."""

MIN_WAIT_SECONDS = 0.001
MAX_EVENTS = 1000


class Sample(NamedTuple):
    """The value of a metric for some labels."""

    name: str
    labels: dict[str, str]
    value: float
    """For a histogram, the sum of its seconds."""
    buckets: tuple[int, ...] = ()
    """For a histogram, how many times were up to each of ``BOUNDS``, and then how many in all."""


class Event(NamedTuple):
    """What an observer is told: that a hold was ``lost``, or how a wait has ended."""

    lock: str
    kind: str
    outcome: str
    """``acquired``, ``busy``, ``cancelled``, ``error`` or ``lost``."""
    seconds: float
    """The length of the wait, or of the lost hold."""
    at: float
    """Its end, in seconds since 1970."""


class Statistics:
    """The counts of one client in this process: see :meth:`fencedlock.Client.statistics`."""

    def __init__(self, state: ClientState, groups: tuple[str, ...]) -> None:
        self.groups: tuple[str, ...] = groups
        self._state = weakref.ref(state)
        self._observers: list[Callable[[Event], object]] = []
        self.begin()

    def begin(self) -> None:
        """Count from nothing. A forked child does."""
        self._times: dict[tuple[str, str, str], list[float]] = {}
        """Maps kind, group and outcome to the buckets and the sum. Holds have no outcome."""
        # An alert on the increase of a counter needs a 0 before the first one.
        self._counts = {
            (name, group): 0
            for name, (kind, _) in METRICS.items()
            if kind == "counter"
            for group in (*self.groups, "other")
        }
        self._events: SimpleQueue[tuple[contextvars.Context, Event]] = SimpleQueue()
        self._worker = Worker(self._tell_observers, "fencedlock-observers")

    def samples(self) -> list[Sample]:
        """Return the present values of all metrics."""
        with Hold.changing:
            times = {key: row.copy() for key, row in self._times.copy().items()}
        found = [
            Sample(name, {"group": group}, count)
            for (name, group), count in self._counts.copy().items()
        ]
        for (kind, group, outcome), row in times.items():
            labels = {"kind": kind, "group": group} | ({"outcome": outcome} if outcome else {})
            name = "acquire_duration_seconds" if outcome else "hold_duration_seconds"
            found.append(
                Sample(name, labels, row[-1], tuple(itertools.accumulate(map(int, row[:-1]))))
            )
        state, now = self._state(), now_seconds()
        entries = filter(None, [each() for each in state.entries.valuerefs()] if state else [])
        holds = [hold for each in entries for hold in list(each.holds.values())]
        held = [self._labels(hold.claim) for hold in holds if hold.is_active()]
        waits = [
            (self._labels(each), now - (each.began_at or now))
            for each in (list(state.claims.values()) if state else [])
        ]
        for key in {("lock", "other"), *held, *dict(waits), *[each[:2] for each in times]}:
            labels, ages = (
                {"kind": key[0], "group": key[1]},
                [age for of, age in waits if of == key],
            )
            found += [Sample("held", labels, held.count(key)), Sample("waiting", labels, len(ages))]
            found.append(Sample("oldest_wait_seconds", labels, max(ages, default=0.0)))
        return found

    def observe(self, observer: Callable[[Event], object]) -> None:
        """Have a function called for each loss, and each wait of a millisecond or more.

        It runs later, on another thread, with the context variables of the waiter. If it raises or
        falls 1,000 events behind, that is counted as ``observer_errors``.
        """
        self._observers.append(observer)

    # --- called by the library

    def _group(self, name: str) -> str:
        return [*[each for each in self.groups if fnmatchcase(name, each)], "other"][0]

    def _labels(self, claim: Claim) -> tuple[str, str]:
        if claim.owner.is_candidate:
            return "election", self._group(claim.bound.name)
        return claim.permit_request.kind if claim.permit_request else "lock", self._group(
            claim.bound.name
        )

    def _row(self, claim: Claim, outcome: str) -> list[float]:
        return self._times.setdefault((*self._labels(claim), outcome), [0.0] * (len(BOUNDS) + 2))

    def _count(self, metric: str, name: str) -> None:
        key = metric, self._group(name)
        with Hold.changing:
            self._counts[key] += 1

    def _entered(self, settings: HandleSettings, hold: Hold, now: float) -> None:
        claim, rows = hold.claim, settings.entry.rows
        if rows is None or rows[0] is not self._times or rows[1] is not claim.permit_request:
            rows = settings.entry.rows = (
                self._times,
                claim.permit_request,
                self._row(claim, "acquired"),
                self._row(claim, ""),
            )
        hold.timed = rows[3], now
        add_time(rows[2], now - claim.began_at)
        if hold.abandoned:
            self._count("abandoned", claim.bound.name)
        if self._observers and claim.wakeup is not None:
            self._tell(claim, "acquired", now - claim.began_at)

    def _failed(self, claim: Claim, error: BaseException | None) -> None:
        is_cancelled = "Cancelled" in type(error).__name__
        outcome = "busy" if error is None else "cancelled" if is_cancelled else "error"
        seconds = now_seconds() - claim.began_at
        add_time(self._row(claim, outcome), seconds)
        if claim.blocking:
            self._tell(claim, outcome, seconds)

    def _lost(self, hold: Hold) -> None:
        self._count("lost", hold.bound.name)
        self._tell(hold.claim, "lost", now_seconds() - hold.timed[1] if hold.timed else 0.0)

    def _tell(self, claim: Claim, outcome: str, seconds: float) -> None:
        if (
            not self._observers
            or self._worker.is_current()
            or (seconds < MIN_WAIT_SECONDS and outcome != "lost")
        ):
            return
        if self._events.qsize() >= MAX_EVENTS:
            self._count("observer_errors", claim.bound.name)
            return
        event = Event(claim.bound.name, self._labels(claim)[0], outcome, seconds, time.time())
        self._events.put((contextvars.copy_context(), event))
        with suppress(RuntimeError):  # no thread can be started
            self._worker.start()

    def _tell_observers(self) -> None:
        while not (getattr(self._state(), "closed", True) and self._events.empty()):
            with suppress(Empty):
                context, event = self._events.get(timeout=1)
                for observer in self._observers:
                    try:
                        context.run(observer, event)
                    except BaseException:
                        logger.exception("an observer failed")
                        self._count("observer_errors", event.lock)


def add_time(row: list[float], seconds: float) -> None:
    """Count a time in a histogram."""
    with Hold.changing:
        row[bisect_left(BOUNDS, seconds)] += 1
        row[-1] += seconds
