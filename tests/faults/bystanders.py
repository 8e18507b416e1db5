"""A client of PostgreSQL that suffers only from one fault of the servers.

Contenders also suffer from broken networks and processes, which excuse lost locks, long waits and
abandoned sessions. Nothing excuses those of a bystander, so the rules can be strict about them.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import fencedlock
from fencedlock._platform.clock import now_seconds
from tests.faults.targets.base import Target

LEASE_SECONDS = 600.0
"""So long that no lock of a bystander expires, however long a failover takes."""

PATIENCE_SECONDS = 60.0
"""How long a bystander waits for servers that have no fault."""


class Bystander:
    """A client with locks that nobody else wants."""

    def __init__(self, target: Target) -> None:
        self.name = f"bystander-{uuid.uuid4().hex}"
        """Its ``application_name``, and the prefix of its locks."""
        self._client = fencedlock.connect(
            f"{target.direct_url()}&application_name={self.name}",
            ttl=LEASE_SECONDS,
            socket_timeout=target.socket_timeout_seconds,
        )
        self._held: dict[str, fencedlock.Lock] = {}

    def close(self) -> None:
        self._client.close()

    def take(self, name: str, timeout_seconds: float = PATIENCE_SECONDS) -> bool:
        """Acquire a free lock and keep it. Return False if the servers do not grant it in time."""
        lock = self._client.Lock(f"{self.name}/{name}")
        with suppress(fencedlock.BackendUnavailableError):
            if lock.acquire(timeout=timeout_seconds):
                self._held[name] = lock
        return name in self._held

    def lost(self) -> list[str]:
        """Return the names of the locks that it has acquired, and that the server does not know."""
        return [name for name, lock in self._held.items() if not _can_renew(lock)]


@contextmanager
def bystander_of(target: Target) -> Iterator[Bystander]:
    """Yield a bystander that already holds a lock, and so is connected to the primary."""
    with closing(Bystander(target)) as bystander:
        assert bystander.take("early"), "the servers grant no lock before the fault"
        yield bystander


def _can_renew(lock: fencedlock.Lock) -> bool:
    give_up_at = now_seconds() + PATIENCE_SECONDS
    while now_seconds() < give_up_at:
        with suppress(fencedlock.BackendUnavailableError):
            try:
                lock.renew()
            except fencedlock.LockLostError:
                return False
            return True
    return False
