"""The state of a lock as its server reports it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

DETACHED = "detached:"
"""The prefix of the owner of a detached hold. The digest of the hold's secret follows it."""


@dataclass(frozen=True, slots=True)
class Waiter:
    """One claim in the queue of a lock, as the server reports it."""

    owner: str
    holder: str
    """The host, process id and native thread id of the waiting thread."""
    remaining: float
    """The seconds until the waiter loses its place, unless it sends a keepalive."""
    permits: int = -1
    """The number of permits requested, 0 for a reader, or -1 for an exclusive claim."""
    limit: int = 0
    """The limit that the waiter's semaphore was given."""
    parents: tuple[str, ...] = ()
    """The ``owner`` of each hold of this name inside which the claim waits without a timeout."""


@dataclass(frozen=True, slots=True)
class Holder:
    """One hold, as the server reports it. :class:`LockInfo` describes the first five fields."""

    owner: str
    holder: str
    token: int
    remaining: float
    held_since: float
    grant: int
    """A number that identifies this hold. It equals the token, unless readers share a token."""
    permits: int = -1
    """The number of permits held, 0 for a reader, or -1 for an exclusive hold."""
    slots: tuple[int, ...] = ()
    """The slot number of each permit."""
    limit: int = 0
    """The limit under which the permits were granted."""


@dataclass(frozen=True, slots=True)
class LockInfo:
    """A snapshot of the state of one lock on the server.

    A lock that is kept closed by ``release(keep=...)`` counts as locked. Its owner is ``kept``, and
    its holder and token are those of the released hold. The holder of a detached hold is the thread
    that detached it.
    """

    name: str
    locked: bool
    owner: str | None
    """The id of the claim that holds the lock, or None if the lock is free."""
    holder: str | None
    """The host, process id and native thread id of the holder, or None if the lock is free."""
    token: int | None
    count: int
    """The depth (reentrancy count) of the hold, or 0 if the lock is free."""
    remaining: float
    """The seconds until the lease expires, or 0 if the lock is free."""
    issued: int | None
    """The highest token that was ever issued for the lock, as far as the server remembers."""
    waiters: tuple[Waiter, ...]
    """The queue, in order of arrival."""
    held_since: float | None = None
    """When the current hold began, in seconds since the epoch, or None if the lock is free.

    Redis uses the server's clock, and etcd uses the holder's clock.
    """

    kind: str = "lock"
    """``semaphore`` or ``rwlock`` while the name is in use as one, otherwise ``lock``."""
    limit: int | None = None
    """The largest limit among the holders and waiters of a semaphore."""
    _holders: tuple[Holder, ...] = field(default=(), repr=False)

    @property
    def holders(self) -> tuple[Holder, ...]:
        """All holds, in the order of their tokens. The other fields describe the first hold."""
        if self._holders or self.owner is None or self.token is None:
            return self._holders
        holder = Holder(
            owner=self.owner,
            holder=self.holder or "",
            token=self.token,
            remaining=self.remaining,
            held_since=self.held_since or 0.0,
            grant=self.token,
        )
        return (holder,)

    @property
    def detached(self) -> bool:
        """True if the hold is detached and not yet attached again, so that nobody renews it."""
        return self.owner is not None and self.owner.startswith(DETACHED)


class Detail(Enum):
    """Which parts of a :class:`LockInfo` the caller needs. A backend may return more."""

    ALL = auto()
    NO_LEASES = auto()
    """The remaining times may be 0. This saves one request for each lease on etcd."""
    LOCK_HOLDER = auto()
    """Like ``NO_LEASES``, and the waiters and the holders of a shared lock may also be missing."""
