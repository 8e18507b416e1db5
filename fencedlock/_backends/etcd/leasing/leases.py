"""The etcd leases of a client.

etcd deletes the keys that are *tied* to a lease when the lease ends, which frees the locks of a
dead client. A lease for each hold would cost an extra request for each acquisition. A client
therefore has one lease for each lease length in use, which all its holds of that length share.
Their renewals keep the lease alive. Waiters have other leases, in ``waiter_leases.py``.

A new hold gets only what is left of the lease, so the lease is renewed first if less than
:data:`MIN_FRACTION` remains. After its local deadline a lease is never used again, even if the
server still has it.

**A lease is extended only in the Raft term of its grant.** When a paused leader resumes, it revokes
the leases that have expired by its own count, even if its successor has renewed them (etcd issue
15247). That count does not end before the local deadline, as long as no later leader's renewal is
relied on. After an election a lease is therefore *outdated*: it lasts until its deadline, and its
holds move to a new lease, which no earlier leader counts.
"""

import hashlib
import math
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from fencedlock._backends.etcd.entries import Entry
from fencedlock._backends.etcd.keys import locks_prefix
from fencedlock._backends.etcd.leasing import lease_calls
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.message_types import LeaseGrantResponse
from fencedlock._backends.etcd.transport.messages import messages
from fencedlock._backends.etcd.transport.methods import LEASE_GRANT, LEASE_REVOKE
from fencedlock._backends.etcd.transport.mutexes import SingleFlight
from fencedlock._platform.clock import TRUSTED_FRACTION, now_seconds, unix_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock.errors import BackendError, BackendUnavailableError

MIN_FRACTION = 2 / 3
"""The fraction of a lease that must remain for the lease to be used for a grant."""

END_SECONDS = 0.25
"""The interval between attempts to revoke a lease that has expired by the local clock."""

RECENT_FRACTION = 1 / 6
"""The fraction of a lease after its renewal during which it is not renewed again. All locks
share the lease, so their renewals then only check that their entries exist.
"""

MARK_SECONDS = 90 * 24 * 3600
"""The minimum time for which the mark of a grant is kept, unless a release deletes it.

From this mark, the next holder learns that the hold was abandoned.
"""

CUTOFF_SECONDS = 24 * 3600
"""The minimum time for which a client's cutoff is kept, which stops its delayed joins."""

SHARED_LEASES = 64
"""How many shared leases a namespace has for each period. Each client uses one of them.

With a login, each write costs time for every key of its lease (etcd issue 15993), and the marks of
dead holders stay for months. A lease for each client would pile up in the same way.
"""


class Lease:
    """One lease on the server.

    Only :class:`Leases` changes the fields, under the mutex of :attr:`flight`. The exception is
    closing the client, which sets :attr:`gone` without the mutex. Any thread may read the fields.
    """

    def __init__(
        self,
        lease_id: int,
        *,
        raft_term: int,
        length: int,
        seconds: int,
        asked_at: float,
        flight: SingleFlight,
    ) -> None:
        self.id: int = lease_id
        self.raft_term: int = raft_term
        """The Raft term of the grant."""
        self.flight: SingleFlight = flight
        """Shared by the client's leases of this length. A separate lease has its own."""
        self.length: int = length
        """The requested length in seconds."""
        self.seconds: int = seconds
        """The length that the server granted, which may be more than the requested length."""
        self.asked_at: float = asked_at
        """The local time from which the current term counts. The server began it no earlier."""
        self.deadline: float = asked_at + seconds * TRUSTED_FRACTION
        """The local time at which the lease ends."""
        self.gone: bool = False
        """True after the lease has expired by the local clock, or has ended on the server."""
        self.is_outdated: bool = False
        """True once a renewal has found another Raft term."""

    @property
    def is_current(self) -> bool:
        """True if the lease can be renewed, and can take new holds."""
        return not (self.gone or self.is_outdated)

    def is_recently_renewed(self, now: float) -> bool:
        """Return True if the lease was renewed so recently that it needs no further renewal."""
        return not self.gone and now < self.asked_at + self.seconds * RECENT_FRACTION

    def suffices_for_grant(self, now: float) -> bool:
        """Return True if enough of the lease is left for a grant."""
        return self.is_current and now < self.deadline - self.seconds * MIN_FRACTION


class _SharedLease(NamedTuple):
    """A lease that clients of a namespace share during one period."""

    id: int
    until: float
    """The local time at which the period ends."""


