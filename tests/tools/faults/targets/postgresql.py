"""One PostgreSQL server, which clients reach directly or through PgBouncer."""

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer, any_postgresql
from tests.tools.faults.bystanders import bystander_of
from tests.tools.faults.nemeses import EVERYBODY, NEMESES, Deed, Nemesis, down, restart_server
from tests.tools.faults.registers import CREATE, LOCK_DATABASE
from tests.tools.faults.rules import Bounds
from tests.tools.faults.targets.base import Target
from tests.tools.faults.wire import UP

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

SESSIONS = ("%pg_advisory_lock(%", "%fencedlock.%", "%")
"""``LIKE`` patterns for a session's last query. They match the sessions that listen for
notifications, the sessions that use locks, and all sessions, respectively.
"""


def terminate_backends(run: Run, rng: random.Random) -> Deed:
    """End some sessions or all of them with ``pg_terminate_backend()``."""
    yield from _signal_backends(run, rng, "pg_terminate_backend", rounds=1)


def cancel_queries(run: Run, rng: random.Random) -> Deed:
    """Cancel queries with ``pg_cancel_backend()``, often enough to hit some that are running."""
    yield from _signal_backends(run, rng, "pg_cancel_backend", rounds=50)


def _signal_backends(run: Run, rng: random.Random, function: str, rounds: int) -> Deed:
    query = (
        f"SELECT {function}(pid) FROM pg_stat_activity WHERE backend_type = 'client backend' "
        "AND pid <> pg_backend_pid() AND query LIKE %s AND random() < %s"
    )
    parameters = (rng.choice(SESSIONS), rng.choice([0.3, 1.0]))
    with run.server_mutex:
        yield EVERYBODY
        with _target(run).server.connect() as admin:
            for _ in range(rounds):
                admin.execute(query, parameters)
        yield ()


def crash_after_grant(run: Run, rng: random.Random) -> Deed:
    """Crash the server right after a bystander acquires a lock, to test that grants are durable.

    A crash at a random moment seldom reveals a grant that was committed without a WAL flush. The
    WAL writer soon flushes the grant, and so does any later synchronous commit, such as a write to
    a register. This nemesis therefore pauses the WAL writer and the contenders' requests first.
    """
    server = _target(run).server.direct
    with run.server_mutex, bystander_of(run.target) as bystander:
        yield EVERYBODY
        try:
            with _requests_held_back(run):
                server.stop_background_writes()
                assert bystander.take("late"), "the server grants no lock"
                bystander.release_spare()
                server.kill()
            yield ()
        finally:
            server.kill()  # After an error, the server may be up with its WAL writer paused.
            server.start()
        run.note("crash", lost=bystander.lost())


@contextmanager
def _requests_held_back(run: Run) -> Iterator[None]:
    """Hold back all packets from the contenders to the server until the end of the block."""
    links = [link for slot in run.slots for link in slot.links]
    for link in links:
        link.silence(UP)
    try:
        yield
    finally:
        for link in links:
            link.silence()


def wipe_server(run: Run, rng: random.Random) -> Deed:
    """Crash the server. It comes back with an empty database, without tables or functions."""
    with run.server_mutex:
        server = _target(run).server
        yield from down(server, meanwhile=server.erase)


def kill_pooler(run: Run, rng: random.Random) -> Deed:
    """Send ``SIGKILL`` to PgBouncer, and start it again later. PostgreSQL keeps running."""
    server = _target(run).server
    assert isinstance(server, PgBouncerServer)
    with run.server_mutex:
        yield EVERYBODY
        server.kill_pooler()
        try:
            yield ()
        finally:
            server.start()


def crash_behind_pooler(run: Run, rng: random.Random) -> Deed:
    """Crash PostgreSQL alone. PgBouncer queues requests, and delivers them after the restart."""
    with run.server_mutex:
        yield from down(_target(run).server.direct)


OF_ANY_POSTGRESQL = (
    *NEMESES,
    Nemesis("terminate-backends", terminate_backends, (0, 0)),
    Nemesis("cancel-queries", cancel_queries, (0, 0)),
)


class PostgreSQLTarget(Target):
    """A direct connection, with durable grants. Mutual exclusion must hold under every fault."""

    kind = "postgresql"
    lease_seconds = 0.8
    socket_timeout_seconds = 0.5
    nemeses: tuple[Nemesis, ...] = (
        *OF_ANY_POSTGRESQL,
        Nemesis("crash-after-grant", crash_after_grant, (0, 0.7)),
    )

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        own = folder / "server"
        own.mkdir()
        self._server = self._make_server(own)
        self.members = [self._server]
        self.bounds = Bounds(self.lease_seconds, may_undo_releases=True)

    @property
    def server(self) -> PostgreSQLLockServer | PgBouncerServer:
        """The server that currently stores the locks."""
        return self._server

    def _make_server(self, folder: Path) -> PostgreSQLLockServer | PgBouncerServer:
        return PostgreSQLLockServer(folder, any_postgresql())

    def configure(self, settings: dict[str, str]) -> None:
        """Change settings of all PostgreSQL servers, before they start."""
        for member in self.members:
            member.direct.settings.update(settings)

    def stop(self) -> None:
        self.server.close()

    def url(self, endpoints: Sequence[str]) -> str:
        return _url(endpoints[0])

    def install(self, ddl: str) -> None:
        """Create the lock tables and functions in advance, so that no client creates them."""
        self.server.sql(ddl)

    def prepared_stores(self) -> dict[str, Any]:
        self.server.sql(CREATE)
        return {LOCK_DATABASE: self.server.url}


class NonDurableTarget(PostgreSQLTarget):
    """A direct connection with ``durable=false``, to a server that may also lose all its data."""

    kind = "postgresql-nondurable"
    nemeses = (
        *(nemesis for nemesis in OF_ANY_POSTGRESQL if nemesis.name != "restart-server"),
        Nemesis("lose-commits", restart_server, (0, 0.7), breaks_exclusion=True),
        Nemesis("wipe-server", wipe_server, (0, 0.5), breaks_exclusion=True),
    )

    def url(self, endpoints: Sequence[str]) -> str:
        return f"{_url(endpoints[0])}&durable=false"

    def prepared_stores(self) -> dict[str, Any]:
        return {}  # A register would be wiped together with the locks.


class PgBouncerTarget(PostgreSQLTarget):
    """PgBouncer in transaction mode, so all waiters poll."""

    kind = "pgbouncer"
    nemeses = (
        *OF_ANY_POSTGRESQL,
        Nemesis("kill-pooler", kill_pooler, (0, 0.7)),
        Nemesis("crash-behind-pooler", crash_behind_pooler, (0, 0.7)),
    )

    def _make_server(self, folder: Path) -> PgBouncerServer:
        return PgBouncerServer(folder, any_postgresql())


class ListeningPgBouncerTarget(PgBouncerTarget):
    """PgBouncer for the requests, and ``listen_url`` for the notifications."""

    kind = "pgbouncer-listen"

    def ports(self) -> list[int]:
        return [self.server.port, self.server.direct.port]

    def url(self, endpoints: Sequence[str]) -> str:
        pooled, direct = endpoints
        return f"{_url(pooled)}&listen_url={quote(_url(direct), safe='')}"


def _url(endpoint: str) -> str:
    return f"postgresql://postgres@{endpoint}/postgres?sslmode=disable&gssencmode=disable"


def _target(run: Run) -> PostgreSQLTarget:
    assert isinstance(run.target, PostgreSQLTarget)
    return run.target
