"""The optional features of the library, and which of them a backend supports."""

import enum
from dataclasses import dataclass

from fencedlock.errors import ConfigurationError

BATCH_TOKENS = 16
"""The most holds in a batch, and the least difference between the tokens of two server grants.

It applies to backends that support :attr:`Feature.BATCHES`.
"""


class Feature(enum.Enum):
    """A feature that a backend does not have to implement."""

    SHARED_LOCKS = enum.auto()
    """Semaphores and read-write locks."""
    DETACH = enum.auto()
    """Holds that outlive their owner, and that another process can attach."""
    KEEP = enum.auto()
    """Releases that keep the lock closed for a fixed time."""
    LOCK_DELAY = enum.auto()
    """Keeping a lock closed for a while after a lease has expired without a release."""
    BATCHES = enum.auto()
    """Passing a hold between the threads of a process without a request.

    The backend must leave a gap of :data:`BATCH_TOKENS` between the tokens of two grants. Without
    this feature nothing is refused: every release goes to the server.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """The features that a backend supports. ``feature in capabilities`` tests for one."""

    server: str
    """What error messages call the backend, for example ``"a quorum"``."""
    features: frozenset[Feature]
    advice: str = "use a single Redis server, Sentinel, etcd or PostgreSQL"
    """What error messages recommend to a user who needs a missing feature."""

    def __contains__(self, feature: Feature) -> bool:
        return feature in self.features

    def require(self, feature: Feature, what: str, lock: str | None = None) -> None:
        """Raise ConfigurationError if the feature is missing. ``what`` is what the user called."""
        if feature not in self.features:
            needed_by = "" if lock is None else f", which lock {lock!r} needs"
            raise ConfigurationError(
                f"{self.server} does not support {what}{needed_by}: {self.advice}", lock=lock
            )
