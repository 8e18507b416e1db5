"""A database that belongs to one test, on a server that several tests share."""

import itertools
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from tests.support.postgresql_servers import PgBouncerServer, PostgreSQLLockServer
from tests.support.waiting import eventually

if TYPE_CHECKING:
    import psycopg

Server = PostgreSQLLockServer | PgBouncerServer
NewPostgreSQL = Callable[..., PostgreSQLLockServer]

_numbers = itertools.count(1)


class Database:
    """An empty database. The methods that run SQL bypass PgBouncer, as the superuser."""

    def __init__(self, server: Server, options: str = "") -> None:
        self.server = server
        self.name = f"own{next(_numbers)}"
        server.sql(f"CREATE DATABASE {self.name} {options}")

    def url(self, user: str = "postgres", **options: str) -> str:
        return self._url(self.server.port, user, options)

    def direct_url(self, user: str = "postgres", **options: str) -> str:
        return self._url(self.server.direct.port, user, options)

    def _url(self, port: int, user: str, options: dict[str, str]) -> str:
        url = f"postgresql://{quote(user, safe='')}@127.0.0.1:{port}/{self.name}"
        return f"{url}?{urlencode(options, quote_via=quote)}" if options else url

    def connect(self, **settings: Any) -> closing[psycopg.Connection[Any]]:
        """Return a connection that is closed without a commit."""
        return closing(self.server.connect(dbname=self.name, **settings))

    def sql(self, query: Any, params: Sequence[object] | None = None) -> list[Any]:
        """Run a query, and return the first column of its rows, if it has any."""
        with self.connect() as connection:
            cursor = connection.execute(query, params)
            return [row[0] for row in cursor] if cursor.description else []

    def set(self, setting: str) -> None:
        """Change a default of the sessions that begin from now on."""
        self.server.sql(f"ALTER DATABASE {self.name} SET {setting}")

    def set_clock(self, seconds: float) -> None:
        """Put the clock that the locks use this far ahead. The schema must exist."""
        now = f"date_part('epoch', clock_timestamp()) + {seconds}"
        self.sql(
            "CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql AS "
            f"$$ SELECT CAST(({now}) * 1e6 AS bigint) $$"
        )

    def new_role(self, options: str = "") -> str:
        """Make a role that may log in, and return its name."""
        role = f"role{next(_numbers)}"
        self.sql(f"CREATE ROLE {role} LOGIN {options}")
        return role

    def sessions(self, condition: str = "true") -> list[int]:
        """Return the process ids of fencedlock's sessions in this database."""
        return self.sql(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
            f" AND application_name = 'fencedlock' AND {condition}"
        )

    def listeners(self) -> list[int]:
        """Return the process ids of the idle sessions that hold an advisory lock."""
        holders = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"
        return self.sessions(f"state = 'idle' AND query NOT LIKE '%_v1(%' AND pid IN ({holders})")

    def notified_waiters(self) -> list[bool]:
        """Return for each waiter, in order, True if it is notified and False if it polls."""
        return self.sql(
            "SELECT bell IS NOT NULL FROM fencedlock.waiters WHERE ticket > 0 ORDER BY ticket"
        )

    def drop(self) -> None:
        self.server.sql(f"DROP DATABASE {self.name} WITH (FORCE)")


NewDatabase = Callable[..., Database]


def url_of(*servers) -> str:
    """Return a URL that lists all these servers or proxies."""
    hosts = ",".join(f"127.0.0.1:{server.port}" for server in servers)
    return f"postgresql://postgres@{hosts}/postgres"


def require_standby(server: Server, name: str = "standby") -> None:
    """Make the commits of new sessions wait for the standby with this name, or for none."""
    server.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
    server.sql("SELECT pg_reload_conf()")
    eventually(lambda: server.sql("SHOW synchronous_standby_names") == [(name,)])
    server.sql("CHECKPOINT")  # The checkpointer is the process that puts the setting into effect.


def waiting_commits(server: Server) -> list[int]:
    """Return the process ids of the sessions whose commits wait for a standby."""
    rows = server.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
    return [pid for (pid,) in rows]
