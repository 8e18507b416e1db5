"""The checks of ``fencedlock doctor`` for PostgreSQL."""

from __future__ import annotations

from fencedlock._backends.postgresql.server import Server
from fencedlock._core.diagnosis import Diagnosis


class PostgreSQLDiagnosis(Diagnosis):
    """Checks what a crash or a failover would lose, and whether notifications arrive."""

    def __init__(self, server: Server, timeout_seconds: float) -> None:
        self._server = server
        self._timeout_seconds = timeout_seconds

    def describe(self) -> list[str]:
        version = self._setting("server_version").split()[0]
        if self._server.settings.is_durable:
            crash = "grants wait for the disk, so locks survive a crash of the server"
        else:
            crash = "with durable=false, a crash of the server can lose the latest grants"
        problem = self._server.listening.problem()
        waking = f"waiters poll. {problem}" if problem else "waiters are woken by notifications"
        return [f"PostgreSQL {version}: {crash}", waking]

    def risks(self) -> list[str]:
        risks = []
        if self._server.settings.is_durable and self._setting("fsync") == "off":
            risks.append("fsync is off, so a power failure can lose grants: set fsync = on")
        if self._setting("autovacuum") == "off":
            risks.append(
                "autovacuum is off, so the tables of the locks grow with every hand-off: set "
                "autovacuum = on"
            )
        has_standbys = self._value("SELECT count(*) > 0 FROM pg_stat_replication") == "t"
        if has_standbys and not self._setting("synchronous_standby_names"):
            risks.append(
                "replication is asynchronous, so a failover can lose grants: set "
                "synchronous_standby_names, or check tokens in the transactions that write"
            )
        return risks

    def _setting(self, name: str) -> str:
        return self._value(f"SELECT current_setting('{name}')")

    def _value(self, sql: str) -> str:
        return self._server.value(sql, self._timeout_seconds)
