"""The backend for the master of a Sentinel service."""

from __future__ import annotations

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.sentinels import SentinelConnector
from fencedlock._core.backend import BackendSettings


class SentinelBackend(RedisBackend):
    """Goes on renewing leases while all other requests wait for a new master.

    Otherwise a failover that is stuck or aborted would cost every lock with a short lease. The new
    master may miss these renewals, so all holds are renewed again as soon as it is known.

    The renewals need a second pool, because no other request may find their connection.
    """

    def __init__(
        self, connector: SentinelConnector, settings: BackendSettings, client_id: str
    ) -> None:
        super().__init__(connector, settings, client_id)
        self._sentinels = connector.sentinels
        self._old_master = self._make_connections(connector.without_waiting(), lambda _: None)
        self._sentinels.report_switches_to(self._hang_up)

    def _hang_up(self, failover: str) -> None:
        self._old_master.hang_up(failover)
        self.connections.hang_up(failover)

    def _connections_for_renewals(self) -> Connections:
        return self._old_master if self._sentinels.is_replacing_master() else self.connections

    def maintain(self, now: float) -> float | None:
        if not self._sentinels.is_replacing_master():
            self._old_master.close_idle()
        return super().maintain(now)

    def close(self, timeout_seconds: float) -> None:
        self._old_master.close()
        super().close(timeout_seconds)

    def forget_connections(self) -> None:
        self._old_master.forget()
        super().forget_connections()
