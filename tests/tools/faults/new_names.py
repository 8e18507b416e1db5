"""Names that are used for a moment, and once more after the server has forgotten them.

Time is divided into short windows, each with one name that all contenders agree on. Every other
window has a new name. The windows in between repeat a name whose record should be gone by now.
"""

import bisect
import math
import re
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from fencedlock._backends.postgresql.constants import IDLE_US, SWEEP_PAUSE_US
from fencedlock._backends.redis import scripts
from tests.tools.faults import plants
from tests.tools.faults.history import OK, History

WINDOW_SECONDS = 0.1

MIN_IDLE_SECONDS = 1.0
MAX_IDLE_SECONDS = scripts.IDLE_SECONDS
"""The library's own time on a single Redis server."""

WIPES = ("wipe-server", "wipe-some")
"""The names of faults that remove records before their time."""


@dataclass(frozen=True)
class Schedule:
    """Tells the name of each window. The times must come from a clock that all processes share."""

    prefixes: tuple[str, ...]
    """The names take turns with these prefixes, which tell the kind of lock."""
    idle_seconds: float
    """How long the server keeps the record of a released name."""

    def name_at(self, seconds: float) -> str:
        window = math.floor(seconds / WINDOW_SECONDS)
        number = window // 2
        if window % 2:
            # The margin is for the last holder of the name, and for PostgreSQL's next sweep.
            pause_seconds = 1.2 * self.idle_seconds + 1
            number -= math.ceil(pause_seconds / (2 * WINDOW_SECONDS))
        return f"{self.prefixes[number % len(self.prefixes)]}-{number}"

    def names_from(self, seconds: float, count: int) -> list[str]:
        """Return the names of this many windows, beginning with the window of this time."""
        return [self.name_at(seconds + number * WINDOW_SECONDS) for number in range(count)]


def is_new(name: str) -> bool:
    """Return True if the name comes from a :class:`Schedule`."""
    return re.fullmatch(r"\w+--?\d+", name) is not None


def idle_seconds_for(run_seconds: float) -> float:
    """Return a life for records with which most names of a run of this length are repeated."""
    return min(MAX_IDLE_SECONDS, max(MIN_IDLE_SECONDS, run_seconds / 10))


def shorten_on_redis(idle_seconds: float) -> None:
    """Give this life to the records that this process releases. Call it before planting a bug."""
    vars(scripts).update(IDLE_SECONDS=idle_seconds, CLUSTER_IDLE_SECONDS=idle_seconds)
    scripts._shared_scripts.cache_clear()
    plants.SCRIPTS = scripts.scripts_of()


def shortened_ddl(ddl: str, idle_seconds: float) -> str:
    """Return PostgreSQL's SQL with this life for released rows, and sweeps to match."""
    factor = 1e6 * idle_seconds / IDLE_US
    numbers = re.compile(rf"\b({IDLE_US}|{SWEEP_PAUSE_US})\b")
    assert len(set(numbers.findall(ddl))) == 2, "the times in the SQL have changed"
    return numbers.sub(lambda match: str(round(factor * int(match[0]))), ddl)


class Usage(NamedTuple):
    """What a run has done with new names."""

    names: int
    grants: int
    after_forgetting: int
    """The grants that came first after the witness had seen that a used name had no record."""
    after_expiry: int
    """Those of them for which no server had lost its data since the name's previous grant."""

    def line(self) -> str:
        return (
            f"{self.names} names, {self.grants} grants, {self.after_forgetting} after the record "
            f"was gone ({self.after_expiry} without a loss of data)"
        )


def usage(history: History) -> Usage:
    granted = [(hold.lock, hold.granted) for hold in history.holds if not hold.is_attached]
    granted += [(event.lock, event.at) for event in history.notes if event.what == "share"]
    grants: dict[str, list[float]] = defaultdict(list)
    for name, at in sorted(granted):
        if is_new(name):
            grants[name].append(at)
    pauses = set()
    for look in history.operations:
        if look.what == "inspect" and look.outcome == OK and not look.got["has_record"]:
            times = grants.get(look.lock, [])
            place = bisect.bisect(times, look.invoked)
            if 0 < place < len(times):
                pauses.add((times[place - 1], times[place], look.lock))
    wipes = [fault for fault in history.faults if fault.name in WIPES]
    after_expiry = sum(
        not any(wipe.begun < ended and wipe.healed > begun for wipe in wipes)
        for begun, ended, _ in pauses
    )
    return Usage(len(grants), sum(map(len, grants.values())), len(pauses), after_expiry)
