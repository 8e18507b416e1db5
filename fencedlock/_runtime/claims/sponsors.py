"""Finds the hold that lets a nested reader skip the queue.

A reader may wait for a task that also reads. If that task waited in the queue behind a writer,
nobody on any host would make progress, because the reader's lease keeps being renewed. The task
therefore skips the queue, with the enclosing hold as its *sponsor*.
"""

from fencedlock._core.claims import Claim, Hold
from fencedlock._core.shared_locks import READ
from fencedlock._runtime.holds.context_holds import enclosing_holds
from fencedlock._runtime.state.client_state import LockEntry, all_states

MAX_GENERATIONS = 8
"""How many readers in a row may skip the queue, each sponsored by the one before.

Without a limit, readers that start their successors would starve writers. A reader's sponsor is its
outermost enclosing hold, so a chain grows only if readers outlive their sponsors.
"""


def find_sponsor(entry: LockEntry, claim: Claim) -> Hold | None:
    """Return the hold that lets a new reader skip the queue, if there is one."""
    own_write = entry.state.write_hold_of(entry.name, claim.owner)
    if own_write is not None and not entry.state.is_from_parent(own_write.claim):
        return own_write
    if not entry.holds and len(all_states) == 1:
        return None  # This process has no other reader.
    for hold in enclosing_holds(entry.name):
        shared = hold.claim.shared
        if shared is not None and hold.permits == READ and shared.generation < MAX_GENERATIONS:
            return hold
    return None
