"""``--slow-links``: adds network latency, and an operator who force-releases locks.

Neither is recorded as a fault, because a fault excuses everything that happens near it. A slow link
excuses nothing, and a forced release excuses only the loss of the hold that it has ended.
"""

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import fencedlock
from fencedlock._core import claims
from fencedlock._core.backend import Backend
from fencedlock._core.info import grant_of
from fencedlock._core.responses import Renewed, RenewResponse
from fencedlock._platform.clock import now_seconds
from tests.tools.faults.history import FAIL, INVOKE, OK, UNKNOWN, History, Recorder, process_of
from tests.tools.faults.rules import WAITS

ROUND_TRIPS_SECONDS = ((0.03, 0.06, 0.1), (0.15, 0.2, 0.13, 0.18), (0.3, 0.24, 0.3, 0.27))
"""The round-trip times of each slot, which takes the next one in each period.

They are close to each other, because a link that suddenly becomes ten times slower is a fault.
"""

PERIOD_SECONDS = 20.0

LEASE_SECONDS = 6.0
"""A request may take 30% of a lease, which is six of the longest round trips."""

SOCKET_TIMEOUT_SECONDS = 5.0
"""The library's default."""


def own_locks(process: str) -> tuple[str, str]:
    """Return the locks that a thread and a task of this process keep, and nobody else wants."""
    slot = process.partition(".")[0]
    return f"{slot}-thread", f"{slot}-task"


def force_release(
    recorder: Recorder, client: fencedlock.Client, name: str, rng: random.Random
) -> None:
    """Take the lock from one of its holders, if it has any, and record the result."""
    try:
        holders = client.inspect(name).holders
    except fencedlock.BackendError:
        return
    if holders:
        take_from(rng.choice(holders), name, client, partial(recorder.write, "operator/0"))


def take_from(
    holder: fencedlock.Holder, name: str, client: fencedlock.Client, record: Callable[..., None]
) -> None:
    """Force the release of this holder's lock, and record the result."""
    about = {
        "token": holder.token_number,
        "grant": grant_of(holder),
        "claim": holder.acquisition_id,
    }
    record(INVOKE, "force", name, **about)
    try:
        outcome = FAIL if client.force_release(name, holder.token_number) is None else OK
    except fencedlock.BackendError:
        outcome = UNKNOWN
    record(outcome, "force", name)


def record_renewals(backend: Backend, note: Callable[..., None]) -> None:
    """Record each renewal that this backend reports as successful, with the time of its start."""
    renew = backend.renew

    def recording(
        holds: Sequence[claims.Hold], timeout_seconds: float, *, exact: bool = False
    ) -> Sequence[RenewResponse | Exception]:
        asked_at = now_seconds()
        responses = renew(holds, timeout_seconds, exact=exact)
        for hold, response in zip(holds, responses, strict=True):
            if isinstance(response, Renewed):
                note("renewed", hold.bound.name, grant=hold.server_token, asked_at=asked_at)
        return responses

    vars(backend)["renew"] = recording


class Coverage(NamedTuple):
    """How often the situations occurred that the run is meant to test."""

    renewals: int
    renewals_while_waiting: int
    """The renewals during which the same process was waiting for another lock."""
    long_holds: int
    """The holds that were renewed at least three times."""
    forced: int
    forced_long_holds: int
    notices: int
    """The forced releases of exclusive locks that ``on_lost`` has reported."""
    slowest_notice_seconds: float

    def line(self) -> str:
        return (
            f"{self.renewals} renewals ({self.renewals_while_waiting} while waiting for another "
            f"lock), {self.long_holds} holds with 3 or more renewals, {self.forced} forced "
            f"releases ({self.forced_long_holds} of such holds), {self.notices} reported to "
            f"on_lost, after at most {self.slowest_notice_seconds:.2f} s"
        )


def coverage(history: History) -> Coverage:
    renewals = Counter(
        (event.lock, event.data["grant"]) for event in history.notes if event.what == "renewed"
    )
    long_holds = {key for key, count in renewals.items() if count >= 3}
    delays = [
        hold.told_at - forced_at
        for hold in history.holds
        if (forced_at := history.forced_at(hold.lock, hold.grant)) < hold.told_at < math.inf
    ]
    forced = [each for each in history.operations if (each.what, each.outcome) == ("force", OK)]
    return Coverage(
        renewals=renewals.total(),
        renewals_while_waiting=_renewals_while_waiting(history),
        long_holds=len(long_holds),
        forced=len(forced),
        forced_long_holds=sum((each.lock, each.given["grant"]) in long_holds for each in forced),
        notices=len(delays),
        slowest_notice_seconds=max(delays, default=0.0),
    )


def _renewals_while_waiting(history: History) -> int:
    wanted: dict[str, Counter[str]] = defaultdict(Counter)
    count = 0
    for event in history.events:
        locks = wanted[process_of(event.who)]
        if event.what in WAITS:
            locks[event.lock] += 1 if event.phase == INVOKE else -1
        elif event.what == "renewed":
            count += locks.total() > locks[event.lock]
    return count
