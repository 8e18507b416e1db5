"""The client's side of the operations on one in-memory lock."""

import math
from collections.abc import Callable

from fencedlock._backends.memory.store import Store, StoredLock
from fencedlock._backends.memory.workers import refuse_in_worker
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.responses import (
    RELEASED,
    ClaimResponse,
    NotOurs,
    ReleaseResponse,
    Renewed,
    RenewResponse,
)
from fencedlock._platform.clock import now_seconds


class Session:
    """One client, as other clients need to know it when they end one of its holds."""

    def __init__(self, lock_delay_seconds: float, *, per_worker: bool) -> None:
        self.per_worker: bool = per_worker
        """True if the user knows that workers do not share these locks."""
        self.lock_delay_seconds: float = lock_delay_seconds
        self._verify_holds: Callable[[], object] = lambda: None

    def report_losses_to(self, verify_holds: Callable[[], object]) -> None:
        """Connect the session to its client. This is called once, before the first claim."""
        self._verify_holds = verify_holds

    def hold_ended(self) -> None:
        """Have the client find out which hold it has lost. No periodic renewal would notice."""
        self._verify_holds()


class ClaimState:
    """Implements :class:`~fencedlock._core.claims.BackendState`."""

    unanswered: bool = False
    """Always False here. A backend with a server uses it to track lost responses."""
    was_released: bool = False
    """The record of the release, which the heartbeat repeats if the caller was interrupted."""

    def __init__(self, session: Session) -> None:
        self.session: Session = session

    def record_release(self) -> None:
        """Record that a release has found the hold, and is about to end it."""
        self.was_released = True


def _session_of(claim: Claim) -> Session:
    state: ClaimState = claim.backend_state
    return state.session


def _lock_delay_of(claim: Claim) -> float:
    return _session_of(claim).lock_delay_seconds


class MemoryLock:
    """Implements :class:`~fencedlock._core.claims.BoundLock`.

    Each call to the stored lock is atomic, and stands for a request to a server. Waiters and
    clients are notified afterwards, when the mutex of the store is no longer held.
    """

    def __init__(self, name: str, store: Store, session: Session) -> None:
        self.name: str = name
        self._store = store
        self._session = session

    @property
    def _stored(self) -> StoredLock:
        return self._store.lock(self.name)

    def begin(self) -> ClaimState:
        return ClaimState(self._session)

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        if not self._session.per_worker:
            refuse_in_worker(self.name)
        stored = self._stored
        if stored.grants or stored.queue:
            self._hand_off()
        return self._store.acquire(self.name, claim, join=join)

    def renew(self, hold: Hold) -> RenewResponse:
        """Store the depth, the lease length and the remaining permits of a hold."""
        if hold.claim_id not in self._stored.grants:
            return NotOurs()
        self._stored.update(hold, hold.next_update())
        self._hand_off()
        if hold.deadline == math.inf:
            return Renewed(math.inf)
        return Renewed(now_seconds() + hold.lease_seconds)

    def release(self, hold: Hold, timeout_seconds: float) -> ReleaseResponse:
        stored = self._stored
        state: ClaimState = hold.claim.backend_state
        if not stored.release(hold, state.record_release):
            return NotOurs(was_released=state.was_released)
        if stored.queue:
            self._hand_off()
        return RELEASED

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        self._stored.withdraw(claim)
        self._hand_off()

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        if not self._session.per_worker:
            refuse_in_worker(self.name)
        self._hand_off(spare_recent=True)
        return self._stored.info()

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        ended = self._stored.force_release(token)
        self._hand_off()
        for claim in ended:
            _session_of(claim).hold_ended()
        return bool(ended)

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        self._store.raise_floor(self.name, token)

    def _hand_off(self, *, spare_recent: bool = False) -> None:
        """End the holds that are over, grant the lock to waiters, and notify those affected."""
        changes = self._stored.advance(_lock_delay_of, spare_recent=spare_recent)
        for claim in changes.granted:
            claim.request_poll()
            claim.wake()
        for claim in changes.abandoned:
            _session_of(claim).hold_ended()
