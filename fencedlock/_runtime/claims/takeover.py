"""Frees the lock of a process on this host that has ended, without waiting for its lease to expire.

Only clients of ``embedded://`` do this, because two hosts can share any other server. Clones of a
virtual machine look like one host, and each would take the other's processes for dead.

The id of each claim identifies its process. Waiters poll, and each response names the holder.
"""

from contextlib import suppress

from fencedlock._core.claims import BoundLock, client_id_of
from fencedlock._core.info import Detail, grant_of
from fencedlock._core.messages import who
from fencedlock._platform.liveness import neighbour_of
from fencedlock._platform.log import logger
from fencedlock._runtime.state.client_state import ClientState
from fencedlock.errors import FencedLockError

POLL_SECONDS = 0.2
MAX_POLLS_PER_SECOND = 500
"""How often a waiter asks who holds its lock, and how often all waiters of a client may do so."""

INSPECT_SECONDS = 0.5
"""The timeout for asking who holds a lock, and for freeing it."""


def holder_has_ended(state: ClientState, holder_id: str) -> bool:
    """Return True if a holder's process has ended. A shared lock has a list of clients."""
    clients = client_id_of(holder_id).split(",")
    processes = [neighbour_of(client_id, state.client_id) for client_id in clients]
    return True in [process.has_ended() for process in processes if process is not None]


def take_over(
    state: ClientState, bound: BoundLock, timeout_seconds: float = INSPECT_SECONDS
) -> None:
    """End every hold of this lock whose process has ended, if the client takes over at all."""
    if not state.takes_over:
        return
    with suppress(FencedLockError):  # The next poll tries again.
        info = bound.inspect(timeout_seconds)
        for holder in info.holders:
            if not holder_has_ended(state, holder.acquisition_id):
                continue
            if info.kind == "lock":  # It may have passed the lock on, with the same token.
                latest = bound.inspect(timeout_seconds, Detail.LOCK_HOLDER)
                if latest.acquisition_id != holder.acquisition_id:
                    take_over(state, bound, timeout_seconds)
                    return
            if bound.force_release(grant_of(holder), timeout_seconds):
                text = "lock %r was taken from %s, because that process has exited (token %d)"
                logger.warning(
                    text, bound.name, who(holder.holder, holder.label), holder.token_number
                )
