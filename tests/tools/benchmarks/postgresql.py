"""Measures locks on PostgreSQL: against its advisory locks, in long runs, and with many waiters.

Each part has a server of its own with PostgreSQL's default settings, so a durable grant waits for
the disk. The server's files are in the temporary folder. If that folder is kept in memory, set
``TMPDIR`` to a folder on a disk. All connections use TCP.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import psutil

import fencedlock
from tests.support.postgresql_programs import find_postgresql, run
from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer, any_postgresql
from tests.support.servers import system_program, wait_for
from tests.tools.benchmarks import crowds, handoff, uncontended
from tests.tools.benchmarks.contestants import LEASE_SECONDS, Lock
from tests.tools.benchmarks.crowd_worker import Figures
from tests.tools.benchmarks.holds import cpu_seconds
from tests.tools.benchmarks.tables import Table, ratio

FREE_CYCLES = 1_000
SNAPSHOT_CYCLES = 100_000
LONG_CYCLES = 300_000

STANDBY_SECONDS = 0.05
"""How long each confirmation of the distant standby is held back."""

ADVISORY = "pg_advisory_lock"
FAST = "fencedlock, durable=false"
DURABLE = "fencedlock, durable"
POLLING = "fencedlock, durable=false, PgBouncer, polling"
LISTENING = "fencedlock, durable=false, PgBouncer, listen_url"

_DEFAULT_SETTINGS = {
    "fsync": "on",
    "shared_buffers": "128MB",
    "max_connections": "100",
    "wal_keep_size": "0",
}
"""PostgreSQL's defaults for the settings that the servers of the tests change."""

_TABLES = ("locks", "waiters")

Server = PostgreSQLLockServer | PgBouncerServer


class Sizes(NamedTuple):
    """The options of the command."""

    rounds: int
    seconds: float
    cycles: int | None
    """None selects the default of each part. A cycle is an acquisition and its release."""
    tasks: int


def programs() -> list[str]:
    """Return the programs of the servers that are measured."""
    postgres = str(find_postgresql(any_postgresql()) / "postgres")
    pgbouncer = system_program("pgbouncer")
    return [postgres, pgbouncer] if pgbouncer else [postgres]


@contextmanager
def new_server(*, with_pooler: bool, **settings: str) -> Iterator[Server]:
    if with_pooler and not system_program("pgbouncer"):
        print("not installed, so not compared: PgBouncer\n")
        with_pooler = False
    make = PgBouncerServer if with_pooler else PostgreSQLLockServer
    with (
        tempfile.TemporaryDirectory(prefix="flb") as folder,
        closing(make(Path(folder), any_postgresql(), **_DEFAULT_SETTINGS | settings)) as server,
    ):
        # The data directory of the tests has WAL segments of 1 MB, which cost more calls of fsync.
        options = ("-Upostgres", "--auth=trust", "-EUTF8", "--locale=C")
        run(server.direct.programs / "initdb", f"--pgdata={server.direct.data}", *options)
        yield server.start()


def our_urls(server: Server) -> dict[str, str]:
    direct = server.direct.url
    urls = {FAST: f"{direct}?durable=false", DURABLE: direct}
    if isinstance(server, PgBouncerServer):
        urls[POLLING] = f"{server.url}?durable=false"
        urls[LISTENING] = f"{urls[POLLING]}&listen_url={quote(direct, safe='')}"
    return urls


def ours(url: str, name: str) -> Lock:
    lock = fencedlock.RLock(name, client=fencedlock.connect(url, ttl=LEASE_SECONDS))
    return Lock(lock.acquire, lock.release)


def advisory_lock(url: str) -> Lock:
    """A session-level advisory lock. It has no lease and no fencing token, and writes nothing."""
    import psycopg

    connection = psycopg.connect(url, autocommit=True)
    return Lock(
        partial(connection.execute, "SELECT pg_advisory_lock(%s)", [42]),
        partial(connection.execute, "SELECT pg_advisory_unlock(%s)", [42]),
    )


def contestants(server: Server) -> dict[str, Callable[[], Lock]]:
    locks = {label: partial(ours, url, label) for label, url in our_urls(server).items()}
    return {ADVISORY: partial(advisory_lock, server.direct.url), **locks}


