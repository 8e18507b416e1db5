"""The decisions of a *patient try*, with which a scheduled job is late rather than lost. No I/O.

A patient try gives up only if somebody holds the lock. It waits for a server that pauses, and up to
``outage_timeout`` for one that is down. ``Acquisition._try_patiently`` has the loop.
"""

from fencedlock._core.claims import Claim
from fencedlock._core.info import LockInfo
from fencedlock._core.shared_locks import WRITE, fits

PATIENT_POLL_SECONDS = 0.5

AFTER_OUTAGE_SECONDS = 2.0
"""How long a patient try leaves the lock to its holder after an outage. It is two of its retries.

The server may have come back empty, and a process that has never reached it can't know that.
"""

EXPIRY_MARGIN_SECONDS = 3.0
"""How long after its end a server may still show a lease. etcd counts in whole seconds."""


def is_kept_out(claim: Claim, info: LockInfo | None) -> bool:
    """Return True if other holders leave no room for the claim.

    A server that pauses says nothing of holders. Without this check, a host would wait for the end
    of the pause, and then repeat the job that another host was running when it was due.
    """
    if info is None:
        return False
    # The claim itself is listed if a replica has not confirmed its grant.
    held = [each.permits for each in info.holders if each.acquisition_id != claim.id]
    if claim.shared is None:
        return not fits(WRITE, held, 0)
    request = claim.shared.request
    return not fits(request.permits, held, request.limit.value)
