"""Bystanders: PostgreSQL clients that are affected by only one server fault.

Contenders are also affected by network and process faults, which excuse lost locks, long waits and
abandoned sessions. A bystander has no such excuses, so the rules can check it strictly.
"""

import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import fencedlock
from fencedlock._platform.clock import now_seconds
from tests.tools.faults.targets.base import Target

LEASE_SECONDS = 600.0
"""So long that no lock of a bystander expires, however long a failover takes."""

PATIENCE_SECONDS = 60.0
"""How long a bystander waits for servers that have no fault."""

REPEAT_SECONDS = 2.0
"""How soon a client repeats a release that the server has undone."""


class Bystander:
    """A client with locks that nobody else wants."""

    def __init__(self, target: Target) -> None:
        self.name = f"bystander-{uuid.uuid4().hex}"
        """Its ``application_name``, and the prefix of its locks."""
        self._client = fencedlock.connect(
            f"{target.direct_url()}&application_name={self.name}",
            ttl=target.lease_seconds,
            quarantine=target.lease_seconds,
            socket_timeout=target.socket_timeout_seconds,
        )
        self._held: dict[str, fencedlock.Lock] = {}
        self._has_released_spare = False
        self._lease_seconds = target.lease_seconds
        self._brief = fencedlock.Lock(f"{self.name}/brief", client=self._client)
        self._brief_until = 0.0
        self._repeat_seconds = REPEAT_SECONDS + target.bounds.slack_seconds

    def close(self) -> None:
        self._client.close()

    def take(self, name: str, timeout_seconds: float = PATIENCE_SECONDS) -> bool:
        """Acquire a free lock and keep it. Return False if the servers do not grant it in time."""
        lock = fencedlock.Lock(f"{self.name}/{name}", ttl=LEASE_SECONDS, client=self._client)
        with suppress(fencedlock.BackendUnavailableError):
            if lock.acquire(timeout=timeout_seconds):
                self._held[name] = lock
        return name in self._held

    def take_brief(self) -> None:
        """Acquire a lock with the ordinary lease, which the failover is going to lose."""
        with suppress(fencedlock.BackendUnavailableError):
            if self._brief.acquire(blocking=False):
                self._brief_until = now_seconds() + self._brief.remaining()

    def is_brief_granted_twice(self, url: str) -> bool:
        """Return True if this server grants that lock to a rival before its lease has ended."""
        with (
            fencedlock.connect(url, ttl=self._lease_seconds) as client,
            suppress(fencedlock.BackendUnavailableError),
        ):
            rival = fencedlock.Lock(self._brief.name, client=client)
            if self._brief_until and rival.acquire(blocking=False):
                is_early = now_seconds() < self._brief_until
                with suppress(fencedlock.LockLostError):
                    rival.release()
                return is_early
        return False

    def release_spare(self) -> None:
        """Release the lock that it has taken for this purpose."""
        self._held.pop("spare").release()
        self._has_released_spare = True

    def lost(self) -> list[str]:
        """Return those of its locks and releases that the server does not know."""
        lost = [f"the lock {name}" for name, lock in self._held.items() if not _can_renew(lock)]
        if self._has_released_spare:
            is_free = self.take("spare", self._repeat_seconds)
            if not is_free or self._held["spare"].abandoned:
                lost.append("the release of spare")
        return lost


@contextmanager
def bystander_of(target: Target) -> Iterator[Bystander]:
    """Yield a bystander that already holds a lock, and so is connected to the primary."""
    with closing(Bystander(target)) as bystander:
        for name in ("spare", "early"):
            assert bystander.take(name), "the servers grant no lock before the fault"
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