def free_lock(sizes: Sizes) -> Iterator[Table]:
    block = (sizes.cycles or FREE_CYCLES) // uncontended.BLOCKS
    # The process of each connection inherits the CPU of the postmaster.
    with new_server(with_pooler=True) as server, uncontended.on_one_cpu(server, server.direct):
        locks = {label: make() for label, make in contestants(server).items()}
        cycles = {label: uncontended.free(lock, lock) for label, lock in locks.items()}
        times = uncontended.in_turns(cycles, sizes.rounds, block)
    title = "acquire and release, PostgreSQL"
    yield uncontended.table("postgresql-uncontended", title, times, [ADVISORY])


def free_permit(sizes: Sizes) -> Iterator[Table]:
    """Compare the shared locks with an ``RLock``, alone and beside other holders."""
    block = (sizes.cycles or FREE_CYCLES) // uncontended.BLOCKS
    for setting, name in ((DURABLE, "postgresql-permit"), (FAST, "postgresql-permit-fast")):
        with (
            new_server(with_pooler=False) as server,
            uncontended.on_one_cpu(server),
            fencedlock.connect(our_urls(server)[setting], ttl=3600) as client,
        ):
            locks: dict[str, Any] = {
                "RLock": fencedlock.RLock("lock", client=client),
                "permit": fencedlock.Semaphore("semaphore", 3, client=client),
                "reader": fencedlock.RWLock("read", client=client).read,
                "writer": fencedlock.RWLock("write", client=client).write,
            }
            for holders in (10, 1000):
                semaphore = fencedlock.Semaphore(f"semaphore/{holders}", holders + 1, client=client)
                for _ in range(holders):
                    semaphore.acquire()
                locks[f"permit beside {holders:,} holders"] = semaphore
            cycles = {label: uncontended.free(lock, lock) for label, lock in locks.items()}
            times = uncontended.in_turns(cycles, sizes.rounds, block)
        title = f"acquire and release, {setting.removeprefix('fencedlock, ')}"
        yield uncontended.table(name, title, times, ["RLock", "permit beside 10 holders"])


def handoffs(sizes: Sizes) -> Iterator[Table]:
    with new_server(with_pooler=True) as server:
        for section, section_seconds in (("2 ms", 0.002), ("empty", 0.0)):
            runs: dict[str, list[handoff.Run]] = defaultdict(list)
            for _ in range(sizes.rounds):
                for label, make in contestants(server).items():
                    result = handoff.among_processes(make, 8, sizes.seconds, section_seconds)
                    runs[label].append(result)
            name = f"postgresql-handoff-8-{section.replace(' ', '')}"
            title = f"8 processes, {section} section, PostgreSQL"
            yield handoff.table(name, title, handoff.Measured(runs, []), ADVISORY)


def with_a_distant_standby(sizes: Sizes) -> Iterator[Table]:
    """Measure whether the hand-offs of unrelated locks wait for each other's commits."""
    rates: dict[int, list[float]] = {1: [], 8: []}
    with new_server(with_pooler=False) as server, closing(server.proxy()) as link:
        server.standby(primary_conninfo=f"{link.url}&application_name=standby")
        server.sql("ALTER SYSTEM SET synchronous_standby_names = 'standby'")
        server.sql("SELECT pg_reload_conf()")
        is_synchronous = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        wait_for(lambda: bool(server.sql(is_synchronous)), "the standby is not synchronous")
        link.rule = lambda _confirmation: time.sleep(STANDBY_SECONDS)
        for _ in range(sizes.rounds):
            for locks, measured in rates.items():
                measured.append(_grants_a_second(server.url, locks, 5 * sizes.seconds))
    title = f"3 clients for each lock, commits of {1000 * STANDBY_SECONDS:.0f} ms or more"
    table = Table(
        "postgresql-standby", [title, "Acquisitions per second", "Rate relative to 1 lock"]
    )
    for locks, measured in rates.items():
        label = "1 lock" if locks == 1 else f"{locks} locks"
        table.rows.append([label, f"{statistics.median(measured):.0f}", ratio(measured, rates[1])])
    yield table


def _grants_a_second(url: str, locks: int, seconds: float) -> float:
    begin = time.monotonic() + 2  # when all clients have connected
    end = begin + seconds

    def compete(number: int) -> int:
        grants = 0
        with fencedlock.connect(url) as client:
            while time.monotonic() < end:
                with fencedlock.FairLock(f"{locks}/{number % locks}", client=client):
                    grants += begin <= time.monotonic() < end
        return grants

    with ThreadPoolExecutor(3 * locks) as threads:
        return sum(threads.map(compete, range(3 * locks))) / seconds


