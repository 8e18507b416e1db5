"""A *patient try* is the try of a call that skips a busy lock, and has no timeout.

It leaves the holders their head start on a server that may have forgotten them. That of a scheduled
job also waits for the end of a pause, and up to ``outage_timeout`` for a server that is down, so
that the job is late rather than lost. ``Acquisition._try_patiently`` has the loop.
"""

from collections.abc import Sequence
from typing import NamedTuple

from fencedlock._core.claims import Claim
from fencedlock._core.info import Holder, LockInfo
from fencedlock._core.shared_locks import WRITE, fits
from fencedlock._runtime.state.client_state import LockEntry

PATIENT_POLL_SECONDS = 0.5


class PatientTry(NamedTuple):
    """What a patient try waits for, and which locks it looks at."""

    is_job: bool
    """True for a scheduled job. Any other caller may be serving a request, and must not be late."""
    others: Sequence[LockEntry] = ()
    """Further locks of the same kind that the job needs."""

    def finds_holder(self, entry: LockEntry, claim: Claim, seconds: float) -> bool:
        """Ask the server whether its holders leave no room for the claim. False if it is silent.

        A server that pauses says nothing of holders. Without this request, a host would wait for
        the end of the pause, and then repeat the job that another host was running when it was due.
        """
        for each in (entry, *self.others):
            info = each.recent_info(seconds)
            if info is None:
                return False
            if rivals_of(claim, info):
                return True
        return False


def rivals_of(claim: Claim, info: LockInfo) -> list[Holder]:
    """Return the holders of a lock if they leave no room for the claim."""
    request = None if claim.shared is None else claim.shared.request
    permits, limit = (WRITE, 0) if request is None else (request.permits, request.limit.value)
    # The claim itself is listed if a replica has not confirmed its grant.
    holders = [holder for holder in info.holders if holder.acquisition_id != claim.id]
    return [] if fits(permits, [holder.permits for holder in holders], limit) else holders
