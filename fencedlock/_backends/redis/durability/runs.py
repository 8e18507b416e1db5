"""What a client knows of one run of a server, from its start to its end."""

from fencedlock._backends.redis.durability.replicas import Replicas
from fencedlock._platform.clock import now_seconds
from fencedlock.errors import BackendMisconfiguredError

GRANTS = (b":", b"+granted ")
"""The prefixes of the replies that grant a lock."""

VERDICTS = (*GRANTS, b"+gone")
"""The replies that only the real master may give. A deposed one does not know the latest claims."""

WITHHELD = b"+withheld"
"""Replaces the reply to a grant that must not be used yet. A local time for the next poll follows.

The claim stays the owner on the server, so its rivals wait, and a poll gets the same grant again.
"""


class RedisRun:
    """The conditions under which a grant of this run counts.

    Each connection refers to the run that it leads to. During a failover, a client has connections
    to two masters, and what it learns about one of them says nothing about the other.

    :class:`Durability` sets the fields, in any thread and without a mutex.
    """

    def __init__(self, run_id: str, replicas: Replicas, *, follows_another: bool = False) -> None:
        self.id: str = run_id
        """The server's ``run_id``, or empty if it is not known."""
        self.replicas: Replicas = replicas
        self.follows_another: bool = follows_another
        """True if this client has seen an earlier run."""
        self.has_earlier_data: bool | None = None
        """True if the server has data from another run. None until the first survey."""
        self.is_continuous: bool = False
        """True if that data is up to date, so that the server has forgotten no lock."""
        self.ran_beside_another: bool = False
        """True if this server was up while the client used another. That is a failover."""
        self.paused_until: float = 0.0
        """The local time by which the holders from before a restart have stopped, or 0."""
        self.fault: str = ""
        """Why no grant counts, or empty."""

    @property
    def has_conditions(self) -> bool:
        """False if a grant counts as soon as the server has made it."""
        if self.replicas.needed or self.fault:
            return True
        return self.paused_until > 0 and now_seconds() < self.paused_until

    @property
    def holds_up_requests(self) -> bool:
        """True if requests probably wait for a replica that does not confirm."""
        return self.replicas.are_short

    @property
    def may_be_deposed(self) -> bool:
        """True if the replicas have failed to confirm for so long that one may be the master."""
        return self.replicas.is_recount_due

    def screen(self, reply: bytes | Exception, *, is_confirmed: bool) -> bytes | Exception:
        """Return the reply of acquire.lua, or what replaces it if it does not count."""
        if not (isinstance(reply, bytes) and reply.startswith(VERDICTS)):
            return reply
        is_grant = reply.startswith(GRANTS)
        if is_grant and self.fault:
            return BackendMisconfiguredError(self.fault)
        if is_confirmed and not (is_grant and now_seconds() < self.paused_until):
            return reply
        return b"%b %f\r\n" % (WITHHELD, self.paused_until)
