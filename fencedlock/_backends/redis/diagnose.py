"""The checks of ``fencedlock doctor`` for one Redis server, Sentinel, a cluster and a quorum."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.polling import Polling
from fencedlock._backends.redis.scripts import pack
from fencedlock._backends.redis.sentinels import SentinelConnector, Sentinels
from fencedlock._backends.redis.settings import ServerSettings
from fencedlock._core.diagnosis import Diagnosis
from fencedlock._core.failures import was_sent
from fencedlock.errors import BackendError, BackendUnavailableError

PROBE_FRACTION = 1 / 4
"""The fraction of the timeout for a request to a server that may well be down."""

_MIGRATING_SLOT = re.compile(rb"\[(\d+)-[<>]-")
"""Matches a slot that is being exported or imported, in the reply to ``CLUSTER NODES``."""


class Server(Protocol):
    """What the checks need from the backend of one server."""

    @property
    def connector(self) -> Connector:
        """The address of the server."""

    @property
    def connections(self) -> Connections:
        """The connections for requests."""

    @property
    def polling(self) -> Polling:
        """What the waiters have found out about notifications."""

    @property
    def min_replicas(self) -> int:
        """How many replicas must confirm a grant."""

    @property
    def needs_disk(self) -> bool:
        """False if the server may lose its data in a restart without harm."""

    def ping(self, timeout_seconds: float) -> None:
        """Raise BackendError unless the server responds."""


class ServerDiagnosis(Diagnosis):
    """Checks one server, and its sentinels if it has any."""

    def __init__(self, server: Server, timeout_seconds: float) -> None:
        self._server = server
        self._timeout_seconds = timeout_seconds
        connector = server.connector
        self._sentinels = connector.sentinels if isinstance(connector, SentinelConnector) else None

    def describe(self) -> list[str]:
        return _describe(self._server, self._timeout_seconds)

    def errors(self) -> list[str]:
        return _script_errors([self._server], self._timeout_seconds)

    def risks(self) -> list[str]:
        risks = _server_risks(self._server, self._timeout_seconds)
        return risks if self._sentinels is None else risks + _sentinel_risks(self._sentinels)

    def failover_seconds(self) -> float | None:
        if self._sentinels is None:
            return None
        for client in self._sentinels.clients():
            with suppress(Exception):  # risks() reports a sentinel that is down.
                master = client.sentinel_master(self._sentinels.service_name)
                return int(master["down-after-milliseconds"]) / 1000
        return None


class ClusterDiagnosis(Diagnosis):
    """Checks the masters of a cluster. ``masters`` returns the current ones, and may do I/O."""

    def __init__(self, masters: Callable[[], Sequence[Server]], timeout_seconds: float) -> None:
        self._masters = masters
        self._timeout_seconds = timeout_seconds

    def describe(self) -> list[str]:
        masters = self._masters()
        texts = [f"a cluster of {len(masters)} masters"]
        for master in masters:
            texts += _describe(master, self._timeout_seconds)
        databases = self._setting(masters[0], "cluster-databases")
        if databases is not None and databases > 1:
            texts.append(f"the cluster has {databases} databases, and each has separate locks")
        return list(dict.fromkeys(texts))

    def errors(self) -> list[str]:
        return _script_errors(self._masters(), self._timeout_seconds)

    def risks(self) -> list[str]:
        risks = [
            f"the master {master.connector.where} has no replica, so it can't fail over: add a "
            "replica"
            for master in self._masters()
            if self._has_no_replica(master)
        ]
        for master in self._masters():
            risks += _server_risks(master, self._timeout_seconds)
            settings = _settings_of(master, self._timeout_seconds)
            nodes = settings.request(pack("CLUSTER", "NODES")) or b""
            risks += [
                f"slot {int(slot)} is only partly migrated, so its locks do not serve waiters in "
                "order: unless a resharding is in progress, run redis-cli --cluster fix"
                for slot in _MIGRATING_SLOT.findall(nodes)
            ]
        return risks

    def failover_seconds(self) -> float | None:
        masters = self._masters()
        if all(self._has_no_replica(master) for master in masters):
            return None
        timeout_ms = self._setting(masters[0], "cluster-node-timeout")
        return None if timeout_ms is None else timeout_ms / 1000

    def _setting(self, server: Server, name: str) -> int | None:
        """Return a numeric setting, or None if the server lacks it or does not reveal it."""
        value = _settings_of(server, self._timeout_seconds).get(name)
        return int(value) if value else None

    def _has_no_replica(self, server: Server) -> bool:
        return _settings_of(server, self._timeout_seconds).replicas == 0


class QuorumDiagnosis(Diagnosis):
    """Checks each server of a quorum."""

    def __init__(self, servers: Sequence[Server], timeout_seconds: float) -> None:
        self._servers = servers
        self._timeout_seconds = timeout_seconds

    def describe(self) -> list[str]:
        count = len(self._servers)
        spare = count - count // 2 - 1
        texts = [
            (
                f"a quorum of {count} servers: locks and tokens survive while {spare} of them "
                f"{'is' if spare == 1 else 'are'} down"
            )
        ]
        for server in self._servers:
            with suppress(BackendUnavailableError):  # risks() reports a server that is down.
                described = _describe(server, self._timeout_seconds * PROBE_FRACTION)
                texts += [f"{server.connector.where}: {text}" for text in described]
        return texts

    def errors(self) -> list[str]:
        return _script_errors(self._servers, self._timeout_seconds)

    def risks(self) -> list[str]:
        risks = []
        for server in self._servers:
            try:
                server.ping(self._timeout_seconds * PROBE_FRACTION)
                risks += _server_risks(server, self._timeout_seconds * PROBE_FRACTION)
            except BackendError as error:
                risks.append(
                    f"a server of the quorum is unavailable, so check that it is running: {error}"
                )
        return risks


def _settings_of(server: Server, timeout_seconds: float) -> ServerSettings:
    return ServerSettings(server.connections, server.connector.where, timeout_seconds)


def _describe(server: Server, timeout_seconds: float) -> list[str]:
    settings = _settings_of(server, timeout_seconds)
    if not settings.info:
        return ["the server's version is unknown, because INFO is not available to this user"]
    product = _product(settings.info)
    if settings.replicas is None:
        return [product]
    if settings.replicas == 0:
        return [f"{product} without a replica"]
    return [f"{product} with {settings.replicas} replica{'s' if settings.replicas > 1 else ''}"]


def _server_risks(server: Server, timeout_seconds: float) -> list[str]:
    settings = _settings_of(server, timeout_seconds)
    risks = settings.risks(needs_disk=server.needs_disk, min_replicas=server.min_replicas)
    return [*risks, server.polling.problem] if server.polling.problem else risks


def _product(info: dict[str, str]) -> str:
    if "kvrocks_version" in info:
        return f"Kvrocks {info['kvrocks_version']} (a crash can leave a script partly applied)"
    if info.get("valkey_version"):
        return f"Valkey {info['valkey_version']}"
    return f"Redis {info.get('redis_version', '?')}"


def _script_errors(servers: Sequence[Server], timeout_seconds: float) -> list[str]:
    """Run a script on every server. Acquiring a lock would reach only some of them."""
    errors = []
    for server in servers:
        try:
            server.connections.ask(pack("EVAL", "return 1", "0"), timeout_seconds * PROBE_FRACTION)
        except BackendUnavailableError:
            continue  # risks() reports a server that is down.
        except BackendError as error:
            if not was_sent(error):  # The connection has failed, so the script was not the cause.
                errors.append(str(error))
                continue
            errors.append(
                f"locks can't be used, because {server.connector.where} refuses to run Lua "
                f"scripts ({error}): allow the EVAL command, and on Valkey 9.1 or later load the "
                "Lua module"
            )
    return errors


def _sentinel_risks(sentinels: Sentinels) -> list[str]:
    """Check that every sentinel responds, and ask the first one whether a failover would work."""
    risks = []
    checked_failover = False
    for client in sentinels.clients():
        host = client.connection_pool.connection_kwargs
        try:
            replicas = client.sentinel_slaves(sentinels.service_name)
        except Exception as error:
            where = f"{host.get('host')}:{host.get('port')}"
            risks.append(
                f"the sentinel {where} is unavailable, so check that it is running: {error}"
            )
            continue
        if checked_failover:
            continue
        checked_failover = True
        if all(replica["is_sdown"] or replica["is_disconnected"] for replica in replicas):
            risks.append(
                "no replica can take over when the master fails: add a replica, or reconnect the "
                "existing replicas"
            )
        try:
            client.sentinel_ckquorum(sentinels.service_name)
        except Exception as error:
            risks.append(
                "the sentinels can't perform a failover, so check that enough of them are "
                f"running: {error}"
            )
    return risks
