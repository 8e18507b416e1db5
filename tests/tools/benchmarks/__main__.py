"""``python -m tests.tools.benchmarks`` runs the benchmarks, and prints their results as tables."""

from __future__ import annotations

import argparse
import compileall
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import fencedlock
from tests.support.etcd_servers import EtcdServer, any_etcd
from tests.support.servers import RedisServer, any_redis_server, find_redis_server
from tests.tools.benchmarks import (
    crowds,
    extras,
    fences,
    handoff,
    holds,
    link,
    overview,
    postgresql,
    server_side,
    start,
    tasks,
    uncontended,
    waiters,
)
from tests.tools.benchmarks.contestants import (
    ETCD_OURS,
    ETCD_PEER,
    ETCD_WIRE,
    FAIR,
    HOST,
    IMPATIENT,
    LEAST,
    LOCAL,
    OURS,
    PEER,
    PEERS,
    PLAIN,
    PROCESS,
    REDIS_PY,
    SEMAPHORES,
    WIRE,
)
from tests.tools.benchmarks.runs import PACKAGES, describe_run, found
from tests.tools.benchmarks.tables import Table


class Report:
    """Prints each table. If there is a folder, also writes the table there."""

    def __init__(self, folder: Path | None, *, with_postgresql: bool) -> None:
        self.folder = folder
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
            command = ["python", "-m", "tests.tools.benchmarks", *sys.argv[1:]]
            (folder / "run.txt").write_text(describe_run(command, with_postgresql=with_postgresql))

    def add(self, table: Table) -> None:
        table.show()
        if self.folder is not None:
            table.save(self.folder)


def with_redis(
    part: Callable[[RedisServer, Report, int, float], None],
) -> Callable[[Path, Report, int, float], None]:
    def run(folder: Path, report: Report, rounds: int, seconds: float) -> None:
        server = RedisServer(folder, find_redis_server(any_redis_server())).start()
        try:
            part(server, report, rounds, seconds)
        finally:
            server.kill()

    return run


