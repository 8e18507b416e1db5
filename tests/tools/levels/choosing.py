"""Chooses the cases of the smoke level and of CI from their measurements."""

import heapq
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from tests.project.guarantees import TESTS
from tests.support.levels import file_of, function_of
from tests.tools.levels.measurements import Measurement

SMOKE_SERVERS = ("valkey", "etcd35", "postgresql18")

SMOKE_KINDS = {*SMOKE_SERVERS, "memory", "embedded", "sentinel", "cluster", "quorum"}
"""The kinds of lock server that need only wheels."""

SMOKE_SECONDS = 80.0
"""What the smoke level may cost, in seconds of one core."""

FILE_SECONDS = 0.15
"""What it costs a smoke run that each of its processes imports one more file."""

CHEAP_SECONDS = 0.1
"""CI runs every case that costs less."""

PLACES_PER_SECOND = 1.5
"""CI runs a costlier case if it adds this many lines and branches for each second of its cost.

The last hundredth of the places would double the time, and many of those are reached by chance.
"""

PLACE_VALUES = (1.0, 0.3, 0.1)
"""What the first, second and third case are worth that reach a place. A case can run a line without
checking its effect.
"""

STICKINESS = 1.5
"""A case counts as this much cheaper in the level that has it, so that noise does not move it."""

_ONE = ord("1")


class Level:
    """The cases that have been chosen for a level so far, and the places that they reach.

    Args:
        candidates: The cases that the level may take.
        previous: The cases that it has had until now.
    """

    def __init__(self, candidates: Iterable[Measurement], previous: frozenset[str]) -> None:
        self.candidates = {each.case: each for each in candidates}
        self.cases: set[str] = set()
        self._previous = previous
        self._places = _bit_sets(self.candidates.values())
        self._reached = [0] * len(PLACE_VALUES)  # by at least one case, two cases, and so on
        self._files: set[str] = set()

    @property
    def seconds(self) -> float:
        """What the chosen cases cost together."""
        return sum(self.candidates[case].cost for case in self.cases)

    def cost(self, case: str) -> float:
        return self.candidates[case].cost / (STICKINESS if case in self._previous else 1)

    def new_places(self, case: str) -> int:
        return (self._places[case] & ~self._reached[0]).bit_count()

    def add(self, case: str) -> None:
        if case in self.cases:
            return
        self.cases.add(case)
        self._files.add(file_of(case))
        places = self._places[case]
        for times, reached in enumerate(self._reached):
            self._reached[times] = reached | places
            places &= reached

    def add_one_of(self, cases: list[str]) -> None:
        """Add the cheapest of these cases, unless the level has one of them."""
        if cases and self.cases.isdisjoint(cases):
            self.add(min(cases, key=lambda case: (self.cost(case), case)))

    def best_first(self, values: tuple[float, ...], file_seconds: float = 0) -> Iterator[str]:
        """Yield the case that is worth most for its cost, given the cases added in the meantime."""

        def rank(case: str) -> tuple[float, str]:
            places = self._places[case]
            counts = [(places & ~reached).bit_count() for reached in self._reached]
            worth = sum(value * count for value, count in zip(values, counts, strict=False))
            importing = 0 if file_of(case) in self._files else file_seconds
            return -worth / (self.cost(case) + importing), case

        # A case only loses worth, so it is the best if it still beats the old rank of the next.
        heap = sorted(map(rank, self.candidates.keys() - self.cases))
        while heap:
            current = rank(heapq.heappop(heap)[1])
            if heap and heap[0] < current:
                heapq.heappush(heap, current)
            elif current[0] < 0:
                yield current[1]


def choose_smoke(candidates: Iterable[Measurement], previous: frozenset[str]) -> Level:
    """Choose a test of each guarantee on each server, and the most places for the rest."""
    level = Level((each for each in candidates if each.kinds <= SMOKE_KINDS), previous)
    for files in TESTS.values():
        tests = {(file, test) for file, names in files.items() for test in names}
        cases = [case for case in level.candidates if _file_and_name(case) in tests]
        for kind in SMOKE_SERVERS:
            level.add_one_of([case for case in cases if kind in level.candidates[case].kinds])
    for case in level.best_first(PLACE_VALUES, FILE_SECONDS):
        if level.seconds + level.cost(case) <= SMOKE_SECONDS:
            level.add(case)
    return level


def choose_ci(candidates: Iterable[Measurement], previous: frozenset[str], smoke: Level) -> Level:
    """Choose smoke, the cheap cases, nearly all places, and each test with a fault or a worker."""
    level = Level(candidates, previous)
    for case in level.candidates:
        if case in smoke.cases or level.cost(case) < CHEAP_SECONDS:
            level.add(case)
    for case in level.best_first(PLACE_VALUES[:1]):
        if level.new_places(case) < PLACES_PER_SECOND * level.cost(case):
            break
        level.add(case)
    # Branches say little about races, and nothing about SQL and Lua.
    risky = defaultdict(list)
    for case, each in level.candidates.items():
        if each.injects_fault or each.runs_worker:
            risky[function_of(case)].append(case)
    for cases in risky.values():
        level.add_one_of(cases)
    return level


def _file_and_name(case: str) -> tuple[str, str]:
    return file_of(case), function_of(case).rpartition("::")[2]


def _bit_sets(measurements: Collection[Measurement]) -> dict[str, int]:
    """Return the places of each case as the bits of a number."""
    all_flags = set[int]().union(*(each.flags for each in measurements))
    numbers = {flag: number for number, flag in enumerate(all_flags)}
    sets = {}
    for each in measurements:
        digits = bytearray(b"0" * (len(numbers) + 1))
        for bit in map(numbers.__getitem__, each.flags):
            digits[bit] = _ONE
        sets[each.case] = int(digits, 2)
    return sets
