"""Measures many callers on one semaphore or one read lock, in the way of ``busy_service.py``.

Usage: python -m tests.tools.benchmarks.shared_locks [--against OTHER] [WORKLOAD ...]
"""

import argparse
import tempfile
from functools import partial

from tests.tools.benchmarks import busy_service
from tests.tools.benchmarks.busy_service import CPU, MEDIAN_WAIT, RATE, Family, Scenario
from tests.tools.benchmarks.busy_service_worker import ADVISORY, OURS, Load
from tests.tools.benchmarks.runs import publish
from tests.tools.benchmarks.tables import Table, median_cell

TRIP_SECONDS = 0.002
COMMIT_US = 4000

POSTGRESQL = Family("PostgreSQL", partial(busy_service.postgresql, COMMIT_US), [])
OTHERS = [busy_service.REDIS._replace(peers=[]), busy_service.ETCD_ALONE]

THREADS = Load(1, 50, "one", inside_seconds=0.02, permits=1000)
TASKS = THREADS._replace(has_tasks=True)

_scenario = partial(Scenario, families=[POSTGRESQL], trip_seconds=TRIP_SECONDS, settle_seconds=1.5)
SCENARIOS = [
    _scenario("threads", "semaphore", THREADS, families=[*OTHERS, POSTGRESQL]),
    _scenario("tasks", "semaphore, tasks", TASKS, families=[*OTHERS, POSTGRESQL]),
    _scenario(
        "readers",
        "read lock",
        THREADS._replace(permits=0),
        families=[*OTHERS, POSTGRESQL._replace(peers=[ADVISORY])],
    ),
    _scenario(
        "reader-tasks",
        "read lock, tasks",
        TASKS._replace(permits=0),
        families=[busy_service.ETCD_ALONE],
    ),
    _scenario("spinners", "semaphore, 2 spinners", THREADS._replace(spinners=2)),
    _scenario(
        "processes",
        "semaphore, 8 processes of 16 threads",
        THREADS._replace(processes=8, callers=16, has_bystander=True),
    ),
    _scenario("bystander", "semaphore, tasks and a bystander", TASKS._replace(has_bystander=True)),
    _scenario("full", "2 permits", THREADS._replace(permits=2)),
    _scenario("full-tasks", "2 permits, tasks", TASKS._replace(permits=2)),
    _scenario("four-tasks", "4 permits, tasks", TASKS._replace(permits=4)),
    _scenario("ten", "10 permits", THREADS._replace(permits=10)),
    _scenario("lone", "semaphore, 1 thread", THREADS._replace(callers=1)),
    _scenario("zipf-tasks", "1,000 semaphores, tasks", TASKS._replace(names="zipf")),
    _scenario("own", "an RLock each", THREADS._replace(names="own", permits=None)),
    _scenario("own-tasks", "an RLock each, tasks", TASKS._replace(names="own", permits=None)),
]
WORKLOADS = busy_service.workloads_of(SCENARIOS)

FIGURES = [RATE, MEDIAN_WAIT, CPU]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.shared_locks",
        description="Measure many callers on one semaphore or one read lock.",
    )
    options = busy_service.parse_options(parser, WORKLOADS)
    tempfile.tempdir = "/dev/shm"
    table = Table("shared-locks", ["50 callers, one name", *FIGURES, busy_service.FAILED])
    for name in options.workloads:
        workload = WORKLOADS[name]
        measured = busy_service.measure(workload, options.against, options.rounds, options.seconds)
        busy_service.show(name, measured)
        labels = {OURS: workload.scenario.title, ADVISORY: f"{ADVISORY}_shared"}
        for contestant, results in measured.items():
            if contestant.label in labels:  # The other checkout is not published.
                label = f"{workload.family.label}: {labels[contestant.label]}"
                cells = [median_cell(results.figures[figure]) for figure in FIGURES]
                table.rows.append([label, *cells, str(results.failures.total())])
    if options.report:
        families = [WORKLOADS[name].family.label.lower() for name in options.workloads]
        publish(table, options.report, families)


if __name__ == "__main__":
    main()
