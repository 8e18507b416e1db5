"""A PostgreSQL primary with standbys. The URL lists all servers, and the nemeses fail over."""

import os
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.support.postgresql_programs import process_folder
from tests.support.postgresql_servers import (
    PgBouncerServer,
    PostgreSQLLockServer,
    ReplicationChain,
    any_postgresql,
)
from tests.support.servers import wait_for
from tests.tools.faults import clocks, planned
from tests.tools.faults.bystanders import Bystander, bystander_of
from tests.tools.faults.nemeses import EVERYBODY, Deed, Nemesis
from tests.tools.faults.registers import LOCK_DATABASE
from tests.tools.faults.rules import Bounds
from tests.tools.faults.targets.postgresql import OF_ANY_POSTGRESQL, PostgreSQLTarget
from tests.tools.faults.targets.redis import MAX_STEP_LEASES, step_server_clock, why_no_clock

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

ORDERS = 15
"""How many locks a bystander tries to acquire while the standby is disconnected.

This exceeds ``rules.MAX_SESSIONS``, the limit on server processes per client.
"""


def kill_primary(run: Run, rng: random.Random) -> Deed:
    """Crash the primary, and promote the standby."""
    with _failover(run) as bystander:
        yield EVERYBODY
        _maybe_let_standby_lag(run, rng, bystander)
        _chain(run).primary.kill()
        _chain(run).promote_standby()
        _follow(run, bystander)
        yield ()


def freeze_primary(run: Run, rng: random.Random) -> Deed:
    """Freeze the primary, and promote the standby.

    With synchronous replication, the old primary then resumes. With asynchronous replication, it
    stays frozen, because it could otherwise still commit.
    """
    with _failover(run) as bystander:
        yield EVERYBODY
        _maybe_let_standby_lag(run, rng, bystander)
        old = _chain(run).primary
        old.freeze()
        _chain(run).promote_standby()
        _follow(run, bystander)
        if _target(run).is_synchronous:
            old.thaw()
        yield ()


def promote_standby(run: Run, rng: random.Random) -> Deed:
    """Promote the standby while the primary keeps running.

    With synchronous replication, the old primary can't commit without its standby. With
    asynchronous replication it could, so it is made read-only first.
    """
    with _failover(run) as bystander:
        yield EVERYBODY
        _maybe_let_standby_lag(run, rng, bystander)
        if not _target(run).is_synchronous:
            _chain(run).primary.configure("default_transaction_read_only", "on")
        _chain(run).promote_standby()
        _follow(run, bystander)
        yield ()


