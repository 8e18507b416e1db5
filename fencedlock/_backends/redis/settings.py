"""Reads the settings of a server, and finds those under which a held lock can be granted again.

Managed services usually forbid ``CONFIG``, but their ``INFO`` has the most important settings.
"""

from __future__ import annotations

import re
from typing import Any

from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.scripts import pack
from fencedlock._core.diagnosis import NEARLY_FULL, Diagnosis
from fencedlock.errors import BackendError, BackendUnavailableError


class ServerSettings:
    """The settings of one server, from one ``INFO`` and from ``CONFIG GET`` where that is needed.

    The constructor and the methods raise BackendUnavailableError if the server does not respond.
    Each finding is a sentence that names the server and says what to do. No field ever changes.
    """

    def __init__(self, connections: Connections, where: str, timeout_seconds: float) -> None:
        self._connections = connections
        self._server = f"the lock server at {where}"
        self._timeout_seconds = timeout_seconds
        reply = self.request(pack("INFO"))
        lines = reply.decode(errors="replace").splitlines() if isinstance(reply, bytes) else []
        self.info: dict[str, str] = dict(line.split(":", 1) for line in lines if ":" in line)
        """The fields of ``INFO``. Empty if that command is refused."""
        replicas = self.info.get("connected_slaves")
        self.replicas: int | None = None if replicas is None else int(replicas)
        """The number of connected replicas, or None if it is not known."""

    def request(self, packed: bytes) -> Any:
        """Return the reply to a command, or None if the command is forbidden or unknown."""
        try:
            return self._connections.ask(packed, self._timeout_seconds)
        except BackendUnavailableError:
            raise
        except BackendError:
            return None

    def get(self, name: str) -> str | None:
        """Return a setting by ``CONFIG GET``, or None if the server lacks it or hides it."""
        match self.request(pack("CONFIG", "GET", name)):
            case [_, bytes(value)]:
                return value.decode(errors="replace")
        return None

    def _eviction_policy(self) -> str | None:
        return self.info.get("maxmemory_policy") or self.get("maxmemory-policy")

    def _is_append_only(self) -> bool | None:
        value = self.info.get("aof_enabled") or self.get("appendonly")
        return None if value is None else value in ("1", "yes")

    def dangers(self) -> list[str]:
        """Return the grave findings, which every process logs. A stock server has none."""
        policy = self._eviction_policy()
        if policy in (None, "noeviction"):
            return []
        # Every key of a lock has a TTL, so the volatile policies evict it too.
        danger = (
            f"{self._server} may evict a held lock when memory runs out, which lets a second "
            f"process acquire it: set maxmemory-policy to noeviction (it is {policy})"
        )
        return [danger]

    def risks(self, diagnosis: Diagnosis, *, needs_disk: bool, min_replicas: int) -> list[str]:
        """Return all findings, including those that :meth:`dangers` returns.

        ``needs_disk`` is False for a server that may lose its data in a restart without harm.
        The checks of hidden settings are recorded in ``diagnosis`` as skipped.
        """
        risks = self.dangers() + self._memory_risks(diagnosis)
        if self._eviction_policy() is None:
            self._skip(diagnosis, "may evict held locks", "maxmemory-policy is noeviction")
        if needs_disk:
            risks += self._restart_risks(diagnosis)
        if self.replicas is None:
            self._skip(diagnosis, "has replicas", "a failover can't lose a held lock")
        elif self.replicas > min_replicas:
            advice = f"set min_replicas={self.replicas}" if needs_disk else "remove its replicas"
            risks.append(
                f"{self._server} may lose a held lock in a failover to a replica, which lets a "
                f"second process acquire it: {advice}"
            )
        return risks + self._ignored_settings()

    def _ignored_settings(self) -> list[str]:
        version = self.info.get("redis_version", "")
        numbers = [int(number) for number in re.findall(r"\d+", version)]
        if not numbers or numbers >= [6, 2, 7] or self.get("min-replicas-to-write") in (None, "0"):
            return []
        risk = (
            f"{self._server} ignores min-replicas-to-write in scripts, so it grants locks while it "
            f"is cut off from its replicas: upgrade to Redis 6.2.7 or later (it is {version})"
        )
        return [risk]

    def _memory_risks(self, diagnosis: Diagnosis) -> list[str]:
        if not {"maxmemory", "used_memory"} <= self.info.keys():
            self._skip(diagnosis, "has free memory", "maxmemory leaves room")
            return []
        limit_bytes = int(self.info["maxmemory"])
        used_bytes = int(self.info["used_memory"])
        used_bytes -= int(self.info.get("mem_not_counted_for_evict", 0))
        if not limit_bytes or used_bytes <= NEARLY_FULL * limit_bytes:
            return []
        risk = (
            f"{self._server} uses {used_bytes / limit_bytes:.0%} of its maxmemory, and refuses or "
            "evicts locks when it is full: raise maxmemory, or delete other data"
        )
        return [risk]

    def _restart_risks(self, diagnosis: Diagnosis) -> list[str]:
        is_append_only = self._is_append_only()
        if is_append_only is None:
            self._skip(diagnosis, "keeps held locks after a restart", "appendonly is yes")
            return []
        return self._fsync_risks(diagnosis) if is_append_only else [self._without_log()]

    def _fsync_risks(self, diagnosis: Diagnosis) -> list[str]:
        fsync = self.get("appendfsync")
        if fsync is None:
            self._skip(diagnosis, "keeps held locks after a crash", "appendfsync is always")
            return []
        if fsync == "no" and self.get("port") == "0" and self.get("tls-port") in (None, "0"):
            # Only a crash of the machine loses writes then, and all clients are on that machine.
            return []
        crash = (
            f"{self._server} may lose a held lock in a crash, which lets a second process acquire "
            "it"
        )
        if fsync != "always":
            return [f"{crash}: set appendfsync to always (it is {fsync})"]
        if self.get("no-appendfsync-on-rewrite") == "yes":
            return [f"{crash}: set no-appendfsync-on-rewrite to no"]
        return []

    def _without_log(self) -> str:
        return (
            f"{self._server} has no append-only file. After a crash or a restart, a second "
            "process may acquire a lock that is still held: set appendonly to yes"
        )

    def _skip(self, diagnosis: Diagnosis, question: str, wanted: str) -> None:
        diagnosis.skip(
            f"whether {self._server} {question} (INFO and CONFIG GET don't show it to this user)",
            f"in the server's configuration, make sure that {wanted}",
        )
