"""How a claim ends without becoming a hold: it is closed here, and withdrawn from the server.

Interrupts: finish later. Every step is safe to repeat, and the heartbeat repeats an unfinished
call.
"""

from functools import partial

from fencedlock._core.claims import Claim
from fencedlock._runtime.holds.releasing import forget, release_later
from fencedlock._runtime.state.client_state import ClientState
from fencedlock.errors import FencedLockError

WITHDRAW_SECONDS = 0.25
"""How long a caller that gives up waits for the withdrawal. The heartbeat takes over after that."""


def give_up(state: ClientState, claim: Claim, *, reachable: bool = True) -> bool:
    """End a claim that nobody waits for any more, and remove it from the server.

    Args:
        state: The client.
        claim: The claim.
        reachable: False leaves the withdrawal to the heartbeat without trying it first.

    Returns:
        False if the server should be treated as unreachable from now on.
    """
    if state.is_from_parent(claim):
        return reachable  # a withdrawal would take the lock away from the parent
    stop_waiting(state, claim)
    if claim.may_exist:
        reachable = reachable and _withdraw(state, claim)
        if not reachable:
            withdraw_later(state, claim)
    state.unregister(claim)
    return reachable


def displace(state: ClientState, claim: Claim, *, reachable: bool = True) -> bool:
    """Give up somebody else's claim, unless it has become a hold. See :func:`give_up`.

    The claimant starts over with a new claim, unless closing the client has ended its call.
    """
    claim.close()  # from here on, the claim cannot become a hold
    if not claim.has_entered:
        reachable = give_up(state, claim, reachable=reachable)
        claim.wake()
    return reachable


def stop_waiting(state: ClientState, claim: Claim) -> None:
    """End a claim in this process. The caller withdraws it, and then unregisters it."""
    with state.mutex:
        claim.close()
    state.scheduler.discard(claim)
    if claim.grant is not None:  # the claimant may have begun to turn the grant into a hold
        for hold in state.scheduler.holds():
            if hold.claim is claim:
                forget(state, hold)
    if claim.queue is not None:
        claim.queue.leave(claim)
    if claim.inherited is not None:
        release_later(state, claim.inherited)
    state.long_waits.ended(claim, "stopped waiting for")


def withdraw_seconds(state: ClientState, claim: Claim) -> float:
    """Return the timeout for the first attempt to withdraw a claim."""
    return min(WITHDRAW_SECONDS, state.request_seconds(claim.lease_seconds))


def _withdraw(state: ClientState, claim: Claim) -> bool:
    """Try once to remove the claim from the server. Return True if that has succeeded."""
    try:
        claim.bound.withdraw(claim, withdraw_seconds(state, claim))
    except FencedLockError:
        return False
    return True


def withdraw_later(state: ClientState, claim: Claim) -> None:
    """Have the heartbeat remove the claim from the server."""
    state.end_later(
        claim,
        f"the removal of a waiter from lock {claim.bound.name!r}",
        partial(claim.bound.withdraw, claim),
        state.expires_at(claim),
    )
