"""The interface between the library and a lock server. Each backend implements it.

A :class:`Backend` is one server as one client sees it. :meth:`Backend.bind_lock` returns a
:class:`BoundLock`, the operations on one named lock. All times are local times of this process
(:func:`fencedlock._platform.clock.now_seconds`). All tokens are numbers.

Every operation may raise :class:`~fencedlock.BackendUnavailableError`, which means that the outcome
is unknown, and :class:`~fencedlock.BackendError`, which means that the server refused and nothing
was done.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

from fencedlock._errors import ConfigurationError

if TYPE_CHECKING:
    from fencedlock._core.claims import BoundLock, Claim, Hold, ThreadWaker
    from fencedlock._core.shared_locks import Allocation


Grant: TypeAlias = tuple[int, float, bool, bool]
"""The claim holds the lock. The fields are:

- its token;
- the local time until which the lease is valid: it is counted from the time at which the request
  was sent, never from the answer;
- True if the hold before it ended without a release;
- True if its first lease is shorter than the claim asked for, and has to be extended soon.

It is a plain tuple, because each acquisition makes one and takes it apart, which takes longer with
a named tuple. A grant is recognized by its type: no other answer to a claim is a tuple.
"""


@dataclass(frozen=True, slots=True)
class Busy:
    """Another claim holds the lock, and this claim has taken no place in the queue."""

    owner: str = ""
    """The id of the claim that holds the lock. Empty if the server does not tell it."""
    no_service: str = ""
    """Why the servers have not granted the lock, if none has said that another claim holds it."""


@dataclass(slots=True)
class Waiting:
    """Another claim holds the lock, and this claim has a place in the queue."""

    asked_at: float
    """The local time at which the request was sent. The server counts the waiter as alive for its
    span from then on.
    """
    issued: int
    """The highest token that had been issued when the server answered."""
    recheck_at: float
    """The local time at which the lease of the present holder ends unless it is renewed."""
    owner: str = ""
    """The id of the claim that holds the lock. Empty if the server does not tell it."""
    no_service: str = ""
    """Why the servers grant this lock to nobody now, if that is the reason for the wait."""


@dataclass(frozen=True, slots=True)
class Gone:
    """The claim has no place in the queue, or has lost it."""


class Renewed(NamedTuple):
    """The lease of the hold was extended until ``deadline``."""

    deadline: float


@dataclass(frozen=True, slots=True)
class Released:
    """This request, or an earlier copy of it, has ended the hold."""


RELEASED: Released = Released()


class NotOurs(NamedTuple):
    """The hold does not have the lock: the lock is free, or another claim holds it.

    ``ended`` is the highest token that is known to have been released cleanly, or 0 if there is
    none. ``replayed`` is True if an earlier copy of the request had no answer, because that copy
    may have ended the hold.
    """

    ended: int = 0
    replayed: bool = False


ClaimResponse: TypeAlias = Grant | Busy | Waiting | Gone
RenewResponse: TypeAlias = Renewed | NotOurs
ReleaseResponse: TypeAlias = Released | NotOurs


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


def not_on_quorum(feature: str) -> ConfigurationError:
    """Return the error for something that a quorum does not have."""
    return ConfigurationError(
        f"a quorum has no {feature}: use one Redis server with replicas, Sentinel or etcd"
    )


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

    def beat(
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


class Backend(Protocol):
    """One lock server from the point of view of one client."""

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
    has_batches: bool = False
    """True if the tokens of two grants leave room for a batch: see :mod:`~.runtime.lines`."""
    quarantine_seconds: float | None = None
    """For how long a server of a quorum does not count after a restart. None without a quorum.

    A quorum keeps no lease for longer than that, and none that its owner does not renew.
    """

    def bind_lock(self, name: str) -> BoundLock:
        """Return the operations on one lock, without I/O.

        Raises ConfigurationError for an invalid name.
        """

    def beat(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        """Keep the places of waiting claims in their queues, in one exchange.

        Return one answer or one error for each claim. A beat never takes a new place.
        """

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

    def calls_of_loop(self, loop: Any, client_id: str, threads: Executor) -> LoopCalls:
        """Return the calls for the tasks of this event loop, without I/O.

        The ids of claims that are made in the loop begin with ``client_id``, which no other loop
        has. What blocks is done by ``threads``.
        """

    def inherit(self, parent: Backend) -> None:
        """Take over, in a forked child, what the backend of the parent knows about tokens."""

    def listen(self, listener: Listener, timeout_seconds: float) -> None:
        """Open the connection on which notifications arrive, and wait for it until the timeout.

        Without this connection, waiters ask the server more often.
        """

    def tell_switch(
        self, on_switch: Callable[[], object], wake_by: Callable[[float], object]
    ) -> None:
        """Receive what the backend may call at any time, also if it has no listener.

        ``on_switch`` is for when another server takes over, which may not know the last grants.
        ``wake_by`` has :meth:`maintain` called at this local time or earlier.
        """
        return

    def wait(self, claim: Claim, wakeup: ThreadWaker, timeout_seconds: float) -> None:
        """Let the calling thread sleep until the wakeup of its claim is set or until the timeout.

        The backend may use the thread to read incoming messages meanwhile.
        """
        wakeup.wait(timeout_seconds)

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

    def ping(self, timeout_seconds: float) -> None:
        """Send a request that has no effect, and wait for the answer."""

    def check_settings(self, timeout_seconds: float) -> list[str]:
        """Return a sentence for each setting of the server that endangers locks."""

    def close(self, timeout_seconds: float) -> None:
        """Close all connections, which also ends the waiting for messages.

        Wait until the timeout for the threads of the backend to end.
        """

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
