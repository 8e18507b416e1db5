"""The state of a lock as its server reports it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

DETACHED = "detached:"
"""How the owner of a detached hold begins. The digest of the secret follows, by which it is
attached.
"""


@dataclass(frozen=True, slots=True)
class Waiter:
    """One claim in the queue of a lock, as the server knows it."""

    owner: str
    holder: str
    """The host, process id and native thread id of the waiting thread."""
    remaining: float
    """The seconds until its place is given up if it sends no beat."""
    permits: int = -1
    """The number of permits that it wants, 0 for a reader, and -1 if it is exclusive."""
    limit: int = 0
    """The limit of its semaphore."""
    parents: tuple[str, ...] = ()
    """The ``owner`` of each hold of this name inside which it waits without a timeout."""


@dataclass(frozen=True, slots=True)
class Holder:
    """One hold, as the server knows it. The first fields are those of :class:`LockInfo`."""

    owner: str
    holder: str
    token: int
    remaining: float
    held_since: float
    grant: int
    """A number that identifies this hold. It is the token, except for readers that share theirs."""
    permits: int = -1
    """The number of its permits of a semaphore, 0 for a reader, and -1 if it is exclusive."""
    slots: tuple[int, ...] = ()
    """The numbers of its permits."""
    limit: int = 0
    """The limit under which its permits were granted."""


@dataclass(frozen=True, slots=True)
class LockInfo:
    """The state of one lock on the server at one moment.

    A lock that is kept closed by ``release(keep=...)`` counts as locked, with the holder and the
    token of the hold that has ended, and its owner is ``kept``. A detached hold has the holder that
    has detached it.
    """

    name: str
    locked: bool
    owner: str | None
    """The id of the claim that holds the lock, None when the lock is free."""
    holder: str | None
    """The host, process id and native thread id of the holder, None when the lock is free."""
    token: int | None
    count: int
    """The depth (reentrancy count) of the hold, 0 when the lock is free."""
    remaining: float
    """The seconds that are left of the lease, 0 when the lock is free."""
    issued: int | None
    """The highest token that was ever issued for the lock, as far as the server remembers."""
    waiters: tuple[Waiter, ...]
    """The queue, in order of arrival."""
    held_since: float | None = None
    """The time at which the present hold began, in seconds since 1970: by the clock of the server
    (Redis), or by the clock of the holder (etcd). None when the lock is free.
    """

    kind: str = "lock"
    """``semaphore`` or ``rwlock`` while the name is in use as one, otherwise ``lock``."""
    limit: int | None = None
    """The largest limit among the holders and waiters of a semaphore."""
    _holders: tuple[Holder, ...] = field(default=(), repr=False)

    @property
    def holders(self) -> tuple[Holder, ...]:
        """All holds, in the order of their tokens. The fields above tell of the first one."""
        if self._holders or self.owner is None or self.token is None:
            return self._holders
        return (
            Holder(
                self.owner,
                self.holder or "",
                self.token,
                self.remaining,
                self.held_since or 0.0,
                self.token,
            ),
        )

    @property
    def detached(self) -> bool:
        """True if the hold was detached, and nobody has attached it yet, so nobody renews it."""
        return self.owner is not None and self.owner.startswith(DETACHED)


class Detail(Enum):
    """How much of a :class:`LockInfo` is needed. A backend may tell more if that costs nothing."""

    ALL = auto()
    NO_LEASES = auto()
    """The remaining times may be 0. etcd needs a request for each lease."""
    LOCK_HOLDER = auto()
    """The same, and the waiters and the holders of a pool may be missing."""
