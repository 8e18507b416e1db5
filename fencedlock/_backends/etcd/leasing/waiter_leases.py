"""The short leases of waiting entries, which remove the waiters of a dead client from the queues.

These leases do not matter for safety. A waiter enters only through a transaction that finds its
entry, and that moves the entry to the lease for holds. A waiter whose lease has ended joins again,
under a longer lease.
"""

import weakref
from collections.abc import Callable
from functools import partial

from fencedlock._backends.etcd.leasing import lease_calls
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.messages import messages
from fencedlock._backends.etcd.transport.methods import LEASE_GRANT
from fencedlock._backends.etcd.transport.mutexes import SingleFlight
from fencedlock._core.claims import Claim, client_id_of
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex

WAITER_TTL_SECONDS = 2
"""The length of the leases, which is the shortest that etcd grants with its default settings."""

EXTRA_SECONDS = 8
"""How much longer the lease is for a claim that has lost its place. That makes 10 s, as on Redis.
"""

RECENT_SECONDS = WAITER_TTL_SECONDS / 4
"""For how long after a renewal the requests and keepalives of waiters do not renew it again."""

JOIN_SECONDS = WAITER_TTL_SECONDS * 2 / 3
"""For how long after a renewal a claim joins under the lease first, and renews it afterwards."""

RESCUE_SECONDS = 0.8
"""If less than this is left of a lease that has waiters, its keepalive is late."""

RESCUE_PAUSE_SECONDS = 0.2
"""The interval at which callers then renew the lease, until one of them has its response."""

GIVE_UP_SECONDS = 10.0
"""After this time without a renewal, a short lease is never renewed again.

It is longer than the lease, because etcd restarts all leases after an election. Waiters therefore
keep their places during a failover.
"""


class WaiterLease:
    """One lease. Any thread may call the methods, because a race only repeats a renewal."""

    def __init__(self, lease_id: int, renewed_at: float, extra_seconds: int) -> None:
        self.id: int = lease_id
        self.renewed_at: float = renewed_at
        self._extra_seconds = extra_seconds
        self._is_over = False
        self._claims: weakref.WeakSet[Claim] = weakref.WeakSet()
        self._rescued_at = 0.0

    def add_waiter(self, claim: Claim) -> None:
        """Record that the entry of this claim waits under the lease."""
        self._claims.add(claim)

    def renewed(self, at: float) -> None:
        """Record a renewal that was sent at this local time."""
        self.renewed_at = max(self.renewed_at, at)

    def may_need_rescue(self, now: float) -> bool:
        """Return True if the lease is about to end, and no caller has just looked at it."""
        ends_at = self.renewed_at + WAITER_TTL_SECONDS + self._extra_seconds
        # etcd notices an expiry late, so a renewal shortly after the end may still succeed.
        is_near_end = abs(ends_at - now) <= RESCUE_SECONDS
        return is_near_end and now >= self._rescued_at + RESCUE_PAUSE_SECONDS

    def begin_rescue(self, now: float) -> bool:
        """Return True if the caller should renew the lease, because it still has waiters."""
        self._rescued_at = now
        return bool([claim for claim in self._claims if claim.is_active()])

    def is_over(self, now: float) -> bool:
        """Return True if nobody will renew the lease, so that its entries need no withdrawal."""
        if now >= self.renewed_at + GIVE_UP_SECONDS + self._extra_seconds:
            self._is_over = True
        return self._is_over


