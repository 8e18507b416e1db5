"""Finds out which cases catch planted faults.

Only the cases that reach a fault run. Even so, a fault in a popular line that no case notices would
cost a run of the whole suite. So the faults that smoke has missed are planted together.
"""

import queue
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

from tests.tools.levels.copies import WORKERS, Copy
from tests.tools.levels.faults import Fault, planted
from tests.tools.levels.measurements import Measurement
from tests.tools.levels.recorder import flag_of

READS_THE_SOURCE = ("tests/project/",)
"""These cases notice that a text has changed, whatever the change does."""

_LANES = 3
"""How many faults are tried at the same time, each in a copy of its own."""

_FAILURES_PER_ROUND = 8
"""After this many failures, their faults are looked for and taken out."""


class Planter:
    """Plants faults in copies of the project, and runs the measured cases that have passed."""

    def __init__(self, folder: Path, measurements: Iterable[Measurement]) -> None:
        self._copies = [Copy(folder / f"planted{number}") for number in range(_LANES)]
        self._measurements = {
            each.case: each
            for each in sorted(measurements, key=lambda each: each.cost)
            if each.outcome == "passed" and not each.case.startswith(READS_THE_SOURCE)
        }
        self._reaching: dict[Fault, set[str]] = {}

    def one_by_one(self, faults: list[Fault], cases: set[str]) -> dict[Fault, str]:
        """Return the faults that these cases catch, each with one such case."""
        idle: queue.SimpleQueue[Copy] = queue.SimpleQueue()
        for copy in self._copies:
            idle.put(copy)

        def catch(fault: Fault) -> dict[Fault, str]:
            copy = idle.get()
            try:
                return self._catch(copy, [fault], cases, "--maxfail=1")
            finally:
                idle.put(copy)

        with ThreadPoolExecutor(_LANES) as lanes:
            return dict(item for caught in lanes.map(catch, faults) for item in caught.items())

    def together(self, faults: list[Fault], cases: set[str]) -> dict[Fault, str]:
        """Like :meth:`one_by_one`, and faster if most cases pass with all of these faults."""
        options = f"--maxfail={_FAILURES_PER_ROUND}", f"-n{WORKERS}"
        return self._catch(self._copies[0], faults, cases, *options)

    def cases_that_reach(self, fault: Fault) -> set[str]:
        """Return the cases that run a line of Python, or any line that could send a script."""
        if fault not in self._reaching:
            flags = set(self._flags_of(fault))
            self._reaching[fault] = {
                case
                for case, each in self._measurements.items()
                if not flags.isdisjoint(each.flags)
            }
        return self._reaching[fault]

    def _flags_of(self, fault: Fault) -> Iterable[int]:
        path = PurePosixPath(fault.path)
        if path.suffix == ".py":
            yield flag_of(fault.path, fault.line)
            return
        library = self._copies[0].folder / "fencedlock"
        package = path.parents[1] if path.parent.name in ("lua", "sql") else path.parent
        for file in (library / package).glob("*.py"):
            for line in range(file.read_bytes().count(b"\n")):
                yield flag_of(file.relative_to(library).as_posix(), line + 1)

    def _catch(
        self, copy: Copy, faults: list[Fault], cases: set[str], *options: str
    ) -> dict[Fault, str]:
        caught: dict[Fault, str] = {}
        while survivors := [fault for fault in faults if fault not in caught]:
            cases = cases & set().union(*map(self.cases_that_reach, survivors))
            if not cases:
                break
            outcomes = self._run(copy, survivors, cases, *options)
            failed = _failed(outcomes)
            repeated = _failed(self._run(copy, survivors, failed))  # The load can fail a case too.
            culprits = self._culprits(copy, survivors, repeated)
            caught |= culprits
            # A case that has failed for one fault may catch another one too.
            cases = cases - (outcomes.keys() - (repeated if culprits else set()))
        return caught

    def _culprits(self, copy: Copy, faults: list[Fault], failed: set[str]) -> dict[Fault, str]:
        """Return the faults that fail one of these cases alone. Suspect the rarest ones first."""
        culprits = {}
        for fault in sorted(faults, key=lambda fault: len(self.cases_that_reach(fault))):
            explained = failed
            if len(faults) > 1:
                explained = _failed(self._run(copy, [fault], failed & self.cases_that_reach(fault)))
            if explained:
                culprits[fault] = min(explained)
                print(f"{fault}\n    {culprits[fault]}", flush=True)
            failed = failed - explained
        return culprits

    def _run(
        self, copy: Copy, faults: list[Fault], cases: set[str], *options: str
    ) -> dict[str, str]:
        """Run the cheapest cases first. If none can run with the faults, the first has failed."""
        limits = {
            case: 20 + 4 * each.seconds
            for case, each in self._measurements.items()
            if case in cases
        }
        with planted(copy.folder / "fencedlock", faults):
            outcomes = copy.run(limits, "--continue-on-collection-errors", *options)
        of_cases = {case: outcome for case, outcome in outcomes.items() if case in cases}
        return of_cases or dict.fromkeys(list(limits)[:1], "failed")


def _failed(outcomes: dict[str, str]) -> set[str]:
    return {case for case, outcome in outcomes.items() if outcome == "failed"}
