"""The interface between the library and a lock server. Each backend implements it.

A :class:`Backend` is one server as one client sees it. :meth:`Backend.bind_lock` returns a
:class:`BoundLock`, the operations on one named lock. All times are local times of this process
(:func:`fencedlock._platform.clock.now_seconds`). All tokens are numbers.

Every operation may raise :class:`~fencedlock.BackendUnavailableError`, which means that the outcome
is unknown, and :class:`~fencedlock.BackendError`, which means that the server refused and nothing
was done.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from concurrent.futures import Executor
from typing import Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

from fencedlock._core.capabilities import Capabilities
from fencedlock._core.claims import BoundLock, Claim, Hold
from fencedlock._core.diagnosis import Diagnosis
from fencedlock._core.responses import (
    ClaimResponse,
    ReleaseResponse,
    RenewResponse,
    Waiting,
)
from fencedlock._core.shared_locks import Allocation
from fencedlock._errors import ConfigurationError
from fencedlock._platform.wakeup import Wakeup


class Listener(Protocol):
    """Receives the messages that the server sends without a request."""

    def notify(
        self, claim_id: str, token: int, abandoned: bool, share: Allocation | None = None
    ) -> None:
        """Record that a release has granted the lock to this claim."""

    def request_poll(self, claim_id: str) -> None:
        """Have a waiting claim ask again, because the lease of the holder has changed.

        The id ``client/owner`` means all claims of an owner.
        """

    def reconnected(self) -> None:
        """Send a beat for every waiting claim now, because notifications may have been missed."""

    def maintain_by(self, at: float) -> None:
        """Have :meth:`Backend.maintain` called at this local time or earlier."""


SleepOn: TypeAlias = Callable[[Waiting, Any], bool]
"""Lets a task sleep on when the answer "wait" comes. Returns False if the task has to look at once.
"""


class LoopCalls(Protocol):
    """The calls that the tasks of one event loop make to the lock server, without blocking it.

    All methods are called in the thread of the loop. They raise and return what the operations of a
    bound lock do. :meth:`release` and :meth:`withdraw` begin when they are called, the others when
    they are awaited.
    """

    async def listen(self, listener: Listener, timeout_seconds: float) -> None:
        """Open the connection on which notifications arrive, and wait for it until the timeout."""

    async def acquire(
        self, claim: Claim, join: bool, timeout_seconds: float, sleep: SleepOn | None = None
    ) -> ClaimResponse:
        """Ask for the lock once. With ``join``, take a place in its queue if it is not free.

        The calls may give ``sleep`` the answer "wait" as soon as it comes, with a future. If it
        returns True, they return the answer when the future is done.
        """

    def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> Awaitable[list[ClaimResponse | Exception]]:
        """Keep the places of waiting claims in their queues."""

    def release(
        self,
        hold: Hold,
        timeout_seconds: float,
        on_response: Callable[[ReleaseResponse | BaseException], object],
    ) -> None:
        """End the hold, and call ``on_response`` with the answer or the error, in any thread."""

    def withdraw(
        self, claim: Claim, timeout_seconds: float, on_end: Callable[[bool], object]
    ) -> None:
        """Remove the claim from the server. Call ``on_end`` in any thread, with True if it was."""

    def threads_of(self, bound: BoundLock) -> Executor:
        """Return the threads for other calls about this lock, which block."""

    async def drain(self, timeout_seconds: float) -> None:
        """Wait until what was asked is answered, or until the timeout."""

    def close(self) -> None:
        """Close the connections. What was not answered fails. May be called in any thread."""


class Backend(ABC):
    """One lock server from the point of view of one client."""

    capabilities: Capabilities
    """The optional features that this backend supports."""
    request_timeout_seconds: float
    """The longest time that a request waits for its answer, in seconds.

    A request about a short lease waits for less.
    """
    lock_delay_seconds: float
    """For how long a lock stays closed after a lease that has ended without a release."""
    max_lease_seconds: float
    """The longest lease for which the server remembers who holds a lock."""
    leases_expire: bool = True
    """False if leases have no end. The heartbeat's thread starts only for unusual work then."""
    window_size: int = 64
    """How many claims with one wish may ask the server: see :mod:`~.runtime.windows`."""
    quarantine_seconds: float | None = None
    """For how long a server of a quorum does not count after a restart. None without a quorum.

    A quorum keeps no lease for longer than that, and none that its owner does not renew.
    """

    @abstractmethod
    def bind_lock(self, name: str) -> BoundLock:
        """Return the operations on one lock, without I/O.

        Raises ConfigurationError for an invalid name.
        """

    @abstractmethod
    def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        """Keep the places of waiting claims in their queues, in one exchange.

        Return one answer or one error for each claim. A beat never takes a new place.
        """

    @abstractmethod
    def renew(
        self, holds: Sequence[Hold], timeout_seconds: float, *, exact: bool = False
    ) -> list[RenewResponse | Exception]:
        """Extend the leases of these holds and store their depths, in one exchange.

        Return one answer or one error for each hold. A lease gets the length that the latest
        operation of the hold asks for, and no packet of an older operation shortens it. With
        ``exact``, the lease begins now, even if it was renewed a moment ago.
        """

    def release_some(self, holds: Sequence[Hold], timeout_seconds: float) -> int:
        """Release the first of these holds of one server, as many as fit into one exchange.

        Return their number. Raises BackendError if one of them may not be released.
        """
        holds[0].bound.release(holds[0], timeout_seconds)
        return 1

    def server_of(self, bound: BoundLock) -> Hashable:
        """Return which server has the lock, without I/O, if some may fail while others work."""
        return None

    def forgets_at(self, target: Claim | Hold, since: float) -> float:
        """Return the local time at which the server has forgotten the target by itself.

        The caller knows that the last beat of the target was not later than ``since``.
        """
        return since + target.lease_seconds + self.lock_delay_seconds

    def saw(self, name: str, token: int, now: float) -> None:
        """Record a token that a message brought.

        From then on this client gets only greater tokens, even if the server loses its data. The
        backend itself records the tokens that come in answers.
        """
        return

    @abstractmethod
    def calls_of_loop(self, loop: Any, client_id: str, threads: Executor) -> LoopCalls:
        """Return the calls for the tasks of this event loop, without I/O.

        The ids of claims that are made in the loop begin with ``client_id``, which no other loop
        has. What blocks is done by ``threads``.
        """

    def inherit(self, parent: Backend) -> None:
        """Take over, in a forked child, what the backend of the parent knows about tokens."""
        return

    def listen(self, listener: Listener, timeout_seconds: float) -> None:
        """Open the connection on which notifications arrive, and wait for it until the timeout.

        Without this connection, waiters ask the server more often.
        """
        return

    def set_callbacks(
        self, verify_holds: Callable[[], object], maintain_by: Callable[[float], object]
    ) -> None:
        """Receive what the backend may call at any time, also if it has no listener.

        ``verify_holds`` is for when another server takes over, which may not know the last grants.
        ``maintain_by`` has :meth:`maintain` called at this local time or earlier.
        """
        return

    def wait(self, claim: Claim, wakeup: Wakeup, timeout_seconds: float) -> None:
        """Let the calling thread sleep until the wakeup of its claim is set or until the timeout.

        The backend may use the thread to read incoming messages meanwhile.
        """
        wakeup.wait(timeout_seconds)

    @abstractmethod
    def lock_names(self, prefix: str) -> Iterator[str]:
        """Return the names of the locks that are held or waited for now."""

    def was_disconnected(self) -> bool:
        """Return True if a connection has broken since the last call. Sends no request.

        The server may have restarted without its data, so the heartbeat verifies all holds.
        """
        return False

    def maintain(self, now: float) -> float | None:
        """Do the work that is due, for example close idle connections.

        Return the local time at which to call this again, or None if nothing is planned.
        """
        return None

    @abstractmethod
    def ping(self, timeout_seconds: float) -> None:
        """Send a request that has no effect, and wait for the answer."""

    def check_settings(self, timeout_seconds: float) -> list[str]:
        """Return a sentence for each setting of the server that endangers locks."""
        return []

    @abstractmethod
    def diagnose(self, timeout_seconds: float) -> Diagnosis:
        """Return the checks that ``fencedlock doctor`` runs on this server, without I/O."""

    @abstractmethod
    def close(self, timeout_seconds: float) -> None:
        """Close all connections, which also ends the waiting for messages.

        Wait until the timeout for the threads of the backend to end.
        """

    @abstractmethod
    def forget_connections(self) -> None:
        """Close, in a forked child, the copies of the connections of the parent.

        A connection stays open as long as any copy of it is open.
        """