class WaiterLeases:
    """One lease for the threads of a client, and one for each of its event loops.

    A blocked event loop sends no keepalives, so its waiters leave the queues even if other loops
    and threads keep waiting. ``_by_sender`` changes under the mutex of ``_requests``.

    Args:
        connections: The connections of the client.
        extra_seconds: How much longer than usual these leases are.
    """

    def __init__(self, connections: Connections, extra_seconds: int = 0) -> None:
        self._extra_seconds = extra_seconds
        self._connections = connections
        self._by_sender: dict[str, WaiterLease] = {}
        self._requests = SingleFlight(
            make_mutex(), "the renewal of a lease", connections.failures.describe
        )

    @property
    def seconds(self) -> int:
        """The length of the leases."""
        return WAITER_TTL_SECONDS + self._extra_seconds

    def rescue(self, claim: Claim, give_up_at: float) -> None:
        """Renew the lease of the waiters beside this claim if it is about to end.

        In a process at full CPU, a keepalive can wait for the GIL or for its event loop for longer
        than the lease lasts, but some caller is always running. Raises BackendError.
        """
        lease = self.to_rescue(claim)
        if lease and lease.begin_rescue(now_seconds()):
            self._keep_alive(lease, give_up_at)

    def to_rescue(self, claim: Claim) -> WaiterLease | None:
        """Return the lease that :meth:`rescue` may have to renew. No I/O."""
        lease = self._by_sender.get(client_id_of(claim.id))
        is_due = lease is not None and lease.may_need_rescue(now_seconds())
        return lease if is_due and not self._connections.delays_renewals else None

    def fresh(self, claim: Claim, max_age_seconds: float) -> WaiterLease | None:
        """Return the lease for this claim if it was renewed recently enough. No I/O."""
        return self._renewed_after(claim, now_seconds() - max_age_seconds)

    def obtain(
        self, claim: Claim, give_up_at: float, max_age_seconds: float = RECENT_SECONDS
    ) -> WaiterLease:
        """Return the lease for this claim, renewed or replaced if needed. Raises BackendError."""
        return self._fresh_or(self._renew, claim, give_up_at, max_age_seconds)

    def obtain_without_renewal(self, claim: Claim, give_up_at: float) -> WaiterLease:
        """Return a lease that lasts until a keepalive has renewed it. Raises BackendError.

        If the current lease is too old for that, it is replaced.
        """
        return self._fresh_or(self._replace, claim, give_up_at, JOIN_SECONDS)

    def _fresh_or(
        self,
        request: Callable[[Claim, float], WaiterLease],
        claim: Claim,
        give_up_at: float,
        max_age_seconds: float,
    ) -> WaiterLease:
        """Return the lease for this claim if it is fresh, and otherwise the result of ``request``.

        The age is measured at the beginning of this call. Otherwise a request that takes longer
        than ``max_age_seconds`` would be repeated by each of the threads that have waited for it.
        """
        since = now_seconds() - max_age_seconds
        find = partial(self._renewed_after, claim, since)
        seconds = give_up_at - now_seconds()
        return self._requests.obtain(find, partial(request, claim, give_up_at), seconds)

    def _renewed_after(self, claim: Claim, since: float) -> WaiterLease | None:
        lease = self._by_sender.get(client_id_of(claim.id))
        if lease is None or lease.is_over(now_seconds()) or lease.renewed_at <= since:
            return None
        return lease

    def _renew(self, claim: Claim, give_up_at: float) -> WaiterLease:
        lease = self._by_sender.get(client_id_of(claim.id))
        if lease is not None and self._keep_alive(lease, give_up_at):
            return lease
        return self._replace(claim, give_up_at)

    def _keep_alive(self, lease: WaiterLease, give_up_at: float) -> bool:
        """Renew a lease. Return False if it has ended."""
        now = now_seconds()
        if lease.is_over(now):
            return False
        exists = lease_calls.keep_alive_once(self._connections, lease.id, give_up_at - now)
        if exists:
            lease.renewed(now)
        return exists

    def _replace(self, claim: Claim, give_up_at: float) -> WaiterLease:
        now = now_seconds()
        request = messages().LeaseGrantRequest(TTL=self.seconds)
        response = self._connections.call(LEASE_GRANT, request, give_up_at - now, is_urgent=True)
        lease = WaiterLease(response.ID, now, self._extra_seconds)
        known = self._by_sender.copy()
        in_use = {other: each for other, each in known.items() if not each.is_over(now)}
        self._by_sender = in_use | {client_id_of(claim.id): lease}
        return lease
