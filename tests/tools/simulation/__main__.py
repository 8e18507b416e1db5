"""Run many deterministic simulations, one per seed, and check their histories.

``python -m tests.tools.simulation redis`` picks a random first seed and prints it. If a run
violates a rule, the tool minimizes the run and prints the command that reproduces it.
"""

import argparse
import gc
import hashlib
import itertools
import json
import secrets
import shlex
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.tools.faults import crowds, new_names
from tests.tools.faults.history import Event
from tests.tools.simulation.nemeses import drawn
from tests.tools.simulation.run import Report, simulate, simulated
from tests.tools.simulation.systems import SYSTEMS, System

LEASES = 12.5
"""The length of a run, in leases."""

MAX_SHRINKING_RUNS = 60
MAX_SHOWN = 3


def main() -> int:
    options = _options()
    kind = SYSTEMS[options.system]
    if options.plant:
        usual = kind()
        if options.plant not in usual.plants:
            print(f"there is no bug {options.plant!r}: choose from {', '.join(usual.plants)}")
            return 2
        _plant(usual, options)
    system: System = kind() if options.lease is None else kind(options.lease)
    for name in options.nemeses or ():
        if name not in system.nemeses:
            print(f"there is no nemesis {name!r}: choose from {', '.join(system.nemeses)}")
            return 2
    seconds = options.seconds or LEASES * system.lease_seconds
    system.compares = options.model and not options.shared_locks
    system.threads = 2 if options.threads is None else options.threads
    system.shared_locks = options.shared_locks
    # The planted bugs are in the use of busy locks, and the tests know the seeds that show them.
    system.has_new_names = not options.plant
    if system.has_new_names:
        new_names.shorten_on_redis(new_names.MIN_IDLE_SECONDS)
    first = secrets.randbelow(10**9) if options.seed is None else options.seed
    print(f"from seed {first} on", flush=True)
    begun, holds, failed = time.monotonic(), 0, 0
    runs = 0
    passed = 0
    names = 0
    after_forgetting = 0
    runs_by_rule: Counter[str] = Counter()
    gc.freeze()
    gc.set_threshold(50_000, 50, 100)  # a run makes much garbage, of which little is in cycles
    with simulated(system):
        for seed in _seeds(first, options.runs, begun + 60 * options.minutes):
            nemeses = drawn(system.nemeses, seed) if options.nemeses is None else options.nemeses
            report = simulate(system, seed, nemeses, seconds)
            runs, holds = runs + 1, holds + report.grants
            passed += report.passed
            names += report.new_names.names
            after_forgetting += report.new_names.after_forgetting
            if options.digests:
                print(seed, digest_of(report.events), flush=True)
            if options.history:
                options.history.write_text("".join(f"{json.dumps(e)}\n" for e in report.events))
            if report.violations:
                failed += 1
                runs_by_rule.update({violation.rule for violation in report.violations})
                _show(system, report, seconds, options)
                if options.first:
                    break
    took = time.monotonic() - begun
    print(
        f"{runs} runs, {holds} holds, {passed} passed on, {names} new names, "
        f"{after_forgetting} grants after the record was gone, {failed} runs with violations, "
        f"{took:.0f} s"
    )
    for rule, count in sorted(runs_by_rule.items()):
        print(f"{count} of {runs} runs violate the rule {rule!r}")
    return int(failed > 0)


def _plant(system: System, options: argparse.Namespace) -> None:
    """Plant the bug, and set the options that were not given to the values that show it."""
    plant = system.plants[options.plant]
    plant.plant()
    options.shared_locks |= plant.shared_locks
    if options.nemeses is None:
        options.nemeses = tuple(name for name in plant.nemeses if name in system.nemeses)
    if options.threads is None:
        options.threads = plant.threads
    if options.lease is None:
        options.lease = plant.lease_seconds


def digest_of(events: list[Event]) -> str:
    """Return a digest of a history. The same seed gives the same one."""
    return hashlib.sha256(json.dumps(events).encode()).hexdigest()[:16]


def _seeds(first: int, runs: int | None, until: float) -> Iterator[int]:
    seed = first
    while (runs is None or seed < first + runs) and time.monotonic() < until:
        yield seed
        seed += 1


def _show(system: System, report: Report, seconds: float, options: argparse.Namespace) -> None:
    print(report.line())
    for _, found in itertools.groupby(report.violations, lambda violation: violation.rule):
        for violation in itertools.islice(found, MAX_SHOWN):
            print(f"  {violation.rule}: {violation.text}")
    if options.plant:
        return  # Its cause is known, and minimizing takes many runs.
    nemeses, seconds = smallest(system, report, seconds)
    command = [
        "python",
        "-m",
        "tests.tools.simulation",
        options.system,
        "--seed",
        str(report.seed),
        "--runs",
        "1",
    ]
    command += ["--nemeses", ",".join(nemeses), "--seconds", f"{seconds:g}"]
    command += ["--threads", str(system.threads)]
    if options.shared_locks:
        command.append("--shared-locks")
    command += ["--crowded"] * options.crowded
    if options.lease:
        command += ["--lease", f"{options.lease:g}"]
    print(f"  again, as small as it gets: {shlex.join(command)}", flush=True)


def smallest(system: System, report: Report, seconds: float) -> tuple[tuple[str, ...], float]:
    """Return fewer nemeses and a shorter time with which the same seed breaks the same rule."""
    rule, nemeses, runs = report.violations[0].rule, report.nemeses, 0

    def still(nemeses: tuple[str, ...], seconds: float) -> bool:
        nonlocal runs
        runs += 1
        if runs > MAX_SHRINKING_RUNS:
            return False
        again = simulate(system, report.seed, nemeses, seconds)
        return any(violation.rule == rule for violation in again.violations)

    while seconds > 1 and still(nemeses, seconds / 2):
        seconds /= 2
    for nemesis in report.nemeses:
        fewer = tuple(other for other in nemeses if other != nemesis)
        if still(fewer, seconds):
            nemeses = fewer
    return nemeses, seconds


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.simulation", description=__doc__)
    parser.add_argument("system", choices=SYSTEMS, help="the kind of server")
    parser.add_argument("--seed", type=int, help="the first seed; a random one by default")
    parser.add_argument("--runs", type=int, help="the number of seeds")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="the total time limit")
    parser.add_argument("--seconds", type=float, help="the length of a run")
    parser.add_argument("--lease", type=float, help="the length of a lease in seconds")
    parser.add_argument(
        "--nemeses",
        type=lambda text: tuple(name for name in text.split(",") if name),
        metavar="A,B",
        help="the faults to inject (default: chosen by the seed)",
    )
    parser.add_argument(
        "--plant",
        default="",
        help="plant this bug, with the nemeses, threads and lease that show it",
    )
    parser.add_argument(
        "--model", action="store_true", help="compare Redis with tests/tools/models"
    )
    parser.add_argument("--first", action="store_true", help="stop at the first violation")
    parser.add_argument("--digests", action="store_true", help="print a digest of each history")
    parser.add_argument("--history", type=Path, help="a file for the last history")
    parser.add_argument("--threads", type=int, help="the threads of each process (default: 2)")
    parser.add_argument(
        "--shared-locks", action="store_true", help="use semaphores, RWLocks and elections"
    )
    parser.add_argument("--crowded", action="store_true", help="limit local queues to one member")
    options = parser.parse_args()
    if options.crowded:
        crowds.lower_thresholds()
    if options.runs is None and options.minutes == float("inf"):
        options.runs = 100
    return options


if __name__ == "__main__":
    sys.exit(main())