def on_redis_uncontended(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    times = uncontended.measure(
        server, uncontended.free, [*OURS, *peers(), LEAST, WIRE, *LOCAL], rounds
    )
    report.add(uncontended.table("uncontended", "acquire and release", times, [REDIS_PY, WIRE]))
    times = uncontended.measure(server, uncontended.nested, [FAIR, PLAIN, PROCESS, HOST], rounds)
    report.add(uncontended.table("nested", "acquire and release while holding", times, [PLAIN]))
    times = uncontended.measure(server, uncontended.held, [FAIR, PLAIN, PEER, REDIS_PY], rounds)
    report.add(uncontended.table("held", "one try at a held lock", times, [REDIS_PY]))


def on_redis_handoff(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    few = [FAIR, PLAIN, PEER, REDIS_PY]
    for processes, labels, section_seconds in (
        (2, [*OURS, *peers()], 0.0),
        (8, [*OURS, *peers()], 0.0),
        (32, few, 0.0),
        (8, few, 0.001),
        (32, few, 0.001),
    ):
        measured = handoff.measure(
            server.port,
            labels,
            processes,
            rounds,
            seconds,
            section_seconds=section_seconds,
            with_messages=not section_seconds,
        )
        section = f"{1000 * section_seconds:.0f} ms" if section_seconds else "empty"
        title = f"{processes} processes, {section} section"
        name = f"handoff-{processes}-{section.replace(' ', '')}"
        report.add(handoff.table(name, title, measured, PEER))


def on_redis_threads(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    for threads, others in ((2, []), (8, []), (64, [IMPATIENT, PEER])):
        labels = [FAIR, PLAIN, PROCESS, *others]
        measured = handoff.measure_threads(server.port, labels, threads, rounds, seconds)
        title = f"{threads} threads of one process"
        report.add(handoff.table(f"threads-{threads}", title, measured, FAIR, with_stall=True))


def on_redis_holds(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    assert server.process is not None
    report.add(holds.measure(server.port, server.process.pid, [10, 1_000, 10_000, 100_000], 20))


def on_redis_waiters(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    assert server.process is not None
    report.add(waiters.measure(server.port, server.process.pid, [10, 1_000, 10_000], 5))


def on_redis_server(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    report.add(server_side.table(server.port, 100 * rounds))
    for beside, others in (
        ("locks", [0, 100, 10_000, 100_000]),
        ("waiters", [0, 100, 1_000, 10_000]),
    ):
        report.add(server_side.growth(server.port, 100 * rounds, beside, others))


def on_redis_start(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    report.add(start.measure(server.port, 2 * rounds))


def on_redis_tasks(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    fifo = [tasks.FIFO] if found(PACKAGES[tasks.FIFO]) else []
    theirs = [tasks.REDIS_ASYNCIO, *fifo]
    free = [tasks.FAIR, tasks.PLAIN, tasks.HANDLE, *theirs, tasks.WIRE]
    times = tasks.measure_free(server, free, rounds)
    bases = [tasks.REDIS_ASYNCIO, tasks.WIRE]
    report.add(
        uncontended.table("tasks-uncontended", "acquire and release, by a task", times, bases)
    )
    bare = [tasks.LIST, tasks.BLOCKING_LIST]
    labels = [tasks.FAIR, tasks.PLAIN, tasks.BLOCKING, *theirs, *bare]
    measured = tasks.measure_handoff(server.socket, labels, rounds, seconds)
    title = "2 processes with a task each, empty section"
    report.add(
        tasks.table("tasks-handoff", title, measured, [tasks.BLOCKING, *fifo, tasks.BLOCKING_LIST])
    )
    labels = [tasks.FAIR, tasks.PLAIN, tasks.FEW, tasks.MANY, *fifo]
    measured = tasks.measure_crowd(server.socket, labels, rounds, seconds, one_lock=False)
    title = "1,000 tasks of one loop, each with a lock of its own"
    bases = [tasks.FEW, tasks.MANY]
    report.add(tasks.table("tasks-own", title, measured, bases, with_waits=False))
    labels = [tasks.FAIR, tasks.PLAIN, *fifo]
    measured = tasks.measure_crowd(server.socket, labels, rounds, seconds, one_lock=True)
    title = "1,000 tasks of one loop wait for one lock"
    report.add(tasks.table("tasks-one", title, measured, fifo or [tasks.FAIR]))


def on_redis_extras(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    for table in extras.measure(server.url, rounds):
        report.add(table)


def on_redis_permits(server: RedisServer, report: Report, rounds: int, seconds: float) -> None:
    labels = list(SEMAPHORES)
    for section_seconds in (0.0, 0.001):
        measured = handoff.measure(
            server.port,
            labels,
            8,
            rounds,
            seconds,
            section_seconds=section_seconds,
            with_messages=False,
        )
        section = "1ms" if section_seconds else "empty"
        report.add(
            handoff.table(
                f"permits-{section}", f"8 processes, 4 permits, {section}", measured, labels[0]
            )
        )


def on_link(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    """Run what needs several servers, at the end of a link that takes time."""
    binary, servers = find_redis_server(any_redis_server()), []
    try:
        for number in range(link.SERVERS):
            own = folder / str(number)
            own.mkdir()
            servers.append(RedisServer(own, binary).start())
        labels = [
            label
            for label, (_, package) in link.CONTESTANTS.items()
            if not package or found(package)
        ]
        report.add(link.measure(servers, labels, rounds))
    finally:
        for server in servers:
            server.kill()


def on_etcd(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    """Run the benchmarks of etcd. It keeps its data in memory, so that the disk does not count."""
    server = EtcdServer(folder, any_etcd()).start()
    try:
        times = uncontended.measure(
            server, uncontended.free, [*ETCD_OURS, ETCD_PEER, ETCD_WIRE], rounds
        )
        report.add(
            uncontended.table("etcd-uncontended", "acquire and release, etcd", times, [ETCD_WIRE])
        )
        for processes in (2, 4, 8):
            measured = handoff.measure(
                server.port,
                [*ETCD_OURS, ETCD_PEER],
                processes,
                rounds,
                seconds,
                with_messages=False,
            )
            report.add(
                handoff.table(
                    f"etcd-handoff-{processes}",
                    f"{processes} processes, empty section, etcd",
                    measured,
                    ETCD_PEER,
                )
            )
    finally:
        server.kill()


def on_all_servers(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    results = overview.measure(rounds, seconds)
    report.add(overview.table(results))
    if report.folder is not None:
        overview.draw(results, report.folder)


def on_fences(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    report.add(fences.measure(folder, 10 * rounds))


def on_crowds(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    report.add(crowds.measure(rounds))


def on_etcd_service(folder: Path, report: Report, rounds: int, seconds: float) -> None:
    results = crowds.against_the_lock_service(rounds, 0.0, crowds.CLIENTS)
    title = "Acquisitions per second, empty section"
    report.add(crowds.service_table("etcd-service", title, results))
    results = crowds.against_the_lock_service(rounds, 0.02, [8, 64])
    title = "Acquisitions per second, section of 20 ms"
    report.add(crowds.service_table("etcd-service-20ms", title, results))


def peers() -> list[str]:
    """Return the names of the peers that are installed."""
    missing = [label for label, distribution in PACKAGES.items() if not found(distribution)]
    if missing:
        print(f"not installed, so not compared: {', '.join(missing)}\n")
    return [label for label in PEERS if label not in missing]


PARTS: dict[str, Callable[[Path, Report, int, float], None]] = {
    "overview": on_all_servers,
    "uncontended": with_redis(on_redis_uncontended),
    "handoff": with_redis(on_redis_handoff),
    "threads": with_redis(on_redis_threads),
    "holds": with_redis(on_redis_holds),
    "waiters": with_redis(on_redis_waiters),
    "server": with_redis(on_redis_server),
    "start": with_redis(on_redis_start),
    "tasks": with_redis(on_redis_tasks),
    "extras": with_redis(on_redis_extras),
    "permits": with_redis(on_redis_permits),
    "link": on_link,
    "etcd": on_etcd,
    "service": on_etcd_service,
    "crowds": on_crowds,
    "fences": on_fences,
}


def main() -> None:
    names = [*PARTS, *postgresql.PARTS]
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks",
        description="Compare speed with other lock libraries and raw sockets.",
    )
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"some of {', '.join(names)} (default: all)"
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=5,
        help="interleaved rounds; reports the median and the spread (default: %(default)s)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=1.5,
        help="length of one contended run (default: %(default)s)",
    )
    parser.add_argument(
        "--cycles",
        type=int,
        help=f"cycles of each round of postgresql-free (default: {postgresql.FREE_CYCLES}),"
        f" of postgresql-snapshot ({postgresql.SNAPSHOT_CYCLES})"
        f" and of postgresql-long ({postgresql.LONG_CYCLES})",
    )
    parser.add_argument(
        "--tasks",
        type=int,
        default=1000,
        help="waiting tasks of postgresql-crowds (default: %(default)s)",
    )
    parser.add_argument(
        "--report", type=Path, help="a folder for the tables (CSV) and charts (SVG)"
    )
    options = parser.parse_args()
    unknown = set(options.parts) - set(names)
    if unknown or options.rounds < 1 or options.seconds <= 0:
        parser.error(
            f"no such part: {', '.join(sorted(unknown))}"
            if unknown
            else "there must be a round, and it must take a time"
        )
    if options.tasks < 1 or (options.cycles is not None and options.cycles < 100):
        parser.error("there must be a task, and at least 100 cycles")
    chosen = set(options.parts or names)
    sizes = postgresql.Sizes(options.rounds, options.seconds, options.cycles, options.tasks)
    in_memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    # pip has compiled the other libraries. Without this, a new process might compile ours.
    compileall.compile_dir(Path(fencedlock.__file__).parent, quiet=1)
    with_postgresql = not chosen.isdisjoint(["overview", *postgresql.PARTS])
    report = Report(options.report, with_postgresql=with_postgresql)
    for name, part in PARTS.items():
        if name in chosen:
            with tempfile.TemporaryDirectory(prefix="flb", dir=in_memory) as folder:
                part(Path(folder), report, options.rounds, options.seconds)
    for name, measure in postgresql.PARTS.items():
        if name in chosen:
            for table in measure(sizes):
                report.add(table)


if __name__ == "__main__":
    main()