def cancel_commits(run: Run, rng: random.Random) -> Deed:
    """Interrupt commits that are waiting for the synchronous standby, and then fail over.

    Disconnect the standby, and cancel or terminate the backends that wait for it, as an
    administrator might. Then crash the primary, and promote the standby, which has none of these
    commits.
    """
    chain = _chain(run)
    with _failover(run) as bystander:
        yield EVERYBODY
        chain.disconnect_standby()
        with chain.primary.connect() as admin:

            def end_waits() -> None:
                function = rng.choice(["pg_cancel_backend"] * 3 + ["pg_terminate_backend"])
                admin.execute(
                    f"SELECT {function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                )

            with _repeating(end_waits):
                _take_late_lock(run, bystander)
        chain.primary.kill()
        chain.promote_standby()
        _follow(run, bystander)
        yield ()


def lose_standby(run: Run, rng: random.Random) -> Deed:
    """Disconnect the synchronous standby for a while, so that all commits wait. Meanwhile, count
    the server processes of a client that keeps asking for new locks.
    """
    chain = _chain(run)
    with run.server_mutex, bystander_of(run.target) as bystander:
        yield EVERYBODY
        chain.disconnect_standby()
        try:
            take = partial(bystander.take, timeout_seconds=run.target.socket_timeout_seconds)
            with ThreadPoolExecutor(3) as threads:
                list(threads.map(take, [f"order{number}" for number in range(ORDERS)]))
            query = "SELECT 1 FROM pg_stat_activity WHERE application_name = %s"
            run.note("sessions", count=len(chain.primary.sql(query, (bystander.name,))))
            yield ()
        finally:
            chain.reconnect_standby()
            chain.catch_up()


@contextmanager
def _failover(run: Run) -> Iterator[Bystander]:
    """Yield a bystander whose locks are replicated. Afterwards, rebuild the old primary."""
    with run.server_mutex:
        _chain(run).catch_up()  # The bystander's first request must see the standby.
        with bystander_of(run.target) as bystander:
            _chain(run).catch_up()
            yield bystander
        _chain(run).rebuild_old_primary()


@contextmanager
def _repeating(action: Callable[[], object]) -> Iterator[None]:
    """Call a function again and again in another thread, until the end of the block."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(0.02):
            action()

    with ThreadPoolExecutor(1) as thread:
        outcome = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        outcome.result()


def _maybe_let_standby_lag(run: Run, rng: random.Random, bystander: Bystander) -> None:
    """With a probability of 50 %, disconnect the standby shortly before the failover."""
    if rng.random() < 0.5:
        return
    _chain(run).disconnect_standby()
    if _target(run).is_synchronous:
        _take_late_lock(run, bystander)
    else:
        time.sleep(rng.uniform(0, 0.5) * run.target.lease_seconds)
        bystander.take_brief()


def _take_late_lock(run: Run, bystander: Bystander) -> None:
    """Release the bystander's spare lock and request a new lock while the standby is disconnected.

    If the new lock is granted, the failover loses it. The failover also undoes the release, which
    the bystander's client then has to retry.
    """
    bystander.release_spare()
    bystander.take("late", run.target.socket_timeout_seconds)


def _follow(run: Run, bystander: Bystander) -> None:
    """Record whether the bystander finds the new primary, and which locks or releases were lost."""
    is_granted_twice = bystander.is_brief_granted_twice(_chain(run).primary.url)
    has_found_primary = bystander.take("new", run.target.bounds.settle_seconds)
    lost = bystander.lost() if has_found_primary else []
    if is_granted_twice:
        lost.append("the lock brief, and granted it again during its lease")
    run.note("failover", has_found_primary=has_found_primary, lost=lost)


def restart_fast(run: Run, rng: random.Random) -> None:
    """Shut down the primary in fast mode, and start it again."""
    chain = _chain(run)
    chain.primary.shut_down()
    chain.primary.start()
    chain.catch_up()


def switch_over(run: Run, rng: random.Random) -> None:
    """Shut down the primary, which first sends all its commits to the standby, and promote that."""
    chain = _chain(run)
    chain.catch_up()
    chain.primary.shut_down()
    chain.promote_standby(pauses=False)  # The manual says to end the pause.
    chain.rebuild_old_primary()
    chain.catch_up()


def vacuum_full(run: Run, rng: random.Random) -> None:
    """Rewrite all tables with ``vacuumdb --full``, again if that runs into its ``lock_timeout``."""

    def is_done() -> bool:
        done = _run_client(run, "vacuumdb", "--full", PGOPTIONS="-c lock_timeout=1s")
        assert done.returncode == 0 or "lock timeout" in done.stderr, done.stderr
        return done.returncode == 0

    wait_for(is_done, "VACUUM FULL does not get its locks")


def dump(run: Run, rng: random.Random) -> None:
    """Back up the database with ``pg_dump``."""
    done = _run_client(run, "pg_dump")
    assert done.returncode == 0, done.stderr


def _run_client(
    run: Run, program: str, *options: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    primary = _chain(run).primary
    command = [str(primary.programs / program), *options, f"--dbname={primary.url}"]
    return subprocess.run(command, capture_output=True, text=True, env=os.environ | variables)


FAILOVERS = (
    Nemesis("kill-primary", kill_primary, (0, 0.5)),
    Nemesis("freeze-primary", freeze_primary, (0, 1.5)),
    Nemesis("promote-standby", promote_standby, (0, 1.5)),
)


class StandbysTarget(PostgreSQLTarget):
    """The base class for the targets with synchronous and asynchronous replication."""

    lease_seconds = 1.5  # long enough to keep a lock during a failover
    is_synchronous: bool
    planned_work = (
        planned.operation("fast-restart", restart_fast),
        planned.operation("switchover", switch_over),
        planned.operation("vacuum-full", vacuum_full),
        planned.operation("dump", dump),
    )

    def __init__(self, folder: Path, programs: str = "") -> None:
        self.folder = folder
        self.chain = ReplicationChain(
            folder, programs or any_postgresql(), is_synchronous=self.is_synchronous
        )
        self.members = self.chain.servers
        self.bounds = Bounds(self.lease_seconds, may_undo_releases=True)

    @property
    def server(self) -> PostgreSQLLockServer:
        return self.chain.primary

    def start(self) -> None:
        self.chain.start()
        with self.server.connect() as connection:
            self.kind = f"{self.kind} {connection.info.server_version // 10000}"

    def stop(self) -> None:
        self.chain.close()

    def url(self, endpoints: Sequence[str]) -> str:
        return super().url([",".join(endpoints)])

    def leftovers(self, name: str) -> set[str]:
        return self.server.leftovers(name) - {":withdrawn"}


class SynchronousTarget(StandbysTarget):
    """Commits wait for the standby, so a failover must not break mutual exclusion."""

    kind = "postgresql-sync"
    is_synchronous = True
    nemeses = (
        *OF_ANY_POSTGRESQL,
        *FAILOVERS,
        Nemesis("cancel-commits", cancel_commits, (0, 0.5)),
        Nemesis("lose-standby", lose_standby, (0, 0.5)),
        Nemesis("step-server-clock", step_server_clock, (0.2, 1.5), breaks_exclusion=True),
    )

    def __init__(self, folder: Path, programs: str = "") -> None:
        super().__init__(folder, programs)
        if clocks.why_not() is None:
            self.clock = clocks.WallClock(process_folder() / "clock")  # readable by the servers
            step_seconds = MAX_STEP_LEASES * self.lease_seconds
            self.bounds = replace(self.bounds, clock_step_seconds=step_seconds)

    def use_clock(self) -> None:
        # Load libfaketime only when needed: PostgreSQL 18.6 has crashed inside it in long runs.
        assert self.clock is not None
        for server in self.chain.servers:
            server.environment = self.clock.environment

    def why_not(self, nemesis: str) -> str | None:
        return why_no_clock(self, nemesis)

    def prepared_stores(self) -> dict[str, Any]:
        super().prepared_stores()
        options = "target_session_attrs=read-write&connect_timeout=2"
        return {LOCK_DATABASE: f"{self.direct_url()}&{options}"}


class AsynchronousTarget(StandbysTarget):
    """Commits do not wait for the standby, so a failover may lose the latest grants.

    It may also revive holds that had ended. The pause and the reclaims must still prevent overlaps.
    """

    kind = "postgresql-async"
    is_synchronous = False
    nemeses = (
        *OF_ANY_POSTGRESQL,
        *(replace(nemesis, misses_commits=True, aftermath_leases=1) for nemesis in FAILOVERS),
    )

    def prepared_stores(self) -> dict[str, Any]:
        return {}  # A register would lose its latest writes together with the locks.


class PooledAsynchronousTarget(AsynchronousTarget):
    """The same, with a PgBouncer in transaction mode in front of each server."""

    kind = "pgbouncer-async"
    poolers: Sequence[PgBouncerServer] = ()

    def start(self) -> None:
        super().start()
        folders = [self.folder / f"pooler{number}" for number in range(len(self.members))]
        for folder, member in zip(folders, self.members, strict=True):
            folder.mkdir()
            self.poolers = [*self.poolers, PgBouncerServer(folder, member).start()]
        self._supervision = ExitStack()
        self._supervision.enter_context(_repeating(self._restart_crashed))

    def _restart_crashed(self) -> None:
        """PgBouncer 1.18 can die with "bad client state" while it forwards a cancel request."""
        for pooler in self.poolers:
            if pooler.process.poll() is not None:
                pooler.kill_pooler()
                pooler.start_pooler()

    def stop(self) -> None:
        if self.poolers:
            self._supervision.close()
        for pooler in self.poolers:
            pooler.kill_pooler()
        super().stop()

    def ports(self) -> list[int]:
        return [pooler.port for pooler in self.poolers]

    def url(self, endpoints: Sequence[str]) -> str:
        # PgBouncer goes on telling new clients that its server is a standby.
        return f"{super().url(endpoints)}&target_session_attrs=any"


def _target(run: Run) -> StandbysTarget:
    assert isinstance(run.target, StandbysTarget)
    return run.target


def _chain(run: Run) -> ReplicationChain:
    return _target(run).chain
