"""Inject faults (nemeses) into real servers, singly and combined, and check the history."""

import argparse
import logging
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.databases import PostgreSQLServer
from tests.tools.faults import crowds, new_names
from tests.tools.faults.nemeses import BAD_APPLICATION, SHORT_OUTAGE, Nemesis
from tests.tools.faults.plants import PLANTS
from tests.tools.faults.report import write_table
from tests.tools.faults.run import Report, Run, prepared_stores, why_not
from tests.tools.faults.targets import DEPLOYMENTS, MAINTAINED, TARGETS
from tests.tools.faults.targets.base import Target

ALONE_FRACTION = 0.4
TOGETHER_SECONDS = 60.0


class Plan(NamedTuple):
    """One run that is to be made."""

    target: Target
    nemeses: tuple[Nemesis, ...]
    seconds: float
    seed: int
    shared_locks: bool


def main() -> int:
    """Do the runs. Return the exit status, which is 1 if a promise was broken."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.faults", description=__doc__)
    parser.add_argument(
        "target",
        choices=[*TARGETS, "deployments"],
        help="lock servers to run on, or 'deployments' for a run with all faults on each",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=60.0,
        help="seconds per target, excluding setup, rests and teardown (default: %(default)s)",
    )
    parser.add_argument(
        "--seed", type=int, default=1, help="seed of all random choices (default: %(default)s)"
    )
    parser.add_argument(
        "--nemeses",
        default="",
        metavar="A,B",
        help="inject these faults, or 'all', in one run (default: each singly, then all combined)",
    )
    parser.add_argument(
        "--report",
        type=Path,
        metavar="FILE",
        help="write the results of the runs as a CSV table",
    )
    parser.add_argument(
        "--keep", action="store_true", help="also keep the folders of runs without violations"
    )
    parser.add_argument(
        "--plant", choices=PLANTS, default="", help="plant this bug in the contenders' library"
    )
    parser.add_argument(
        "--model",
        action="store_true",
        help="compare each step of a Redis server with tests/tools/models (slows the server down)",
    )
    parser.add_argument(
        "--beside",
        type=Path,
        metavar="FOLDER",
        help="run a third of the processes from this checkout of another commit",
    )
    parser.add_argument("--threads", type=int, default=2, help="threads and tasks per process")
    parser.add_argument(
        "--shared-locks", action="store_true", help="use semaphores, RWLocks and elections"
    )
    parser.add_argument("--crowded", action="store_true", help="limit local queues to one member")
    parser.add_argument(
        "--busy",
        action="store_true",
        help="add many callers and names, so that PostgreSQL or etcd shares commits",
    )
    parser.add_argument(
        "--slow-links",
        action="store_true",
        help="make one run with round trips of 30 to 300 ms, forced releases and any --nemeses",
    )
    parser.add_argument(
        "--short-outages",
        action="store_true",
        help="make one run with only bad-application and short outages, which must lose no lock",
    )
    parser.add_argument(
        "--planned",
        action="store_true",
        help="make one run with only planned work, which must lose no lock and fail no call",
    )
    parser.add_argument(
        "--idle-seconds",
        type=float,
        help="how long a released record lives (default: a tenth of the run, from 1 to 60)",
    )
    options = parser.parse_args()
    _check_target(parser, options)
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # Outages are the purpose of a run.
    if options.crowded:
        os.environ[crowds.VARIABLE] = "1"
    reports: list[Report] = []
    with tempfile.TemporaryDirectory(prefix="flpg") as database_folder:
        database = PostgreSQLServer(Path(database_folder))
        try:
            for target, nemeses, seconds, seed, shared_locks in _plan(options):
                stores = prepared_stores(target.folder, database.new_database())
                run = Run(
                    target,
                    nemeses,
                    seed,
                    target.folder,
                    stores,
                    plant=options.plant,
                    threads=options.threads,
                    shared_locks=shared_locks,
                    slow_links=options.slow_links,
                    is_busy=options.busy,
                    is_planned=options.planned,
                    idle_seconds=options.idle_seconds or new_names.idle_seconds_for(seconds),
                    beside=options.beside,
                )
                if options.model:
                    run.compare_with_model()
                report = run.last(seconds * (1 + target.rest_factor))
                print(report.line(), flush=True)
                print(f"  new names: {report.new_names.line()}", flush=True)
                if BAD_APPLICATION in nemeses:
                    print(f"  application: {report.application.line()}", flush=True)
                if report.slow_links is not None:
                    print(f"  slow links: {report.slow_links.line()}", flush=True)
                if report.sharing is not None:
                    print(f"  group commit: {report.sharing.line()}", flush=True)
                for violation in report.violations:
                    print(f"  {violation.rule}: {violation.text}\n  in {report.folder}", flush=True)
                if not report.violations and not options.keep:
                    shutil.rmtree(target.folder)
                reports.append(report)
                if options.report is not None:
                    write_table(reports, options.report)
        finally:
            database.stop()
    return 1 if any(report.violations for report in reports) else 0


def _check_target(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    needs_links = options.slow_links or options.short_outages
    if needs_links and options.target.startswith(("sentinel", "cluster", "deployments")):
        parser.error("this option does not work with Sentinel and Cluster, which bypass the links")
    if options.busy and not options.target.startswith(("postgresql", "pgbouncer", "etcd")):
        parser.error("--busy works only with PostgreSQL and etcd")
    if options.planned and options.target not in (*MAINTAINED, "deployments"):
        parser.error(f"--planned works only with {', '.join(MAINTAINED)} and deployments")


def _plan(options: argparse.Namespace) -> Iterator[Plan]:
    if options.target != "deployments":
        yield from _plan_for(options.target, options.nemeses, options.shared_locks, options)
        return
    for kind in MAINTAINED if options.planned else DEPLOYMENTS:
        yield from _plan_for(kind, "all", False, options)
        if kind != "quorum":  # it has no shared locks
            yield from _plan_for(kind, "all", True, options)


def _plan_for(
    kind: str, names: str, shared_locks: bool, options: argparse.Namespace
) -> Iterator[Plan]:
    def target() -> Target:
        return TARGETS[kind](Path(tempfile.mkdtemp(prefix="flrun")))

    first = target()
    if options.short_outages:
        harmless = (BAD_APPLICATION, SHORT_OUTAGE)
        yield Plan(first, harmless, options.seconds, options.seed, shared_locks)
        return
    if options.planned and names in ("", "all"):
        names = ",".join(nemesis.name for nemesis in first.planned_work)
    possible = []
    for nemesis in first.known_nemeses(is_planned=options.planned):
        reason = why_not(first, nemesis.name)
        if reason is None:
            possible.append(nemesis)
        else:
            print(f"without {nemesis.name}: {reason}")
    if names or options.slow_links:
        wanted = names.split(",")
        known = [nemesis.name for nemesis in first.known_nemeses(is_planned=options.planned)]
        if unknown := set(wanted) - {"", "all", *known}:
            raise SystemExit(f"no such nemesis: {', '.join(sorted(unknown))}")
        chosen = tuple(nemesis for nemesis in possible if nemesis.name in wanted)
        if wanted == ["all"]:
            chosen = together(possible, random.Random(options.seed))
        yield Plan(first, chosen, options.seconds, options.seed, shared_locks)
        return
    shutil.rmtree(first.folder)
    alone_seconds = ALONE_FRACTION * options.seconds / len(possible)
    for nemesis in possible:
        yield Plan(target(), (nemesis,), alone_seconds, options.seed, shared_locks)
    rest = (1 - ALONE_FRACTION) * options.seconds
    rounds = max(1, round(rest / TOGETHER_SECONDS))
    for number in range(rounds):
        chosen = together(possible, random.Random(f"{options.seed} {number}"))
        yield Plan(target(), chosen, rest / rounds, options.seed + number, shared_locks)


def together(nemeses: list[Nemesis], rng: random.Random) -> tuple[Nemesis, ...]:
    """Return all nemeses, without those that the documentation does not promise to survive together
    with another one.
    """
    chosen: list[Nemesis] = []
    for nemesis in rng.sample(nemeses, len(nemeses)):
        if not any(
            nemesis.name in other.not_with or other.name in nemesis.not_with for other in chosen
        ):
            chosen.append(nemesis)
    return tuple(chosen)


if __name__ == "__main__":
    begun = time.monotonic()
    status = main()
    print(f"{time.monotonic() - begun:.0f} s", file=sys.stderr)
    sys.exit(status)