class Leases:
    """The leases that one client uses.

    The client has its own lease for each length in use. In addition, the clients of a namespace
    share leases for keys that have to outlive the clients.

    Any thread may call the methods, except that only the heartbeat calls :meth:`maintain`. There is
    a mutex for each length, which is held while the lease of that length is granted, renewed or
    given up, including the request to the server.

    - ``_by_length``: any thread, under the mutex of the length. It is read without the mutex.
    - ``_replaced`` and ``_unended``: any thread appends, under the mutex of the lease. The
      heartbeat removes entries and sets ``_end_at``, without a mutex.
    - ``_raft_term``: any thread, without a mutex. An old value only causes a needless grant.
    - ``_shared``: any thread, without a mutex, because concurrent threads compute the same id.
    - ``_flights``: any thread, with an atomic ``setdefault``.
    - The closing thread sets ``_closed`` and replaces the collections of leases in
      :meth:`revoke_all`, without a mutex. A lease that another thread obtains at that moment is
      never revoked, and expires by itself.
    """

    def __init__(
        self,
        connections: Connections,
        namespace: str,
        client: bytes,
        lock_delay_seconds: float = 0.0,
    ) -> None:
        self._connections = connections
        self._explain = connections.failures.describe
        self._namespace = namespace
        self._shared_number = zlib.crc32(client) % SHARED_LEASES
        self.delay_seconds: int = math.ceil(lock_delay_seconds)
        """How much longer the leases last on the server than this client relies on them."""
        self._flights: dict[int, SingleFlight] = {}
        self._by_length: dict[int, Lease] = {}
        self._replaced: list[Lease] = []
        """The outdated leases that were in ``_by_length``. Holds may still be tied to them."""
        self._raft_term = 0
        """The Raft term of the latest grant or renewal, or 0 before the first."""
        self._shared: dict[int, _SharedLease] = {}
        """The current shared lease for each length of a period, in seconds."""
        self._unended: list[Lease] = []
        """The leases that have expired by the local clock, but may still exist on the server."""
        self._end_at = 0.0
        """The local time of the next attempt to revoke those leases."""
        self._closed = False

    @staticmethod
    def length(lease_seconds: float) -> int:
        """Return the length to request from the server, which counts in whole seconds."""
        return max(1, math.ceil(lease_seconds))

    def obtain(self, lease_seconds: float, timeout_seconds: float) -> Lease:
        """Return a lease of this length, rounded up to seconds, with enough left for a grant.

        If necessary, this renews the client's lease or requests a new one. Raises BackendError.
        """
        if found := self.at_hand(lease_seconds):
            return found
        length = self.length(lease_seconds)
        give_up_at = now_seconds() + timeout_seconds
        flight = self._flights.setdefault(length, self._new_flight())

        def renew_or_replace() -> Lease:
            old = self._by_length.get(length)
            if old is not None:
                self._renew(old, give_up_at - now_seconds())
                if old.is_current:
                    return old
            new = self._grant(length, flight, give_up_at - now_seconds(), is_urgent=True)
            if old is not None and not old.gone:
                self._replaced.append(old)
            self._by_length[length] = new
            return new

        find = partial(self.at_hand, lease_seconds)
        return flight.obtain(find, renew_or_replace, self._wait_seconds(give_up_at))

    def at_hand(self, lease_seconds: float) -> Lease | None:
        """Like :meth:`obtain`, but return None instead of sending a request."""
        lease = self._by_length.get(self.length(lease_seconds))
        return lease if lease is not None and lease.suffices_for_grant(now_seconds()) else None

    def renew(self, lease: Lease, timeout_seconds: float, *, since: float) -> None:
        """Renew this lease, unless that was done since this local time.

        After an election, the lease becomes outdated instead. Raises BackendError.
        """
        self._renew_unless(lambda: lease.asked_at >= since, lease, now_seconds() + timeout_seconds)

    def renew_outdated(self, lease: Lease, timeout_seconds: float) -> None:
        """Renew a lease even if it is outdated, because etcd refuses a new one.

        Raises BackendError.
        """
        give_up_at = now_seconds() + timeout_seconds

        def renew() -> bool:
            return self._renew(lease, give_up_at - now_seconds(), even_if_outdated=True)

        lease.flight.obtain(lambda: None, renew, self._wait_seconds(give_up_at))

    def refresh(self, lease: Lease, timeout_seconds: float, entry: Entry | None = None) -> bool:
        """Renew this lease, unless that was done recently or another thread is doing it now.

        After an election, the lease becomes outdated instead.

        A renewal has to read some key, so it can check ``entry`` without a further request. Return
        True if it has found that entry. False proves nothing. Raises BackendError.
        """
        asked_at = now_seconds()
        is_fresh = partial(lease.is_recently_renewed, asked_at)
        return self._renew_unless(is_fresh, lease, asked_at + timeout_seconds, entry)

    def _renew_unless(
        self,
        is_fresh: Callable[[], bool],
        lease: Lease,
        give_up_at: float,
        entry: Entry | None = None,
    ) -> bool:
        return lease.flight.obtain(
            find=lambda: False if is_fresh() else None,
            request=lambda: self._renew(lease, give_up_at - now_seconds(), entry),
            timeout_seconds=self._wait_seconds(give_up_at),
        )

    def keys_of(self, lease: Lease, timeout_seconds: float) -> frozenset[bytes]:
        """Read which keys are tied to this lease. Raises BackendError."""
        read_key = locks_prefix(self._namespace, "")
        return lease_calls.keys_of(self._connections, lease.id, read_key, timeout_seconds)

    def maintain(self, now: float) -> float | None:
        """Revoke the leases that have expired locally. Return when to call this again, or None.

        A lease may outlive its local deadline on the server, because a new leader, also after a
        restart, gives every lease a full term from the time of its election. Until the lease ends,
        other clients would wait for holds that this client has given up.
        """
        for lease in self._in_use():
            if now >= lease.deadline:
                self.give_up_if_over(lease)
        replaced = self._replaced
        for lease in [each for each in replaced if each.gone]:
            replaced.remove(lease)
        unended = self._unended  # revoke_all may replace the list in the meantime
        while unended and now >= self._end_at:
            try:
                self._revoke(unended[0].id, self._revocation_seconds())
            except BackendUnavailableError:
                self._end_at = now_seconds() + END_SECONDS
            else:
                del unended[0]
        due = [max(lease.deadline, now + END_SECONDS) for lease in self._in_use()]
        return min([*due, self._end_at] if self._unended else due, default=None)

    def _in_use(self) -> list[Lease]:
        """Return the client's own leases that it has not given up, except the separate ones."""
        return [lease for lease in [*self._by_length.values(), *self._replaced] if not lease.gone]

    def _revocation_seconds(self) -> float:
        """Return a timeout that suits the link, but does not outlast a lease that is in use."""
        deadlines = [lease.deadline for lease in self._in_use()]
        affordable = (min(deadlines, default=math.inf) - now_seconds()) / 2
        return max(END_SECONDS, min(self._connections.round_trips.call_seconds, affordable))

    def give_up_if_over(self, lease: Lease) -> bool:
        """Give up a lease whose local deadline has passed.

        Return False if the deadline has not passed yet, or if a renewal is in progress.
        """
        with suppress(BackendUnavailableError):
            lease.flight.obtain(lambda: None, partial(self._give_up_if_over, lease), 0.0)
        return lease.gone

    def _give_up_if_over(self, lease: Lease) -> bool:
        if not lease.gone and now_seconds() >= lease.deadline:
            lease.gone = True
            if not self.delay_seconds:  # with a lock delay, the locks must stay closed for a while
                self._unended.append(lease)
        return lease.gone

    def shared_id(self, period_seconds: int, timeout_seconds: float) -> int:
        """Return the id of a lease that clients of the namespace share.

        A key that is tied to the lease now is kept for at least one period and at most two periods.
        Raises BackendError.
        """
        if known := self.shared_id_at_hand(period_seconds):
            return known
        # The wall clock determines the current period. It only selects which lease is used.
        period, into_seconds = divmod(int(unix_seconds()), period_seconds)
        name = f"{self._namespace} {period_seconds} {self._shared_number}"
        shared = hashlib.sha256(name.encode()).digest()
        lease_id = int.from_bytes(shared[:5], "big") << 20 | period & 0xFFFFF
        try:
            self._connections.call(
                LEASE_GRANT,
                messages().LeaseGrantRequest(TTL=2 * period_seconds, ID=lease_id),
                timeout_seconds,
            )
        except BackendUnavailableError:
            raise
        except BackendError as error:
            if "lease already exists" not in str(error):
                raise
        until = now_seconds() + period_seconds - into_seconds
        self._shared[period_seconds] = _SharedLease(lease_id, until)
        return lease_id

    def shared_id_at_hand(self, period_seconds: int) -> int:
        """Like :meth:`shared_id`, but return 0 instead of sending a request."""
        known = self._shared.get(period_seconds)
        return known.id if known is not None and now_seconds() < known.until else 0

    def create_separate(self, seconds: float, timeout_seconds: float) -> Lease:
        """Return a new lease of this length, rounded up to seconds, that no other claim uses.

        The lease expires unless :meth:`renew` is called for it. The server may extend it to the
        server's minimum length. Raises BackendError.
        """
        return self._grant(self.length(seconds), self._new_flight(), timeout_seconds)

    def create_exact(self, seconds: float, timeout_seconds: float) -> LeaseGrantResponse:
        """Return a new lease that lasts this long on the server, rounded up to seconds.

        The lease is meant for a key that nobody holds any more. Raises BackendError.
        """
        return self._grant_exactly(self.length(seconds), timeout_seconds)

    def end(self, lease_id: int, timeout_seconds: float) -> None:
        """Revoke a lease that has no keys. If the server does not respond, the lease expires."""
        with suppress(BackendUnavailableError):
            self._revoke(lease_id, timeout_seconds)

    def forget_shared(self) -> None:
        """Create the shared leases again before their next use, because they may be gone."""
        self._shared.clear()

    def revoke_all(self, timeout_seconds: float) -> None:
        """Revoke the client's leases, which deletes all keys that are still tied to them.

        If the server does not respond, the leases expire by themselves. With a lock delay they are
        always left to expire, because a lock that was not released must stay closed for a while.
        """
        self._closed = True
        leases = [*self._unended, *self._in_use()]
        self._unended = []
        self._replaced = []
        self._by_length = {}
        for lease in leases:
            lease.gone = True
        if self.delay_seconds:
            return
        for lease in leases:
            try:
                self._revoke(lease.id, timeout_seconds)
            except BackendUnavailableError:
                return

    def _revoke(self, lease_id: int, timeout_seconds: float) -> None:
        """Revoke a lease, if it still exists. Raises BackendUnavailableError."""
        try:
            self._connections.call(
                LEASE_REVOKE, messages().LeaseRevokeRequest(ID=lease_id), timeout_seconds
            )
        except BackendUnavailableError:
            raise
        except BackendError:
            pass  # the lease has already ended

    def _new_flight(self) -> SingleFlight:
        return SingleFlight(make_mutex(), "the renewal of a shared lease", self._explain)

    def _wait_seconds(self, give_up_at: float) -> float:
        """Return how long to wait for another thread's renewal, which is slow on a slow link."""
        return self._connections.round_trips.timeout(give_up_at)

    def _grant(
        self, length: int, flight: SingleFlight, timeout_seconds: float, *, is_urgent: bool = False
    ) -> Lease:
        give_up_at = now_seconds() + timeout_seconds
        while True:
            asked_at = now_seconds()
            term_before = self._raft_term
            response = self._grant_exactly(
                length + self.delay_seconds, give_up_at - asked_at, is_urgent=is_urgent
            )
            self._raft_term = response.header.raft_term
            # Otherwise an earlier leader than the header names may have granted the lease.
            # A client's first grant has no term to compare with, and is trusted. That is wrong only
            # if the leader is paused between applying the grant and sending its next message.
            if term_before in (0, response.header.raft_term):
                break
        return Lease(
            response.ID,
            raft_term=response.header.raft_term,
            length=length,
            seconds=response.TTL - self.delay_seconds,
            asked_at=asked_at,
            flight=flight,
        )

    def _grant_exactly(
        self, seconds: int, timeout_seconds: float, *, is_urgent: bool = False
    ) -> LeaseGrantResponse:
        request = messages().LeaseGrantRequest(TTL=seconds)
        response: LeaseGrantResponse = self._connections.call(
            LEASE_GRANT, request, timeout_seconds, is_urgent=is_urgent
        )
        if self._closed:  # the new lease is left to expire
            raise BackendUnavailableError("the connection to etcd is closed")
        return response

    def _renew(
        self,
        lease: Lease,
        timeout_seconds: float,
        entry: Entry | None = None,
        *,
        even_if_outdated: bool = False,
    ) -> bool:
        # After its local deadline the lease counts as gone, even if the server still has it.
        # Renewing it would keep locks that their holders have given up.
        if self._give_up_if_over(lease) or (lease.is_outdated and not even_if_outdated):
            return False
        read_key = locks_prefix(self._namespace, "") if entry is None else entry.key
        renewal = lease_calls.keep_alive(
            self._connections, lease.id, lease.raft_term, read_key, timeout_seconds
        )
        self._raft_term = renewal.raft_term
        if renewal.raft_term != lease.raft_term:
            lease.is_outdated = True
        seconds = renewal.seconds - self.delay_seconds
        if seconds <= 0:
            lease.gone = True
            return False
        if lease.is_outdated and not even_if_outdated:
            return False
        lease.asked_at = renewal.asked_at
        lease.deadline = max(lease.deadline, renewal.asked_at + seconds * TRUSTED_FRACTION)
        return entry is not None and renewal.key_created_at == entry.created_at