@runtime_checkable
class BulkBackend(Protocol):
    """A backend that can ask about many locks in one exchange. A quorum can't."""

    def try_each(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        """Try once to take the lock of each claim. Return one answer or one error for each."""

    def release_each(
        self, holds: Sequence[Hold], timeout_seconds: float
    ) -> list[ReleaseResponse | Exception]:
        """Release holds of locks that have no successor. Return an answer or an error for each."""


BackendFactory: TypeAlias = Callable[[str], Backend]
"""A function that makes the backend of a client from the id of the client, without I/O."""


class BackendSettings(NamedTuple):
    """The settings of a client that its backend needs, whatever the server."""

    namespace: str
    socket_timeout_seconds: float
    token_memory_seconds: float | None = None
    """None means the usual time of the server."""
    ttl_seconds: float = 30.0
    min_replicas: int = 0
    """How many replicas have to confirm a grant."""
    lock_delay_seconds: float = 0.0
    """How long a lock stays closed after a lease that has ended without a release."""

    quarantine_seconds: float | None = None
    """How long a server of a quorum does not count after a restart. None means ``ttl_seconds``."""

    def refuse_replicas(self, server: str) -> None:
        """Raise ConfigurationError if replicas are to confirm grants, where there are none."""
        if self.min_replicas:
            raise ConfigurationError(
                f"min_replicas is for a Redis server with replicas, and not for {server}"
            )

    def refuse_quarantine(self) -> None:
        """Raise ConfigurationError if ``quarantine`` is set. Only a quorum supports it."""
        if self.quarantine_seconds is not None:
            raise ConfigurationError(
                "quarantine is for a quorum of independent Redis servers, and not for a single "
                "one: leave it out"
            )
