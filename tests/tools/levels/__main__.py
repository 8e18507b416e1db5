"""Chooses the levels of the tests by measurement, or plants faults to see what each level catches.

Both commands keep their files in one folder. A case is measured once, so a run that was stopped
goes on where it was. If the library has changed since then, use a new folder.
"""

import argparse
import filecmp
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import levels
from tests.support.programs import ROOT
from tests.tools.levels import measurements, recorder
from tests.tools.levels.choosing import CHEAP_SECONDS, Level, choose_ci, choose_smoke
from tests.tools.levels.copies import WORKERS, Copy
from tests.tools.levels.faults import random_faults
from tests.tools.levels.measurements import Measurement
from tests.tools.levels.planting import Planter

SMOKE_ROUNDS = 3
"""How often the cases that lack a package are replaced by the next best ones."""


def measure(folder: Path) -> list[Measurement]:
    """Run the cases that are new or have failed. Return the measurements of all that pass."""
    _refuse_another_library(folder / "measured/fencedlock")
    copy = Copy(folder / "measured")
    shutil.copy(recorder.__file__, copy.folder / "sitecustomize.py")
    files = folder / "measurements"
    files.mkdir(exist_ok=True)
    cases = copy.collect()
    known = measurements.load(files)
    due = [case for case in cases if case not in known or known[case].outcome == "failed"]
    print(f"Measuring {len(due)} of {len(cases)} cases. See {copy.log}.", flush=True)
    options = "-ptests.tools.levels.measuring", f"--measurements={files}", f"-n{WORKERS}"
    outcomes = copy.run(dict.fromkeys(due), *options)
    for case in due:
        if outcomes.get(case, "failed") == "failed":
            print(f"Has failed, so it runs in CI: {case}")
    known = measurements.load(files)
    return [known[case] for case in cases if case in known and known[case].outcome == "passed"]


def _refuse_another_library(measured: Path) -> None:
    for file in measured.rglob("*.py"):
        today = ROOT / "fencedlock" / file.relative_to(measured)
        if not (today.exists() and filecmp.cmp(file, today, shallow=False)):
            sys.exit(f"{today} has changed since the measurements in this folder: use a new one")


def choose(folder: Path) -> None:
    """Write the lists in ``tests/levels``."""
    passed = measure(folder)
    smoke = _tried_smoke_level(folder, passed)
    measured = frozenset(each.case for each in passed)
    ci = choose_ci(passed, measured - levels.listed("release"), smoke)
    for name, cases in ("smoke", smoke.cases), ("release", measured - ci.cases):
        (levels.LISTS / f"{name}.txt").write_text(levels.format_list(cases), encoding="utf-8")
    for name, level in ("Smoke", smoke), ("CI", ci):
        print(f"{name}: {len(level.cases)} cases, {level.seconds:.0f} s of one core")
    print(f"Release: {len(passed)} cases, {sum(each.cost for each in passed):.0f} s of one core")


def _tried_smoke_level(folder: Path, passed: list[Measurement]) -> Level:
    """Choose the smoke level among the cases that prove to pass with the README's packages."""
    subprocess.run([sys.executable, "-m", "tox", "run", "-qe", "py", "--notest"], check=True)
    python = str(ROOT / ".tox/py/bin/python")
    copy = Copy(folder / "smoke")
    possible = set(copy.collect(python))
    proven: set[str] = set()

    def try_out(cases: set[str]) -> set[str]:
        print(f"Trying {len(cases)} cases with the packages of the smoke level.", flush=True)
        outcomes = copy.run(dict.fromkeys(sorted(cases)), f"-n{WORKERS}", python=python)
        proven.update(case for case in cases if outcomes.get(case) == "passed")
        return cases - proven

    for _ in range(SMOKE_ROUNDS):
        candidates = [each for each in passed if each.case in possible]
        smoke = choose_smoke(candidates, levels.listed("smoke"))
        unfit = try_out(smoke.cases - proven)
        # Otherwise each further round would find out about only one more driver of such a test.
        tests = set(map(levels.function_of, unfit))
        untried = smoke.candidates.keys() - proven
        doubtful = {case for case in untried if levels.function_of(case) in tests}
        try_out({case for case in doubtful - unfit if smoke.cost(case) < CHEAP_SECONDS})
        possible -= doubtful - proven
    return choose_smoke([each for each in passed if each.case in proven], levels.listed("smoke"))


def plant(folder: Path, count: int, seed: int) -> None:
    """Print the first level that catches each of some random faults."""
    passed = measure(folder)
    planter = Planter(folder, passed)
    cases = {each.case for each in passed}
    smoke, release = levels.listed("smoke"), levels.listed("release")
    survivors = random_faults(ROOT / "fencedlock", count, seed)
    totals = {}
    for name, catch, added in (
        ("smoke", planter.one_by_one, cases & smoke),
        ("CI", planter.together, cases - smoke - release),
        ("release", planter.together, cases & release),
    ):
        print(f"\nCaught by {name}:", flush=True)
        caught = catch(survivors, added)
        survivors = [fault for fault in survivors if fault not in caught]
        totals[name] = count - len(survivors)
    print("\nCaught by no test:", *sorted(survivors), "", sep="\n")
    for name, total in totals.items():
        print(f"{name}: {total} of {count}, {total / max(1, totals['release']):.0%} of the caught")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.levels", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    choosing = commands.add_parser("choose", help=choose.__doc__)
    planting = commands.add_parser("plant", help=plant.__doc__)
    for command in choosing, planting:
        command.add_argument("folder", type=Path, help="a folder outside the project")
    planting.add_argument("--faults", type=int, default=100, help="how many (default: 100)")
    planting.add_argument("--seed", type=int, required=True)
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    if folder.is_relative_to(ROOT):
        parser.error(f"{folder} is inside the project, which is copied into it")
    if arguments.command == "choose":
        choose(folder)
    else:
        plant(folder, arguments.faults, arguments.seed)


if __name__ == "__main__":
    main()
