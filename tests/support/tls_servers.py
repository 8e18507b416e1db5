"""Lock servers of each kind that are reached over TLS, and whose connections a test can cut."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import redis
import trustme

from tests.support import injection
from tests.support.any_server import any_kind_of
from tests.support.postgresql_programs import give_to_server
from tests.support.servers import (
    LockServer,
    RedisServer,
    form_cluster,
    free_port,
    start_server,
    wait_for,
)


class TLSService(NamedTuple):
    """One or more servers that store locks together."""

    url: str
    cut: Callable[[], object]
    """Ends all connections of clients, as a restart or a failover does."""


class TLSServers:
    """Starts servers with a certificate for ``localhost`` and ``127.0.0.1``.

    Args:
        own_server: The fixture of that name.
        folder: Where to write the certificates.
        stack: Ends the processes that do not come from ``own_server``.
    """

    def __init__(self, own_server: Callable[..., Any], folder: Path, stack: ExitStack) -> None:
        self._own_server = own_server
        self._folder = folder
        self._stack = stack
        self.ca_file = folder / "ca.pem"
        self.own_file = folder / "own.pem"
        """A certificate and its key, which servers and clients can use."""
        self.issue_certificates()

    def issue_certificates(self) -> None:
        """Write both files, from a new authority."""
        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1", "localhost")
        authority.cert_pem.write_to_path(self.ca_file)
        certificate.private_key_and_cert_chain_pem.write_to_path(self.own_file)

    def redis_server(self, **settings: str) -> RedisServer:
        """Start a server with the additional port ``settings["tls-port"]``."""
        try:
            server: RedisServer = self._own_server("redis", **self._redis_settings() | settings)
        except RuntimeError:
            pytest.skip("the system's redis-server is built without TLS")
        return server

    def _redis_settings(self) -> dict[str, str]:
        return {
            "tls-port": str(free_port()),
            "tls-cert-file": str(self.own_file),
            "tls-key-file": str(self.own_file),
            "tls-ca-cert-file": str(self.ca_file),
            "tls-auth-clients": "no",
        }

    def redis(self) -> TLSService:
        server = self.redis_server()
        url = f"rediss://{_hosts([server])}/0?ssl_ca_certs={self.ca_file}"
        return TLSService(url, partial(_kill_clients, [server.port]))

    def quorum(self) -> TLSService:
        servers = [self.redis_server() for _ in range(3)]
        url = f"rediss+quorum://{_hosts(servers)}/0?quarantine=0&ssl_ca_certs={self.ca_file}"
        return TLSService(url, partial(_kill_clients, [server.port for server in servers]))

    def cluster(self) -> TLSService:
        """As on managed services, the URL has a name that the slot map does not contain."""
        nodes = [self.redis_server(cluster_enabled="yes") for _ in range(3)]
        form_cluster(nodes)
        for node in nodes:  # The cluster's own traffic stays in plain text.
            with node.node_client() as raw:
                raw.config_set("cluster-announce-bus-port", node.port + 10_000)
                raw.config_set("cluster-announce-port", node.settings["tls-port"])

        def announces_tls_ports(node: RedisServer) -> bool:
            with node.node_client() as raw:
                described = str(raw.execute_command("CLUSTER", "NODES"))
            return all(f":{each.settings['tls-port']}@" in described for each in nodes)

        wait_for(lambda: all(map(announces_tls_ports, nodes)), "the nodes keep their plain ports")
        seed = f"localhost:{nodes[0].settings['tls-port']}"
        url = f"rediss+cluster://{seed}?ssl_ca_certs={self.ca_file}"
        return TLSService(url, partial(_kill_clients, [node.port for node in nodes]))

    def sentinel(self) -> TLSService:
        master = self.redis_server()
        sentinels = [self._start_sentinel(master) for _ in range(3)]
        hosts = ",".join(f"127.0.0.1:{settings['tls-port']}" for settings in sentinels)
        options = f"ssl_ca_certs={self.ca_file}&sentinel_ssl_ca_certs={self.ca_file}"
        ports = [master.port, *(int(settings["port"]) for settings in sentinels)]
        return TLSService(
            f"rediss+sentinel://{hosts}/locks/0?{options}", partial(_kill_clients, ports)
        )

    def _start_sentinel(self, master: RedisServer) -> dict[str, str]:
        port = free_port()
        settings = self._redis_settings() | {
            "port": str(port),
            "bind": "127.0.0.1",
            "tls-replication": "yes",
            "sentinel": f"monitor locks 127.0.0.1 {master.settings['tls-port']} 2",
        }
        path = self._folder / f"sentinel-{port}.conf"
        path.write_text("".join(f"{key} {value}\n" for key, value in settings.items()))
        process = start_server([master.binary, str(path), "--sentinel"], path.with_suffix(".log"))
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        with redis.Redis(port=port) as raw:
            wait_for(lambda: bool(raw.ping()), "the sentinel does not start")
        return settings

    def postgresql(self) -> TLSService:
        server = self._own_server("postgresql")  # The wheel's server is built without TLS.
        own = server.data / "own.pem"
        own.write_bytes(self.own_file.read_bytes())
        own.chmod(0o600)
        give_to_server(own)
        server.settings |= {"ssl": "on", "ssl_cert_file": str(own), "ssl_key_file": str(own)}
        _restart(server)
        url = f"{server.url}?sslmode=verify-full&sslrootcert={self.ca_file}"
        return TLSService(url, partial(_restart, server))

    def etcd(self) -> TLSService:
        own = str(self.own_file)
        server = self._own_server(any_kind_of("etcd"), cert_file=own, key_file=own)
        return TLSService(f"etcds://{server.endpoint}?ca={self.ca_file}", partial(_restart, server))


def _hosts(servers: Sequence[RedisServer]) -> str:
    return ",".join(f"127.0.0.1:{server.settings['tls-port']}" for server in servers)


def _kill_clients(ports: Sequence[int]) -> None:
    injection.before_fault()
    for port in ports:
        with redis.Redis(port=port) as raw:
            raw.client_kill_filter(_type="normal")
            raw.client_kill_filter(_type="pubsub")


def _restart(server: LockServer) -> None:
    server.kill()
    server.start()
