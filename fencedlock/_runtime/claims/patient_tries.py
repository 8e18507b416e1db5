"""The decisions of a *patient try*, with which a scheduled job is late rather than lost.

A patient try gives up only if somebody holds the lock. It waits for a server that pauses, and up to
``outage_timeout`` for one that is down. ``Acquisition._try_patiently`` has the loop.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from fencedlock._core.claims import KEPT, Claim
from fencedlock._core.info import Holder
from fencedlock._core.shared_locks import WRITE, fits
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.state.client_state import LockEntry

PATIENT_POLL_SECONDS = 0.5

AFTER_OUTAGE_SECONDS = 2.0
"""How long a patient try leaves the lock to its holder after an outage. It is two of its retries.

The server may have come back empty, and a process that has never reached it can't know that.
"""

EXPIRY_MARGIN_SECONDS = 3.0
"""How long after its end a server may still show a lease. etcd counts in whole seconds."""


class PatientTry(NamedTuple):
    """What a patient try looks at, and whom it waits for."""

    others: Sequence[LockEntry] = ()
    """Further locks of the same kind that the job needs."""
    died_by: float = -math.inf
    """The local time before which an earlier attempt of the job may have died with the lock."""

    def busy_seconds(self, entry: LockEntry, lease_seconds: float) -> float:
        """Return how long to wait for a holder, so that the lease of that attempt ends first."""
        closed_seconds = lease_seconds + entry.state.backend.lock_delay_seconds
        return self.died_by + closed_seconds + EXPIRY_MARGIN_SECONDS - now_seconds()

    def rivals(self, entry: LockEntry, claim: Claim, seconds: float) -> list[Holder] | None:
        """Ask the server which holders leave no room for the claim. None if it does not respond.

        A server that pauses says nothing of holders. Without this request, a host would wait for
        the end of the pause, and then repeat the job that another host was running when it was due.
        """
        request = None if claim.shared is None else claim.shared.request
        permits, limit = (WRITE, 0) if request is None else (request.permits, request.limit.value)
        for each in (entry, *self.others):
            info = each.recent_info(seconds)
            if info is None:
                return None
            # The claim itself is listed if a replica has not confirmed its grant.
            holders = [holder for holder in info.holders if holder.acquisition_id != claim.id]
            if holders and not fits(permits, [holder.permits for holder in holders], limit):
                return holders
        return []


def is_kept(rivals: list[Holder] | None) -> bool:
    """Return True if the job has ended, and ``at_least`` keeps it from being repeated."""
    return bool(rivals and rivals[0].acquisition_id == KEPT)
