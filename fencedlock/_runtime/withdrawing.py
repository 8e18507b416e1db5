"""How a claim ends without becoming a hold: it is closed here, and withdrawn from the server."""

from __future__ import annotations

from functools import partial

from fencedlock._core.claims import Claim
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.holding import release_unused
from fencedlock.errors import FencedLockError

WITHDRAW_SECONDS = 0.25
"""How long a caller that gives up waits for the withdrawal. The heartbeat takes over after that."""

_GAVE_UP = "stopped waiting for"


def give_up(state: ClientState, claim: Claim, *, reachable: bool = True) -> bool:
    """End a claim that nobody waits for any more, and remove it from the server.

    Args:
        state: The client.
        claim: The claim. Giving it up twice does no harm.
        reachable: False leaves the withdrawal to the heartbeat without trying it first.

    Returns:
        False if the server should be treated as unreachable from now on.
    """
    seconds = min(WITHDRAW_SECONDS, state.request_seconds(claim.lease_seconds))
    try:
        stop_waiting(state, claim)
        if not claim.may_exist:
            return reachable
        if reachable:
            claim.bound.withdraw(claim, seconds)
            return True
        withdraw_later(state, claim)
    except FencedLockError:
        withdraw_later(state, claim)
    except BaseException:  # a signal handler has raised, and any of the steps above may be missing
        claim.close()
        state.unregister(claim)
        _leave_local_queues(state, claim)
        withdraw_later(state, claim)
        state.scheduler.discard(claim)
        state.long_waits.ended(claim, _GAVE_UP)
        raise
    finally:
        state.end_withdrawal(claim)
    return False


def stop_waiting(state: ClientState, claim: Claim) -> None:
    """End a claim in this process. The caller withdraws it, then calls ``state.end_withdrawal``."""
    state.begin_withdrawal(claim)
    state.scheduler.discard(claim)
    _leave_local_queues(state, claim)
    state.long_waits.ended(claim, _GAVE_UP)


def withdraw_later(state: ClientState, claim: Claim) -> None:
    """Have the heartbeat remove the claim from the server."""
    state.scheduler.clean_up(
        f"the removal of a waiter from lock {claim.bound.name!r}",
        partial(claim.bound.withdraw, claim),
        state.expires_at(claim),
        claim.bound,
    )


def _leave_local_queues(state: ClientState, claim: Claim) -> None:
    """Remove a claim from its window and its cohort, and release a hold that was passed to it."""
    if claim.window is not None:
        claim.window.leave(claim)
    if claim.cohort is not None:
        claim.cohort.leave(claim)
        received = claim.cohort.received_hold(claim)
        if received is not None:
            release_unused(state, received)
