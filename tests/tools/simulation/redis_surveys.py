"""Simulated connections on which the library reads ``INFO``, and so notices a restart."""

from typing import Any

from fencedlock._backends.redis.transport.connections import ConnectionCallbacks
from tests.tools.simulation.redis_network import Connections, Connector, split


class SurveyedConnections(Connections):
    """Lets the library survey each new connection. The requests of a survey take no time."""

    def __init__(
        self, connector: Connector, callbacks: ConnectionCallbacks, seconds: float
    ) -> None:
        super().__init__(connector, callbacks, seconds)
        self._callbacks = callbacks
        self.on_new = self._survey

    def _survey(self) -> None:
        self._callbacks.survey(self._ask_at_once)
        self._connector.failed_handshake.clear()
        self._callbacks.on_new()

    def _ask_at_once(self, packed: bytes) -> Any:
        server = self._connector.server
        commands = split(packed)
        if commands != [["INFO"]]:
            return int(server.execute(commands)[0].removeprefix(b":"))  # from a script
        fields = {
            "run_id": server.starts,
            "uptime_in_seconds": int(server.world.now - server.started_at),
            "server_time_usec": server.time_us(),
            "maxmemory": 0,
            "connected_slaves": 0,
            "rdb_last_load_keys_loaded": 0,
        }
        return "".join(f"{name}:{value}\r\n" for name, value in fields.items()).encode()