def beside_a_snapshot(sizes: Sizes) -> Iterator[Table]:
    """Measure cycles while an open snapshot keeps the server from removing old row versions."""
    cycles = sizes.cycles or SNAPSHOT_CYCLES
    table = Table(
        "postgresql-snapshot",
        [
            f"{cycles:,} cycles beside an open snapshot, durable=false",
            "Before the snapshot, µs",
            "First tenth, µs",
            "Last tenth, µs",
            "Last tenth relative to first",
            "Waiters per cycle",
            *(f"Table of {name}, kB" for name in _TABLES),
        ],
    )
    for title, processes in (("1 process", 1), ("4 processes", 4)):
        with new_server(with_pooler=False) as server:
            url = our_urls(server)[FAST]
            before = _seconds_a_cycle(_cycle_in_processes(url, processes, cycles // 10))
            waiters_before = _inserted_waiters(server)
            with _open_snapshot(server):
                ends = _cycle_in_processes(url, processes, cycles)
                kilobytes = _kilobytes(server)
            waiters = _inserted_waiters(server) - waiters_before
        tenth = len(ends) // 10
        first = _seconds_a_cycle(ends[:tenth])
        last = _seconds_a_cycle(ends[-tenth:])
        times = [f"{1e6 * seconds:.0f}" for seconds in (before, first, last)]
        table.rows.append(
            [title, *times, f"{last / first:.2f}", f"{waiters / len(ends):.2f}", *kilobytes]
        )
    yield table


@contextmanager
def _open_snapshot(server: Server) -> Iterator[None]:
    with server.connect() as connection:
        connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        connection.execute("SELECT 1")
        yield
        query = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND age(backend_xmin) > 1"
        assert server.sql(query, [connection.info.backend_pid]), "the snapshot has not stayed open"


def _cycle_in_processes(url: str, processes: int, cycles: int) -> list[float]:
    """Let the processes share the cycles of one lock. Return when each cycle ended, in order."""
    barrier = handoff.forkserver.Barrier(processes)
    with ProcessPoolExecutor(processes, handoff.forkserver, initializer=barrier.wait) as pool:
        futures = [pool.submit(_cycle, url, cycles // processes) for _ in range(processes)]
        return sorted(end for future in futures for end in future.result())


def _cycle(url: str, cycles: int) -> list[float]:
    lock = ours(url, "x")
    ends = []
    for _ in range(cycles):
        lock.acquire()
        lock.release()
        ends.append(time.monotonic())
    return ends


def _seconds_a_cycle(ends: list[float]) -> float:
    return (ends[-1] - ends[0]) / (len(ends) - 1)


def _inserted_waiters(server: Server) -> int:
    # A session may keep its statistics to itself until it ends.
    wait_for(lambda: not _connections(server), "the clients' sessions do not end")
    query = "SELECT n_tup_ins FROM pg_stat_user_tables WHERE relname = 'waiters'"
    return int(server.sql(query)[0][0])


def _connections(server: Server) -> int:
    """Return the number of connections to PostgreSQL, without the one that asks."""
    query = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
    return int(server.sql(query)[0][0])


def _kilobytes(server: Server) -> list[str]:
    """Return the size of each table with its indexes."""
    query = "SELECT pg_total_relation_size(%s::regclass) / 1024"
    return [f"{server.sql(query, [f'fencedlock.{name}'])[0][0]:,}" for name in _TABLES]


def long_run(sizes: Sizes) -> Iterator[Table]:
    """Measure what the cycles of one client leave on the server, after each tenth of them."""
    tenth = (sizes.cycles or LONG_CYCLES) // 10
    table = Table(
        "postgresql-long",
        [
            "cycles so far, durable=false",
            "seconds so far",
            "Time per cycle, µs",
            "Transaction IDs per cycle",
            "autovacuum runs so far",
            *(f"Table of {name}, kB" for name in _TABLES),
        ],
    )
    vacuums = "SELECT sum(autovacuum_count) FROM pg_stat_user_tables"
    with new_server(with_pooler=False) as server:
        lock = ours(our_urls(server)[FAST], "x")
        cycle = uncontended.free(lock, lock)
        cycle()  # this creates the tables
        total_seconds = 0.0
        for number in range(1, 11):
            first_id = _next_transaction_id(server)
            begun = time.perf_counter()
            for _ in range(tenth):
                cycle()
            seconds = time.perf_counter() - begun
            total_seconds += seconds
            ids = _next_transaction_id(server) - first_id
            table.rows.append(
                [
                    f"{number * tenth:,}",
                    f"{total_seconds:.0f}",
                    f"{1e6 * seconds / tenth:.0f}",
                    f"{ids / tenth:.2f}",
                    str(server.sql(vacuums)[0][0]),
                    *_kilobytes(server),
                ]
            )
    yield table


def _next_transaction_id(server: Server) -> int:
    """Unlike ``txid_current()``, this does not use up an id."""
    return int(server.sql("SELECT txid_snapshot_xmax(txid_current_snapshot())")[0][0])


def waiting_tasks(sizes: Sizes) -> Iterator[Table]:
    """Run the workloads of ``crowds.py`` in which the tasks of one process wait for one lock."""
    found: dict[str, list[Figures]] = defaultdict(list)
    for _ in range(sizes.rounds):
        for kind in ("RLock", "FairLock"):
            for label in (FAST, DURABLE, POLLING, LISTENING):
                # A run ends with a kill, which leaves its waiters on the server.
                with new_server(with_pooler=label in (POLLING, LISTENING)) as server:
                    if url := our_urls(server).get(label):
                        found[f"{kind}, {label}"].append(_crowd(server, url, kind, sizes))
    medians = (crowds.RATE, crowds.CPU, "connections")
    table = Table("postgresql-crowds", [f"{sizes.tasks:,} tasks", *medians, "failed tasks"])
    for title, runs in found.items():
        cells = [crowds.median_cell([each[figure] for each in runs]) for figure in medians]
        table.rows.append([title, *cells, f"{sum(each['failed'] for each in runs):.0f}"])
    yield table


def tasks_on_a_semaphore(sizes: Sizes) -> Iterator[Table]:
    """Let tasks hold the permits of ``Semaphore(100)`` for 1 s each, which allows 100 a second."""
    found: dict[str, list[Figures]] = defaultdict(list)
    for _ in range(sizes.rounds):
        for label in (DURABLE, POLLING, LISTENING):
            with new_server(with_pooler=label != DURABLE) as server:
                if url := our_urls(server).get(label):
                    found[label].append(_crowd(server, url, "Semaphore", sizes, 1, 20))
    title = f"{sizes.tasks:,} tasks, Semaphore(100), 1 s sections"
    medians = (crowds.RATE, crowds.CPU)
    table = Table("postgresql-semaphore", [title, *medians, "failed tasks"])
    for label, runs in found.items():
        cells = [crowds.median_cell([each[figure] for each in runs]) for figure in medians]
        table.rows.append([label, *cells, f"{sum(each['failed'] for each in runs):.0f}"])
    yield table


def _crowd(
    server: Server, url: str, kind: str, sizes: Sizes, section_seconds: float = 0, periods: int = 4
) -> Figures:
    with (
        fencedlock.connect(server.direct.url) as client,
        fencedlock.RLock("creates the tables", client=client),
    ):
        pass
    arguments = (kind, sizes.tasks, section_seconds, periods * sizes.seconds)
    with crowds.worker("tasks", url, "x", *arguments) as worker:
        pids = {worker.pid, *(each.process.pid for each in (server, server.direct) if each.process)}
        cpu = sum(map(cpu_with_children, pids))
        figures = crowds.figures_of(worker)
        cpu = sum(map(cpu_with_children, pids)) - cpu
        connections = _connections(server)
    return {
        crowds.RATE: figures["sections"] / figures["seconds"],
        crowds.CPU: 1000 * cpu / max(1, figures["sections"]),
        "connections": connections,
        "failed": figures["failed"],
    }


def cpu_with_children(pid: int) -> float:
    """Return the CPU seconds of a process and its children, including those that have ended."""
    parent = psutil.Process(pid)
    try:
        running = sum(map(cpu_seconds, [parent, *parent.children()]))
    except psutil.NoSuchProcess:  # a child has just ended
        return cpu_with_children(pid)
    times = parent.cpu_times()
    return float(running + times.children_user + times.children_system)


PARTS: dict[str, Callable[[Sizes], Iterator[Table]]] = {
    "postgresql-free": free_lock,
    "postgresql-permit": free_permit,
    "postgresql-handoff": handoffs,
    "postgresql-standby": with_a_distant_standby,
    "postgresql-snapshot": beside_a_snapshot,
    "postgresql-long": long_run,
    "postgresql-crowds": waiting_tasks,
    "postgresql-semaphore": tasks_on_a_semaphore,
}
